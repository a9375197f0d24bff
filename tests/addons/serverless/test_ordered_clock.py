"""A project's strategy runs as written on a simulated network, and pays what a deployment does."""

import random
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
from flwr import common
from flwr.app import Array, MetricRecord
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM
from flwr.serverapp.strategy.strategy_utils import sample_nodes

from flwr_gossip.server_free.errors import NoNodesLeft, PlanError
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.simulation import LogNormal, Network, OnlineTrace, OnOff
from flwr_gossip.strategies import serverless
from support.flower_projects import INITIAL, Project, assert_close

LARGE = [np.linspace(-1.0, 1.0, 40_000)]
"""Large enough to be averaged in parts."""
BYTES = 320_000
ALWAYS = [(0, np.inf)]

unmasked = partial(serverless, secure=False)


def read(round, arrays):
    return MetricRecord({"first": float(arrays["0"].numpy().sum())})


class Own(FedAvg):
    """Has a say in each round, and notes what arrives."""

    def __init__(self, **options):
        super().__init__(**{"min_available_nodes": 1, "min_train_nodes": 1, **options})
        self.errors, self.replies = [], []

    def aggregate_train(self, server_round, replies):
        self.errors.append(sorted(one.error.reason for one in replies if one.has_error()))
        self.replies.append(len(replies))
        return super().aggregate_train(server_round, replies)


class Eventful(Own):
    """Discards round 2, changes the mean of round 3, and reweights round 4."""

    def aggregate_train(self, server_round, replies):
        for reply in (one for one in replies if server_round == 4 and not one.has_error()):
            reply.content["train-metrics"]["num-examples"] = 1
        arrays, metrics = super().aggregate_train(server_round, replies)
        if server_round == 3 and arrays:
            arrays["0"] = Array(0.5 * arrays["0"].numpy())
        return (None if server_round == 2 else arrays), metrics


def run(strategy, network, max_seconds=None, start=None, **project):
    random.seed(5)
    project = Project(simulated={"network": network, "max_seconds": max_seconds}, **project)
    return project.start(strategy, **start or {}), project


def both(make, network, **arguments):
    """Return our result, after checking that it has the nodes and numbers of a server."""
    theirs, ours = make(), make()
    wanted, with_server = run(theirs, network, **arguments)
    result, without = run(serverless(ours), network, **arguments)
    assert without.asked("train") == with_server.asked("train")
    assert (ours.errors, ours.replies) == (theirs.errors, theirs.replies)
    assert_close(result.arrays, wanted.arrays)
    return result, ours


@pytest.mark.parametrize("loss", [0.0, 0.2])
@pytest.mark.slow
def test_the_same_nodes_train_and_fail_as_with_a_server(loss):
    network = Network(compute_s=LogNormal(1.0, 0.5), latency_s=0.1, loss_probability=loss)
    _, strategy = both(lambda: Eventful(fraction_train=0.5), network, num_nodes=6)
    reasons = {reason for errors in strategy.errors for reason in errors}
    assert len(reasons) == (2 if loss else 0)


@pytest.mark.slow
def test_a_round_costs_the_order_the_training_the_report_and_the_parts():
    network = Network(compute_s=2.0, latency_s=0.1, upload_bytes_per_s=BYTES, message_s=5.0)
    result, _ = run(unmasked(Own()), network, rounds=3, initial=LARGE)
    round_s = 2.0 + 0.1 + 0.1 + 2 * (0.2 + 0.75)
    # One message meets the nodes, and one begins their leases.
    wanted = 2 * 5.0 + 0.1 + 3 * round_s + (0.1 + 1.0)
    assert result.simulated_seconds == pytest.approx(wanted, abs=0.01)
    assert result.traffic.bytes_between_clients == 3 * 6 * BYTES
    assert result.traffic.bytes_through_server == pytest.approx(5 * BYTES, rel=0.01)


@pytest.mark.slow
def test_many_nodes_average_in_levels():
    # The times are those of test_exact_mean.py: the last nodes have the mean after 11 s.
    network = Network(upload_bytes_per_s=8000)
    result, _ = run(unmasked(Own()), network, num_nodes=17, rounds=1, initial=[np.ones(1000)])
    assert result.simulated_seconds == pytest.approx(1 + 11 + 1, abs=0.1)
    assert result.traffic.bytes_between_clients == 2 * 16 * 8000


@pytest.mark.slow
@pytest.mark.parametrize(("is_passed_on", "first_s"), [(False, 1 + 150), (True, 75 + 1 + 100)])
def test_a_slow_node_sends_one_model_once_it_was_timed(is_passed_on, first_s, request):
    if not is_passed_on:  # else the initial model shows the speeds
        request.getfixturevalue("initial_from_server")
    initial = [np.ones(1 << 17)]  # four parts of the size that is timed
    network = Network(upload_bytes_per_s=[4e7] * 3 + [initial[0].nbytes / 100])
    result, _ = run(unmasked(Own()), network, rounds=2, initial=initial)
    assert result.simulated_seconds == pytest.approx(first_s + (1 + 100), abs=0.2)


@pytest.mark.slow
def test_nodes_that_fail_own_no_part():
    trace = OnlineTrace({node: [(0, 0.5)] if node < 3 else ALWAYS for node in range(8)})
    network = Network(availability=trace)
    result, _ = run(unmasked(Own()), network, num_nodes=8, rounds=1, initial=LARGE)
    assert result.simulated_seconds == 0.5 + 10
    assert result.traffic.bytes_between_clients == 2 * 4 * BYTES


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes", "equal_lines")
def test_the_traffic_in_levels_is_that_of_real_peers():
    def traffic(**project):
        project = Project(num_nodes=17, rounds=1, initial=[np.ones(6000)], **project)
        result = project.start(unmasked(Own(fraction_evaluate=0.0)))
        return result.traffic.bytes_between_clients

    simulated = traffic(simulated={"network": Network()})
    assert simulated == pytest.approx(traffic(over_peers=True), rel=0.05)


@pytest.mark.slow
def test_a_mean_that_code_reads_costs_its_way_to_the_server():
    network = Network(latency_s=0.1, upload_bytes_per_s=BYTES)
    plain, reading = (
        run(unmasked(Own()), network, start=start, rounds=3, initial=LARGE)[0]
        for start in ({}, {"evaluate_fn": read})
    )
    assert reading.simulated_seconds - plain.simulated_seconds == pytest.approx(2 * (1.1 + 0.1))
    assert reading.traffic.bytes_between_clients == plain.traffic.bytes_between_clients
    assert reading.traffic.bytes_through_server == plain.traffic.bytes_through_server + 2 * BYTES


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes", "equal_lines")
def test_the_traffic_is_that_of_real_peers():
    options = {"fraction_train": 0.75, "fraction_evaluate": 0.0}
    simulated, _ = run(unmasked(Eventful(**options)), Network(), initial=LARGE)
    random.seed(5)
    real = Project(over_peers=True, initial=LARGE).start(unmasked(Eventful(**options)))
    for name in ("bytes_between_clients", "bytes_through_server"):
        wanted = getattr(real.traffic, name)
        assert getattr(simulated.traffic, name) == pytest.approx(wanted, abs=BYTES / 2)


@pytest.mark.parametrize(
    ("kind", "state"), [pytest.param(FedAvgM, 2, marks=pytest.mark.slow), (FedAdam, 3)]
)
def test_a_newly_sampled_node_waits_for_the_optimizers_state(kind, state):
    def sampled(kind):
        one = {"min_train_nodes": 1, "fraction_train": 0.25, "fraction_evaluate": 0.0}
        strategy = kind(**one, **{"server_momentum": 0.5} if kind is FedAvgM else {})
        return run(serverless(strategy), Network(upload_bytes_per_s=BYTES), rounds=3, initial=LARGE)

    (plain, project), (stepped, _) = sampled(FedAvg), sampled(kind)
    moves = sum(before != after for before, after in pairwise(project.asked("train").values()))
    assert moves
    more = stepped.traffic.bytes_between_clients - plain.traffic.bytes_between_clients
    assert more == moves * state * BYTES
    assert stepped.simulated_seconds == pytest.approx(plain.simulated_seconds + moves * state)


@pytest.mark.parametrize(
    ("options", "compute_s", "messages"),
    [({}, 10, 2), ({"rounds_per_message": 2}, 10, 4), ({}, 200, 3)],
)
@pytest.mark.slow
def test_each_lease_costs_a_message(options, compute_s, messages):
    result, _ = run(serverless(Own(), **options), Network(compute_s=compute_s, message_s=1.0))
    assert result.simulated_seconds == 5 * compute_s + messages


@pytest.mark.slow
def test_a_seed_draws_among_the_nodes_that_are_online():
    trace = OnlineTrace({node: ALWAYS if node % 2 else [] for node in range(8)})
    strategy = serverless(Own(fraction_train=0.5), seed=1)
    _, project = run(strategy, Network(availability=trace), num_nodes=8)
    assert {node for nodes in project.asked("train").values() for node in nodes} <= {1, 3, 5, 7}


@pytest.mark.slow
def test_offline_nodes_are_not_offered():
    trace = OnlineTrace({0: ALWAYS, 1: ALWAYS, 2: [(0, 1.5)], 3: [(100, np.inf)]})
    result, strategy = both(Own, Network(availability=trace))
    assert strategy.replies == [3, 3, 2, 2, 2]
    assert strategy.errors[1] == ["the node is offline"]
    assert result.simulated_seconds == pytest.approx(1 + 10.5 + 3)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"peer_timeout": 2.0}])
def test_a_node_that_leaves_after_its_report_is_missing_in_the_mean(options):
    trace = OnlineTrace({0: ALWAYS, 1: [(0, 2)]})
    network = Network(compute_s=[3, 1], availability=trace)
    strategy = serverless(Own(), secure=False, **options)  # one of two is no majority for a sum
    result, project = run(strategy, network, num_nodes=2, rounds=1)
    assert [(one.round, one.holder, one.kind) for one in result.missing_models] == [
        (1, 1, "offline")
    ]
    assert_close(result.arrays, project.train(INITIAL, 0, 1, {}))
    assert result.simulated_seconds == 3 + options.get("peer_timeout", 10)


@pytest.mark.slow
def test_the_timeout_counts_simulated_seconds():
    network = Network(compute_s=[1, 1, 1, 8])
    result, strategy = both(Own, network, start={"timeout": 3}, rounds=2)
    assert (strategy.replies, result.simulated_seconds) == ([3, 3], 6)


class Choosy(Own):
    def configure_train(self, server_round, arrays, config, grid):
        sample_nodes(grid, 4, 1)
        return super().configure_train(server_round, arrays, config, grid)


LATE = Network(availability=OnlineTrace({0: ALWAYS, 1: ALWAYS, 2: ALWAYS, 3: [(500, np.inf)]}))


@pytest.mark.slow
def test_a_strategy_waits_for_nodes_on_the_clock(caplog):
    result, _ = both(Choosy, LATE, rounds=2)
    assert result.simulated_seconds == 502
    assert caplog.text.count("The server waited 499 simulated seconds") == 2
    never = replace(LATE, availability=OnlineTrace({0: ALWAYS, 1: ALWAYS, 2: ALWAYS, 3: []}))
    with pytest.raises(NoNodesLeft, match="4 of 4 are never online at once"):
        run(serverless(Choosy()), never)


@pytest.mark.slow
def test_the_old_api_waits_too_and_has_the_numbers_of_a_server():
    def make():
        initial = common.ndarrays_to_parameters(INITIAL)
        return old.FedAvg(
            min_available_clients=4, initial_parameters=initial, evaluate_fn=lambda *_: (0.0, {})
        )

    def serve(strategy):
        random.seed(5)
        return Project(rounds=2, simulated={"network": LATE}).serve(strategy)[0]

    strategy = serverless(make())
    assert_close(serve(strategy), serve(make()))
    assert strategy.gossip_result.simulated_seconds == 502


def test_max_seconds_ends_with_the_last_round_that_fits():
    network = Network(compute_s=2.0, latency_s=0.1, upload_bytes_per_s=BYTES)
    planned, _ = run(unmasked(Own()), network, rounds=3, initial=LARGE)
    for margin, rounds in ((1e-6, 3), (-1e-3, 2)):
        limit = planned.simulated_seconds + margin
        cut, _ = run(unmasked(Own()), network, limit, rounds=9, initial=LARGE)
        assert cut.served_round == rounds
        assert cut.simulated_seconds <= limit
    with pytest.raises(PlanError, match=r"max_seconds must .*, got 3: the first round takes 5\.3"):
        run(unmasked(Own()), network, 3, initial=LARGE)


@pytest.mark.slow
def test_a_run_waits_for_the_end_of_a_night_if_that_fits():
    network = Network(availability=OnlineTrace({n: [(0, 2.5), (200, np.inf)] for n in range(4)}))
    assert both(Own, network)[0].simulated_seconds == 202
    cut, _ = run(serverless(Own()), network, 100)
    assert (cut.served_round, cut.simulated_seconds) == (2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_folder_has_the_times_and_the_traffic_on_a_rough_network(seed, tmp_path):
    network = Network.mobile(availability=OnOff(20, 15), loss_probability=0.1, seed=seed)
    strategy = serverless(Eventful(fraction_train=0.7), folder=tmp_path / "run", codec="auto")
    start = {"evaluate_fn": read, "timeout": 15}
    result, _ = run(strategy, network, start=start, num_nodes=12, rounds=8, initial=LARGE)
    stored = read_run(tmp_path / "run")
    times = [row.simulated_seconds for row in stored.server_evaluations]
    assert len(times) == 9
    assert times == sorted(set(times))
    assert times[-1] == result.simulated_seconds == stored.devices.simulated_seconds
    last = stored.segments[-1]
    assert last.bytes_between_clients == result.traffic.bytes_between_clients
    assert last.bytes_through_server == result.traffic.bytes_through_server
    assert min(max(stored.devices.shares[state]) for state in ("training", "transfer")) > 0


@pytest.mark.slow
def test_with_a_sparse_topology_the_log_says_that_a_seed_draws_the_nodes(caplog):
    caplog.set_level("INFO", logger="flwr")
    strategy = serverless(FedAvg(fraction_train=0.5), topology="ring", weighting="equal")
    run(strategy, Network(), num_nodes=8, rounds=1)
    assert "on a simulated network, a seed draws the nodes instead of FedAvg" in caplog.text
