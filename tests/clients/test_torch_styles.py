"""Train functions that use PyTorch work unchanged once the mod is added."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable, Mod
from torch import nn

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import ring
from flwr_gossip.strategies import Gossip
from support.apps import play

pytestmark = pytest.mark.slow

NODES, ROUNDS = 4, 3


def node_of(ctxt: Context) -> int:
    return int(ctxt.node_config["partition-id"])


def ring_plan(rounds: int = ROUNDS) -> Plan:
    return Plan(ring(NODES), AllActive(NODES), rounds)


class Net(nn.Module):
    """A minimal classifier with BatchNorm."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.ReLU(), nn.Linear(3, 2))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = self.layers(x)
        return out


def seeded_net(seed: int = 0) -> Net:
    torch.manual_seed(seed)
    return Net()


def batch(node: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(100 + node)
    x = torch.randn(16, 4, generator=generator) + node
    return x, (x.sum(dim=1) > 4 * node).long()


def sgd_step(net: Net, node: int, optimizer: torch.optim.Optimizer | None = None) -> float:
    optimizer = optimizer or torch.optim.SGD(net.parameters(), lr=0.1)
    x, y = batch(node)
    net.train()
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(net(x), y)
    loss.backward()
    optimizer.step()
    return loss.item()


def torch_app(*mods: Mod) -> ClientApp:
    """Return the app of Flower's quickstart-pytorch, on random data."""
    app = ClientApp(mods=[gossip_mod, *mods])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        model = Net()
        model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
        for _ in range(1 + node_of(context) % 2):
            loss = sgd_step(model, node_of(context))
        model_record = ArrayRecord(model.state_dict())
        metric_record = MetricRecord({"train_loss": loss, "num-examples": 16})
        content = RecordDict({"arrays": model_record, "metrics": metric_record})
        return Message(content=content, reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, context: Context) -> Message:
        model = Net()
        model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
        model.eval()
        x, y = batch(node_of(context))
        accuracy = float((model(x).argmax(dim=1) == y).float().mean())
        metric_record = MetricRecord({"eval_acc": accuracy, "num-examples": 16})
        return Message(content=RecordDict({"metrics": metric_record}), reply_to=msg)

    return app


def torch_reference(plan: Plan, rounds: int) -> list[dict[str, np.ndarray]]:
    """Return slot -> mixed state dict: floats mixed, integers those of the own slot."""
    mixed = [{n: t.numpy() for n, t in seeded_net().state_dict().items()}] * plan.num_slots
    for t in range(1, rounds + 1):
        trained = []
        for slot, node in enumerate(plan.active(t)):
            net = Net()
            net.load_state_dict({n: torch.from_numpy(a.copy()) for n, a in mixed[slot].items()})
            for _ in range(1 + node % 2):
                sgd_step(net, node)
            trained.append({n: tensor.numpy().copy() for n, tensor in net.state_dict().items()})
        weights = plan.topology.matrix(t)
        mixed = [
            {
                name: sum(weights[s, r] * h[name] for r, h in enumerate(trained))
                if np.issubdtype(trained[s][name].dtype, np.floating)
                else trained[s][name]
                for name in trained[s]
            }
            for s in range(plan.num_slots)
        ]
    return mixed


@pytest.mark.slow
def test_torch_state_dict_with_batch_norm() -> None:
    strategy = Gossip("ring", evaluate_every=1)
    arrays = ArrayRecord(seeded_net().state_dict())
    result = play(strategy, torch_app(), NODES, ROUNDS, arrays)
    mixed = torch_reference(ring_plan(), ROUNDS)
    for name, array in result.arrays.items():
        if name.endswith("num_batches_tracked"):
            assert array.numpy().dtype == np.int64
            assert array.numpy().shape == ()
            assert array.numpy() == mixed[0][name] == ROUNDS
            assert mixed[1][name] == 2 * ROUNDS
        else:
            expected = np.mean([z[name] for z in mixed], axis=0)
            np.testing.assert_allclose(array.numpy(), expected, rtol=1e-5, atol=1e-5)
    fresh = Net()
    fresh.load_state_dict(result.arrays.to_torch_state_dict())  # strict
    assert set(result.evaluate_metrics_clientapp[ROUNDS]) >= {"eval_acc", "eval_acc-min"}
    assert not result.failures


def test_a_frozen_layer_is_what_it_was() -> None:
    def freeze(net: Net) -> Net:
        net.layers[0].requires_grad_(False)
        return net

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        net = freeze(Net())
        net.load_state_dict(msg.content["arrays"].to_torch_state_dict())
        loss = sgd_step(net, node_of(ctxt))
        metrics = MetricRecord({"loss": loss, "num-examples": 16})
        content = RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics})
        return Message(content, reply_to=msg)

    before = seeded_net().state_dict()
    result = play(Gossip("ring", fraction_evaluate=0.0), app, NODES, ROUNDS, ArrayRecord(before))
    after = result.arrays.to_torch_state_dict()
    torch.testing.assert_close(after["layers.0.weight"], before["layers.0.weight"])
    assert not torch.allclose(after["layers.3.weight"], before["layers.3.weight"])


def test_integer_tensors_stay_with_their_slot() -> None:
    """Integer tensors are not mixed: each node's counter counts the batches of its own slot."""
    given: dict[tuple[int, int], int] = {}

    def look(msg: Message, ctxt: Context, call_next: ClientAppCallable) -> Message:
        if msg.metadata.message_type == "train":
            counter = msg.content["arrays"]["layers.1.num_batches_tracked"].numpy()
            given[node_of(ctxt), int(msg.content["config"]["server-round"])] = int(counter)
        return call_next(msg, ctxt)

    play(Gossip("ring"), torch_app(look), NODES, 3, ArrayRecord(seeded_net().state_dict()))
    assert given == {
        (node, t): (t - 1) * (1 + node % 2) for node in range(NODES) for t in (1, 2, 3)
    }
