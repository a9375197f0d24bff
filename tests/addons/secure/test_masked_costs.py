"""A simulation with the default masks has the time and the traffic of real peers."""

import random
from math import inf

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Network, gossip_mod, serverless
from flwr_gossip.addons.secure.sizes import MaskedMean, SumSizes
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.simulation import OnlineTrace
from flwr_gossip.server_free.simulation.network.transfer_clock import TransferClock, play_mean
from support.apps import over_grpc, play

NODES, BYTES = 4, 100_000

PLANNED = {}
ORDERED = {"train_metrics_aggr_fn": lambda *_: MetricRecord()}
READ = {"evaluate_fn": lambda round, arrays: MetricRecord({"x": float(arrays["0"].numpy()[0])})}

kinds = pytest.mark.parametrize("kind", [PLANNED, ORDERED], ids=["planned", "ordered"])


def run(kind, grid, nodes=NODES, rounds=2, failing=(), start=None, size=BYTES, **options):
    """Train one of two arrays of ``size`` bytes; the ``failing`` nodes fail in round 1."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        if node in failing and round == 1:
            raise RuntimeError("no data")
        weights, frozen = message.content["arrays"].to_numpy_ndarrays()
        change = np.random.default_rng([node, round]).standard_normal(weights.size, np.float32)
        arrays = ArrayRecord([weights + 1e-3 * change, frozen])
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1 + node})}
        return Message(RecordDict(content), reply_to=message)

    random.seed(0)
    strategy = serverless(FedAvg(fraction_evaluate=0, min_available_nodes=2, **kind), **options)
    arrays = np.random.default_rng(0).standard_normal((2, size // 4), np.float32)
    return play(strategy, app, nodes, rounds, ArrayRecord(list(arrays)), grid=grid, **start or {})


def on(**options):
    return {"network": Network(server_bytes_per_s=inf, **options)}


CASES = {
    "failure": (PLANNED, {"failing": {1}, "codec": "update:int4"}),
    "new holders": ({"fraction_train": 0.75}, {"seed": 1, "rounds": 3}),
    "ordered": ({**ORDERED, "fraction_train": 0.75}, {"rounds": 3, "failing": {1}}),
    "read": (PLANNED, {"start": READ, "codec": "update:int8"}),
}


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("case", CASES)
def test_the_traffic_is_that_of_real_peers(hosts, case):
    kind, options = CASES[case]
    real = run(kind, over_grpc(hosts), **options).traffic.bytes_between_clients
    for grid in ({}, {"max_workers": NODES}, on()):
        simulated = run(kind, grid, **options).traffic.bytes_between_clients
        assert simulated == pytest.approx(real, rel=0.02)


@kinds
def test_a_round_takes_seven_steps_after_an_order_and_a_roll_call_or_second_order(kind):
    one, two = (run(kind, on(latency_s=0.0625), rounds=n, size=40) for n in (1, 2))
    assert two.simulated_seconds - one.simulated_seconds == 1 + (2 + 7) * 0.125


@pytest.mark.slow
def test_the_server_reads_the_integers_of_a_compressed_sum():
    def through(rounds):
        result = run(ORDERED, on(), rounds=rounds, start=READ, codec="update:int4")
        return result.traffic.bytes_through_server

    assert through(3) - through(2) == pytest.approx(BYTES / 4, rel=0.05)


@pytest.mark.slow
@kinds
def test_many_nodes_pay_for_one_sum(kind):
    keys = 2 * (34 * 33) * (2 * 34 * 32)  # in both sums, each release has two secrets for each node
    models = 2 * 33 + keys / BYTES
    timed, untimed = (run(kind, grid, nodes=34, rounds=1) for grid in (on(), {}))
    between = timed.traffic.bytes_between_clients
    assert models < between / BYTES < 1.3 * models  # the other messages come on top
    assert untimed.traffic.bytes_between_clients == pytest.approx(between, rel=0.001)
    assert timed.digest == untimed.digest


@pytest.mark.slow
@kinds
def test_a_device_that_leaves_during_a_sum_costs_a_timeout_and_a_second_attempt(kind):
    def leaving(at_s):
        trace = OnlineTrace({node: [(0, inf if node else at_s)] for node in range(NODES)})
        return run(kind, on(availability=trace, upload_bytes_per_s=BYTES), rounds=1)

    whole, cut = leaving(inf), leaving(1.5)
    assert cut.digest == run(kind, {}, rounds=1, failing={0}).digest
    assert {(one.round, one.holder) for one in cut.missing_models} == {(1, 0)}
    # Until it leaves, the timeout, and two steps of three nodes in place of those of four.
    extra_s = 0.5 + 10 + 2 * (2 / 3 - 3 / 4)
    assert cut.simulated_seconds - whole.simulated_seconds == pytest.approx(extra_s, abs=0.1)


@pytest.mark.slow
@kinds
def test_a_lost_sum_is_an_error_only_if_no_other_sum_has_opened(kind):
    # Half of the nodes leave during the first sum, and are back for the next round.
    spans = [[(0, 1.5), (11.6, inf)]] * 2 + [[(0, inf)]] * 2
    grid = on(availability=OnlineTrace(dict(enumerate(spans))), upload_bytes_per_s=BYTES)
    with pytest.raises(NoNodesLeft, match=r"every masked sum was lost.*have gone offline"):
        run(kind, grid, rounds=1)
    result = run(kind, grid, rounds=2)
    start = np.random.default_rng(0).standard_normal(BYTES // 4, np.float32)
    assert not np.array_equal(result.arrays["0"].numpy(), start)
    assert {round: one.lost for round, one in result.secure_sums.items()} == {1: (0, 1, 2, 3)}


@pytest.mark.parametrize(("num_staying", "is_lost"), [(3, True), (4, False)])
def test_a_sum_needs_a_majority_of_the_members_that_were_named(num_staying, is_lost):
    sizes = SumSizes({"0": np.ones(10, np.float32)}, Roles(), 0, None)
    mean = MaskedMean(sizes, dict.fromkeys(range(7), 40), 7, has_roll_call=False)
    trace = OnlineTrace({node: [(0, inf if node < num_staying else 0.1)] for node in range(7)})
    clock = TransferClock(Network(latency_s=0.1, availability=trace), 7, lambda _: None)
    end, _ = play_mean(clock, mean.steps, range(7), 1)
    assert (end.is_skipped, end.members) == (is_lost, set(range(num_staying)))
