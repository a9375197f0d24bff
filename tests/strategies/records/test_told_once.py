"""The log has one short line for each cause of failures, with its nodes and rounds."""

import logging

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.messages import OVERDUE, MissingModel
from flwr_gossip.server_free.reachability import Probed
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.strategies.nodes.joining import assemble
from flwr_gossip.strategies.nodes.roster import Roster
from support.apps import Crash, deployed, peers, play, quadratic_app
from support.logs import warnings_in

FAILING = (2, 5, 7, 8, 9)
NAMED = "nodes 2, 5 and 7 to 9"


def test_an_error_of_five_nodes_is_told_once_and_counted_at_the_end(caplog):
    def before_train(node, round):
        if node in FAILING and round > 1:
            raise OSError(f"disk {node} is full")

    strategy = serverless(FedAvg(fraction_evaluate=0.0))
    caplog.clear()
    caplog.set_level(logging.DEBUG, "flwr")
    result = play(strategy, quadratic_app(before_train=before_train), 12, 3)
    first, total, verdict = warnings_in(caplog)
    assert first.startswith(f"{NAMED} failed: round 2: OSError: disk 2 is full")
    assert total.startswith(f"10 failures of {NAMED}: rounds 2 and 3: OSError: disk 2 is full")
    assert verdict == str(result.verdict)
    assert "round 3: OSError: disk 9 is full" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "running_clock")
def test_readers_do_not_repeat_a_failure(caplog, tmp_path):
    def before_train(node, round):
        if node > 2 and round == 2:
            raise Crash("killed")

    caplog.set_level(logging.DEBUG, "flwr")
    strategy = Gossip("complete", fraction_evaluate=0.0, weighting="equal", folder=tmp_path)
    with peers(5) as hosts:
        result = deployed(strategy, hosts, None, 2, before_train=before_train)
    assert not any(line.startswith("gossip:") for line in warnings_in(caplog))
    assert sum("has died" in line for line in warnings_in(caplog)) <= 1
    assert "gossip: missing" in caplog.text
    assert {one.holder for one in result.missing_models} == {3, 4}
    assert read_run(tmp_path).missing_models


@pytest.fixture
def roster():
    with InProcessGrid(quadratic_app(), 12) as grid:
        yield Roster(grid, assemble(grid, 12, 60.0))


def report_missing(roster, round, holders, kind, what):
    for reader in (0, 1, 3):
        reasons = {
            node: f"node {node}'s peer at {'abc'[node % 3]}.org:9400 {what}" for node in holders
        }
        missing = [
            MissingModel(round, node, node, reader, reader, kind, reason, "the other models")
            for node, reason in reasons.items()
        ]
        roster.add_report(reader, missing, Probed())


def test_missing_models_are_told_by_their_first_cause(roster, caplog):
    roster.start_exchange(1, "rounds 2 to 4")
    report_missing(roster, 2, FAILING, "known", "is missing: another node says so")
    report_missing(roster, 2, FAILING, "silent", "sent no heartbeat for 10 s")
    report_missing(roster, 3, FAILING, "gone", "is alive, but its client has gone")
    report_missing(roster, 4, [10, 11], "unreachable", "could not be reached for 10 s: UNKNOWN: x")
    roster.log_exchange()
    assert warnings_in(caplog) == [
        f"models of {NAMED} are missing: rounds 2 and 3: the peer sent no heartbeat for 10 s",
        "models of nodes 10 and 11 are missing: round 4: the peer could not be reached for 10 s",
    ]


def test_paths_and_errors_of_grpc_do_not_tell_failures_apart(roster, caplog):
    roster.start_exchange(1, "round 2")
    for node, folder in zip(FAILING, "abcde", strict=True):
        peer = f"this client's own peer at 'unix:/{folder}'"
        roster.mark_absent(node, f"{peer} does not answer (unavailable: /{folder} (2)). Check it")
    roster.log_exchange()
    (line,) = warnings_in(caplog)
    assert line == f"{NAMED} failed: round 2: this client's own peer does not answer"
    assert "unavailable: /e" in roster.failures[9][0]


def test_nodes_that_miss_a_timeout_are_not_named_again_for_their_models(roster, caplog):
    roster.start_exchange(1, "round 2")
    for node in FAILING:
        roster.record_failure(node, "no reply within timeout=12 s")
    roster.log_exchange()
    roster.start_exchange(2, "round 3")
    report_missing(roster, 2, FAILING, "known", f"is missing: {OVERDUE}")
    roster.log_exchange()
    assert warnings_in(caplog) == [f"{NAMED} failed: round 2: no reply within timeout=12 s"]
