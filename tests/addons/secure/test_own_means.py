"""Real sites add up just what a strategy's own means need, with any weights and dropouts."""

import math
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Result
from safetensors.numpy import load_file

from flwr_gossip import gossip_mod, serverless
from flwr_gossip.addons.bridge.arrays import sealed
from flwr_gossip.addons.secure.client.means import MaskedMeans
from flwr_gossip.addons.secure.client.transport import Purpose, Transport
from flwr_gossip.addons.secure.protocol import Skipped, Step
from flwr_gossip.addons.serverless.client.directed_exchange import DirectedExchange
from flwr_gossip.addons.serverless.server.directed_steps import DirectedSteps
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from support.apps import Crash, CrashingApp, over_grpc, play
from support.secure_stage import Death, dying

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, SIZE = 4, 6000
NAMES = [f"{layer}.{kind}" for layer in ("first", "second", "head") for kind in ("weight", "bias")]
START = dict(zip(NAMES, np.random.default_rng(0).standard_normal((6, SIZE), "f4"), strict=True))


def trained(model, node, round):
    changes = 1e-2 * np.random.default_rng([node, round]).standard_normal((6, SIZE), "f4")
    return {name: model[name] + change for name, change in zip(NAMES, changes, strict=True)}


def mean_of(model, round, weights):
    models = [trained(model, node, round) for node in range(len(weights))]
    return {name: np.average([one[name] for one in models], 0, weights) for name in NAMES}


def run(strategy, grid, rounds=1, examples=(10, 20, 30, 40), start=None, **options):
    app = CrashingApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        arrays = to_record(trained(from_record(message.content["arrays"]), node, round))
        metrics = MetricRecord({"num-examples": examples[node], "node": node})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    strategy = serverless(strategy(fraction_evaluate=0), folder="", **options)
    return play(strategy, app, len(examples), rounds, to_record(START), grid=grid, **start or {})


@contextmanager
def summed_arrays():
    """Yield round -> the arrays of each sum in which node 0 has been."""
    found, mean = {}, MaskedMeans.mean

    def note(means, round, nodes, term, *others, **named):
        if means.peer_client.context.node == 0:
            found.setdefault(round, []).append(list(term.base.model))
        return mean(means, round, nodes, term, *others, **named)

    with patch.object(MaskedMeans, "mean", note):
        yield found


def by_hand(weight_of):
    """Return a strategy that reads each array's mean before it turns to the next one."""

    class ByHand(FedAvg):
        def aggregate_train(self, server_round, replies):
            contents = {reply.content["metrics"]["node"]: reply.content for reply in replies}
            model = {}
            for name in NAMES:
                weights = {node: weight_of(name, node) for node in contents}
                terms = (w * contents[n]["arrays"][name].numpy() for n, w in weights.items())
                model[name] = np.array(sum(terms) / sum(weights.values()))
            return to_record(model), None

    return ByHand


@pytest.mark.parametrize("codec", ["none", "update:int8"])
def test_layers_with_their_own_weights_are_summed_once(hosts, codec):
    strategy = by_hand(lambda name, node: 1 + node * len(name.partition(".")[0]))
    with summed_arrays() as found:
        result = run(strategy, over_grpc(hosts), rounds=3, codec=codec)
    assert Counter(name for arrays in found[1] for name in arrays) == Counter(NAMES)
    assert found[2] == found[3] == [NAMES[:2], NAMES[2:4], NAMES[4:]]
    assert result.digest == run(strategy, {}, rounds=3, codec=codec).digest


def test_the_server_gets_no_mean_of_a_head_over_the_sites_of_the_backbone(hosts):
    strategy = by_hand(lambda name, node: float(node < 3 or not name.startswith("head")))
    with summed_arrays() as found:
        run(strategy, over_grpc(hosts), rounds=2)
    assert found == {1: [[name] for name in NAMES], 2: [NAMES[:4], NAMES[4:]]}


def test_a_whole_mean_of_many_arrays_by_hand_needs_no_upload(hosts, caplog, monkeypatch):
    monkeypatch.setattr(sealed, "_MOST_SINGLE_ARRAYS", 2)
    strategy = by_hand(lambda name, node: 1 + node)
    with summed_arrays() as found:
        result = run(strategy, over_grpc(hosts), rounds=3)
    assert found == {1: [NAMES[:1], NAMES[1:2], NAMES], 2: [NAMES], 3: [NAMES]}
    assert "sends a model that the nodes do not have" not in caplog.text
    assert result.digest == run(strategy, {}, rounds=3).digest


@pytest.mark.parametrize("factor", [1e-200, 1e-44, 1e40, 1e200])
def test_weights_may_have_any_magnitude(hosts, factor):
    class ByLoss(FedAvg):
        def aggregate_train(self, server_round, replies):
            replies = list(replies)
            for metrics in (reply.content["metrics"] for reply in replies):
                metrics["num-examples"] = factor * math.exp(-metrics["node"])
            return super().aggregate_train(server_round, replies)

    expected = mean_of(START, 1, np.exp(-np.arange(NODES)))
    for grid in ({}, over_grpc(hosts)):
        for name, array in from_record(run(ByLoss, grid).arrays).items():
            np.testing.assert_allclose(array, expected[name], rtol=3e-7, atol=1e-9)


class Directed(FedAvg):
    pass


@pytest.mark.parametrize("strategy", [FedAvg, Directed])
@pytest.mark.parametrize("step", [Step.PARTS, Step.ACK])
def test_the_scale_of_a_heavy_site_leaves_with_it(hosts, strategy, step):
    with dying([Death(3, 1, Purpose.UPDATE, step, has_sent=False)], hosts) as pending:
        result = run(strategy, over_grpc(hosts), 1, (10, 10, 10, 10**4), codec="update:int4")
    assert not pending
    expected = mean_of(START, 1, [1, 1, 1])
    for name, array in from_record(result.arrays).items():
        error, step = array - expected[name], expected[name] - START[name]
        assert np.linalg.norm(error) < 0.2 * np.linalg.norm(step)


@pytest.mark.parametrize(
    ("strategy", "options"), [(FedAvg, {}), (Directed, {}), (FedAvg, {"secure": True})]
)
@pytest.mark.parametrize("step", [Step.PARTS, Step.SUMS])
def test_the_scale_of_a_large_update_leaves_with_its_site(hosts, strategy, options, step):
    def with_outlier(model, node, round, usual=trained):
        factor = 30 if node == 3 else 1
        return {n: model[n] + factor * (a - model[n]) for n, a in usual(model, node, round).items()}

    death = Death(3, 1, Purpose.UPDATE, step, has_sent=False)
    with patch.dict(globals(), trained=with_outlier), dying([death], hosts) as pending:
        result = run(strategy, over_grpc(hosts), 1, [10] * 4, codec="update:int4", **options)
    assert not pending
    expected = mean_of(START, 1, [1, 1, 1])
    for name, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, expected[name], rtol=1e-6, atol=1e-8)


@pytest.mark.parametrize("strategy", [FedAvg, Directed])
@pytest.mark.parametrize("step", [Step.PARTS, Step.RELEASE])
def test_two_of_three_sites_go_on_after_a_death_in_the_survey(hosts, strategy, step):
    with dying([Death(2, 1, Purpose.SURVEY, step, has_sent=False)], hosts) as pending:
        result = run(strategy, over_grpc(hosts[:3]), 1, (10, 20, 30))
    assert not pending
    expected = mean_of(START, 1, [10, 20])
    for name, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, expected[name], rtol=3e-7, atol=1e-9)


def test_a_single_reply_that_is_only_kept_stays_at_its_site(hosts):
    class KeepsOne(FedAvg):
        def aggregate_train(self, server_round, replies):
            replies = sorted(replies, key=lambda reply: reply.content["metrics"]["node"])
            self.kept, _ = super().aggregate_train(server_round, replies[:1])
            return super().aggregate_train(server_round, replies)

    with summed_arrays() as found:
        run(KeepsOne, over_grpc(hosts))
    assert found == {1: [NAMES]}


def test_the_death_of_a_models_only_recipient_costs_only_its_reply(hosts):
    class Personal(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            for message in messages:
                scale = np.float32(1 + message.metadata.dst_node_id % 1000 / 1e4)
                model = {name: scale * array for name, array in from_record(arrays).items()}
                message.content = RecordDict({"arrays": to_record(model), "config": config})
            return messages

    store = DirectedExchange._store

    def die_at_node_2(exchange, *arguments):
        if exchange.peer_client.context.node == 2:
            raise Crash
        store(exchange, *arguments)

    with patch.object(DirectedExchange, "_store", die_at_node_2), summed_arrays() as found:
        result = run(Personal, over_grpc(hosts), rounds=2, join_timeout=5)
    assert found == {1: [NAMES], 2: [NAMES]} and list(result.failures) == [2]


class Lazy(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def halved(arrays):
    return to_record({name: array / 2 for name, array in from_record(arrays).items()})


def read(round, arrays):
    from_record(arrays)


@contextmanager
def losing_the_sum_of(lost_round):
    mean = MaskedMeans.mean

    def lose(means, round, *others, **named):
        if round == lost_round:
            return Skipped("the network")
        return mean(means, round, *others, **named)

    with patch.object(MaskedMeans, "mean", lose):
        yield


def test_members_that_disagree_on_a_heavy_sites_death_survey_anew_together(hosts):
    receive = Transport._receive

    def hear_node_3_only_at_node_0(transport, position, senders):
        received = receive(transport, position, senders)
        if (transport.purpose, position) == (Purpose.UPDATE, 0):
            received = {n: m for n, m in received.items() if n < 3 or 0 not in senders}
        return received

    with (
        patch.object(Transport, "_receive", hear_node_3_only_at_node_0),
        dying([Death(3, 1, Purpose.UPDATE, Step.PARTS, has_sent=False)], hosts),
    ):
        result = run(Directed, over_grpc(hosts), 1, (10, 10, 10, 10**4))
    expected = mean_of(START, 1, [1, 1, 1])
    for name, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, expected[name], rtol=3e-7, atol=1e-9)


def test_members_open_their_own_sum_and_fetch_no_copy(hosts):
    with patch.object(DirectedExchange, "_fetch", side_effect=AssertionError) as fetch:
        result = run(Lazy, over_grpc(hosts), 3, start={"evaluate_fn": read})
    assert not (fetch.called or result.failures)


def test_code_reads_the_first_model_after_a_lost_sum(hosts):
    with losing_the_sum_of(1):
        result = run(Lazy, over_grpc(hosts), 2, start={"evaluate_fn": read})
    expected = mean_of(START, 2, [1, 2, 3, 4])
    np.testing.assert_allclose(result.arrays[NAMES[0]].numpy(), expected[NAMES[0]], atol=1e-6)


def test_a_lost_sum_without_a_common_start_stays_out_of_the_checkpoint(hosts, tmp_path):
    class OneDiffers(Lazy):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            first = min(messages, key=lambda message: message.metadata.dst_node_id)
            first.content = RecordDict({"arrays": halved(arrays), "config": config})
            return messages

    with losing_the_sum_of(2), pytest.raises(PeerError, match="its masked sum was lost"):
        run(OneDiffers, over_grpc(hosts), 3, checkpoint=tmp_path)
    resumed = run(OneDiffers, over_grpc(hosts), 3, resume=tmp_path)
    assert resumed.digest == run(OneDiffers, over_grpc(hosts), 3).digest


def test_a_resumed_strategy_reads_a_sealed_checkpoint_that_the_sites_have_opened(hosts, tmp_path):
    class ReadsLate(Directed):
        def configure_train(self, server_round, arrays, config, grid):
            read(server_round, arrays)
            return super().configure_train(server_round, arrays, config, grid)

    def die_in_round_3(steps):
        if steps.store.last.round == 3:
            raise KeyboardInterrupt
        end_training(steps)

    end_training = DirectedSteps.end_training
    with (
        patch.object(DirectedSteps, "end_training", die_in_round_3),
        pytest.raises(KeyboardInterrupt),
    ):
        run(ReadsLate, over_grpc(hosts), 4, checkpoint=tmp_path)
    assert run(ReadsLate, over_grpc(hosts), 4, resume=tmp_path).digest == run(FedAvg, {}, 4).digest


def test_a_sealed_mean_outlasts_rounds_without_training(hosts):
    class Rests(Lazy):
        def configure_train(self, server_round, arrays, config, grid):
            rests = server_round in (3, 4)
            return [] if rests else super().configure_train(server_round, arrays, config, grid)

        def configure_evaluate(self, server_round, arrays, config, grid):
            self.fraction_evaluate = float(server_round in (3, 4))
            return super().configure_evaluate(server_round, halved(arrays), config, grid)

    assert run(Rests, over_grpc(hosts), 5).digest == run(Rests, {}, 5).digest


def test_the_sites_of_a_stopped_own_loop_save_only_the_model_that_it_returns(tmp_path):
    class AddsNoise(FedAvg):
        def start(self, grid, initial_arrays, num_rounds=3, timeout=30):
            result = Result(arrays=initial_arrays)
            for round in range(1, num_rounds + 1):
                messages = self.configure_train(round, result.arrays, ConfigRecord(), grid)
                mean, _ = self.aggregate_train(round, grid.send_and_receive(messages))
                result.arrays = halved(mean) if mean else result.arrays
            return result

    with ExitStack() as stack:
        peers = (
            PeerHost(advertise="127.0.0.1:0", own_key=True, save_models=tmp_path)
            for _ in range(NODES)
        )
        grid = over_grpc([stack.enter_context(peer) for peer in peers])
        run(AddsNoise, grid, 3, start={"should_stop": lambda round, result: True})
    files = list(tmp_path.glob("*.safetensors"))
    assert len(files) == NODES
    expected = mean_of(START, 1, [1, 2, 3, 4])[NAMES[0]] / 2
    for file in files:
        np.testing.assert_allclose(load_file(file)[NAMES[0]], expected, atol=1e-6)
