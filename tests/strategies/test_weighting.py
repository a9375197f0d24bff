"""``weighting="examples"`` against both oracles: Flower's FedAvg, and the dense reference."""

import logging
from contextlib import ExitStack

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.arrays.weighting import SizeCheck, WeightedMixture
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PlanError
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch
from flwr_gossip.tools.report import read_all
from support.apps import local_update, over_grpc, peers, play, quadratic_app
from support.reference import by_examples

pytestmark = pytest.mark.usefixtures("early_parts")

SIZES = (2000, 12, 300, 1, 45)
ONE_EMPTY = (2000, 0, 300, 1, 45)
ROUNDS = 4
LARGE = 12_000  # averaged in parts between peers
WEIGHTED = {"weighting": "examples", "fraction_evaluate": 0.0, "peer_timeout": 60.0}


def app(sizes, fails=()):
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def train(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        if (node, round) in fails:
            raise RuntimeError("out of memory")
        h = local_update(msg.content["arrays"]["w"].numpy(), node, round)
        arrays = ArrayRecord({"w": Array(h if sizes[node] else h * np.nan)})
        metrics = MetricRecord({"num-examples": sizes[node]})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    return client


def run(strategy, sizes=SIZES, *, size=5, runtime="sequential", fails=(), rounds=ROUNDS):
    with ExitStack() as stack:
        grid = {"max_workers": len(sizes)} if runtime == "threads" else {}
        if runtime == "peers":
            grid = over_grpc(stack.enter_context(peers(len(sizes))))
        start = ArrayRecord({"w": Array(np.zeros(size))})
        return play(strategy, app(sizes, fails), len(sizes), rounds, start, grid=grid)


def final(result):
    return result.arrays["w"].numpy()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runtime", "size", "fails"),
    [("sequential", 5, ()), ("threads", 5, ((0, ROUNDS),)), ("peers", LARGE, ((0, ROUNDS),))],
)
def test_the_complete_graph_is_fedavg(runtime, size, fails):
    fedavg = FedAvg(fraction_evaluate=0.0, min_available_nodes=len(SIZES))
    expected = run(fedavg, size=size, fails=fails)
    found = run(Gossip("complete", **WEIGHTED), size=size, runtime=runtime, fails=fails)
    np.testing.assert_allclose(final(found), final(expected), rtol=1e-11, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "runtime", "size", "sizes"),
    [
        (lambda: Gossip("ring", **WEIGHTED), "sequential", 5, SIZES),
        (lambda: Gossip("chain", **WEIGHTED), "sequential", 5, ONE_EMPTY),
        (lambda: Gossip("base-graph:1", **WEIGHTED), "threads", 5, ONE_EMPTY),
        (lambda: Teleportation(3, **WEIGHTED), "sequential", 5, SIZES),
        (lambda: Teleportation(4, **WEIGHTED), "peers", LARGE, ONE_EMPTY),
    ],
    ids=["ring", "chain", "pairs", "teleportation", "teleportation in parts"],
)
def test_the_numbers_of_the_reference(make, runtime, size, sizes):
    result = run(make(), sizes, size=size, runtime=runtime)
    assert not result.failures and not result.missing_models
    _, expected = by_examples(result.plan, np.zeros(size), local_update, sizes)
    np.testing.assert_allclose(final(result), expected, rtol=1e-11, atol=1e-13)


@pytest.mark.parametrize("spec", ["ring", "base-graph:1", "complete"])
def test_mixing_keeps_the_weighted_mean(spec):
    models = np.random.default_rng(0).normal(size=(len(SIZES), 3))
    w = topologies.from_spec(spec, len(SIZES)).matrix(1)
    mixed = []
    for slot, row in enumerate(w):
        mixture = WeightedMixture(slot, np.allclose(w[row > 0], row))
        for other in sorted({slot, *np.flatnonzero(row)}, key=lambda other: other != slot):
            mixture.add(other, {"w": models[other]}, row[other], SIZES[other])
        mixed.append(mixture.finish()["w"])
    np.testing.assert_allclose(SIZES @ np.array(mixed), SIZES @ models)


def test_large_weights_do_not_overflow_and_counters_stay():
    mixture = WeightedMixture(0, is_exact=True)
    for slot, examples in enumerate([1.0, 1e15]):
        mixture.add(slot, {"w": np.float32([-3e38]), "steps": np.array([slot])}, 0.5, examples)
    assert {name: one.item() for name, one in mixture.finish().items()} == {
        "w": pytest.approx(-3e38, rel=1e-6),
        "steps": 0,
    }


@pytest.mark.parametrize("runtime", ["sequential", "peers"])
def test_without_any_examples_the_model_stays(runtime):
    result = run(Gossip(**WEIGHTED), (0, 0, 0), size=LARGE, runtime=runtime, rounds=2)
    assert not result.failures and not final(result).any()


@pytest.mark.parametrize(
    "strategy", [Gossip("ring", weighting="examples"), Teleportation(3, weighting="examples")]
)
@pytest.mark.slow
def test_the_function_simulate_weights_by_the_samples_of_the_nodes(strategy):
    import torch

    from flwr_gossip.server_free.simulation import NodeData, simulate

    sizes = (7, 1, 3, 20, 2)
    targets = torch.arange(5.0, dtype=torch.float64).repeat_interleave(torch.tensor(sizes))[:, None]
    pairs = zip(torch.ones_like(targets).split(sizes), targets.split(sizes), strict=True)
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    loss, data = torch.nn.functional.mse_loss, NodeData.from_pairs(list(pairs))
    result = simulate(model, loss, data, strategy, num_rounds=ROUNDS, learning_rate=0.1)
    z, mean = by_examples(result.plan, [0.0], lambda z, node, _: z - 0.2 * (z - node), sizes)
    np.testing.assert_allclose(result.models, z, rtol=1e-12)
    np.testing.assert_allclose(result.mean_arrays()["weight"][0], mean, rtol=1e-12)


def test_the_final_model_is_the_mean_of_all_slots_and_reaches_the_server_once():
    result = run(Gossip("alone", fraction_evaluate=0.0), (1,) * 20, size=LARGE, rounds=1)
    assert result.served_slots == tuple(range(20))
    expected = np.mean([local_update(np.zeros(LARGE), node, 1) for node in range(20)], axis=0)
    np.testing.assert_allclose(final(result), expected, atol=1e-14)
    # Beside the initial model for each node, and 20 sketches of 4 kB.
    assert 1 < result.traffic.bytes_through_server / (8 * LARGE) - 20 < 3


@pytest.mark.parametrize(
    ("options", "sizes", "count"),
    [
        ({}, (10, 21), 1),
        ({}, (10, 20), 0),
        ({"weighting": "equal"}, SIZES, 0),
        (WEIGHTED, SIZES, 0),
    ],
)
def test_uneven_sizes_are_warned_of_once(options, sizes, count, caplog):
    with caplog.at_level(logging.WARNING, "flwr"):
        run(Gossip("ring", **options), sizes, rounds=2)
    assert caplog.text.count("from 10 to 21 examples") == count
    assert caplog.text.count("write weighting='equal'") == count


def test_metrics_are_those_of_fedavg_also_in_the_report(tmp_path):
    nodes = len(SIZES)
    expected = play(FedAvg(min_available_nodes=nodes), quadratic_app(), nodes, ROUNDS)
    strategy = Gossip(weighting="examples", folder=tmp_path / "run", evaluate_every=1)
    found = play(strategy, quadratic_app(), nodes, ROUNDS)
    for kind, name in (
        ("train_metrics_clientapp", "loss"),
        ("evaluate_metrics_clientapp", "first"),
    ):
        for round, metrics in getattr(expected, kind).items():
            assert getattr(found, kind)[round][name] == pytest.approx(metrics[name])
    (reading,) = read_all([tmp_path / "run"])
    assert reading.last("first").metrics["first"].mean == pytest.approx(metrics["first"])


def test_sizes_that_grow_alike_are_not_uneven(caplog):
    check = SizeCheck(is_due=True)
    for size in (100, 200, 400):
        check.add([(0, size), (1, size)])
    assert "have equal weight" not in caplog.text
    check.add([(1, 100)])
    assert "from 100 to 400 examples" in caplog.text


def test_defaults_are_symmetric():
    for nodes, spec in ((32, "complete"), (33, "base-graph:3")):
        assert Gossip(average_every=None).plan(nodes, 1).topology.spec == spec
    assert Gossip("complete", weighting="examples").plan(33, 1).topology.spec == "complete"
    assert TeleportationSearch(weighting="examples").topology == "complete"
    assert Teleportation("auto", weighting="examples").search(4).topology == "complete"


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda **k: Gossip("one-peer-exponential", **k).plan(8, 1), "only symmetric graphs"),
        (lambda **k: Teleportation(4, "ring", **k), "wrong shares"),
        (lambda **k: Teleportation(4, "one-peer-exponential", **k), "wrong shares"),
        (lambda **k: TeleportationSearch("ring", **k), "wrong shares"),
        (lambda **k: Gossip(robust=1, **k), "a Byzantine client could claim"),
        (lambda **k: Gossip(algorithm="gradient-tracking", **k), "need equal weights"),
        (lambda **k: Gossip(weighting="samples"), "must be one of"),
    ],
)
def test_what_would_give_wrong_shares_is_refused(make, says):
    with pytest.raises(PlanError, match=f"weighting (is .*)?{says}"):
        make(weighting="examples")


def test_a_missing_number_of_examples_is_named():
    with pytest.raises(NoNodesLeft, match=r"the train metric 'size' must be .*, got None"):
        run(Gossip(weighted_by_key="size", **WEIGHTED))


@pytest.mark.parametrize("claim", ["", "nan", "inf", "-1", "1e16", "many", "9" * 999])
def test_a_claim_that_cannot_be_costs_only_that_model(claim):
    validator = ModelValidator((), is_weighted=True)
    answer = validator.accept(ModelId(1, 2, 2), with_metadata({}, examples=claim))
    assert isinstance(answer, Missing) and answer.kind == "refused"


def test_a_resumed_run_keeps_its_weighting(tmp_path):
    run(Gossip("ring", checkpoint=tmp_path, **WEIGHTED), rounds=2)
    with pytest.raises(CheckpointError, match="weighting is 'equal'"):
        run(Gossip("ring", resume=tmp_path))
    resumed = run(Gossip("ring", resume=tmp_path, **WEIGHTED))
    assert resumed.digest == run(Gossip("ring", **WEIGHTED)).digest
