"""An error that recurs is logged a few times, and no other line is lost for it."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.support import repeats
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.repeats import MAX_REPEATS, without_repeats
from flwr_gossip.strategies import Gossip, serverless
from support.apps import over_grpc, peers, play, quadratic_app

LOGGER = logging.getLogger("flwr")


@pytest.fixture(autouse=True)
def _from_the_package(monkeypatch, request):
    """Let the lines that a test logs with ``log`` pass for those of the package."""
    if "run" not in request.node.name:
        found = ("/flwr_gossip/clients/mod.py", 1, "f", None)
        monkeypatch.setattr(LOGGER, "findCaller", lambda *arguments: found)


def test_a_line_is_logged_three_times_and_then_for_each_power_of_ten(caplog):
    with without_repeats():
        for round in range(1, 121):
            with without_repeats():  # as for each message of a lease
                log(logging.WARNING, "round %d: node 2 is silent for %.1f s", round, round / 7)
    assert [line.split(":")[0] for line in caplog.messages] == [
        f"round {round}" for round in (1, 2, 3, 10, 100)
    ]
    assert caplog.messages[-1].endswith(
        "(at least 100 times so far; further ones are rarely logged)"
    )
    assert not LOGGER.filters


def test_other_nodes_lines_of_code_and_exceptions_are_other_errors(caplog):
    with without_repeats():
        for number in range(9):
            log(logging.WARNING, "node %d failed", number)
            log(logging.WARNING, "nodes 1, 2 and %d failed", number)
            log(logging.WARNING, "failed in task.py, line %d", number)
            log(logging.ERROR, "it raised", exc_info=KeyError("x" * number))
    assert len(caplog.messages) == 36


def test_an_error_is_news_again_after_a_quiet_time(caplog, monkeypatch):
    with without_repeats():
        for now in [*range(5), 5 + repeats.QUIET_S]:
            monkeypatch.setattr(repeats, "time", SimpleNamespace(monotonic=lambda now=now: now))
            log(logging.WARNING, "no connection")
    assert caplog.messages[MAX_REPEATS:] == ["no connection"]


def test_progress_and_the_users_own_warnings_in_a_run_are_all_logged(caplog):
    caplog.set_level(logging.INFO, "flwr")

    def warn(round, result):
        LOGGER.warning("the loss is high in round %d", round)

    play(Gossip(evaluate_every=1), quadratic_app(), 2, 6, on_round=warn)
    assert caplog.text.count("the loss is high") == 6
    assert all(f" {round}/6 " in caplog.text for round in range(1, 7))


@pytest.mark.slow
@pytest.mark.parametrize("is_deployed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_run_with_a_node_that_fails_in_each_round(is_deployed, caplog):
    def fail(node, round):
        if node == 1 and round > 1:
            raise RuntimeError("no data")

    caplog.set_level(logging.INFO, "flwr")
    with peers(2) if is_deployed else nullcontext() as hosts:
        strategy, app = serverless(FedAvg(fraction_evaluate=0.0)), quadratic_app(before_train=fail)
        grid = over_grpc(hosts) if hosts else None
        play(strategy, app, 2, 9, grid=grid, evaluate_fn=lambda round, arrays: None)
    assert caplog.text.count("Received 1 results and 1 failures") == 8
    assert caplog.text.count("Received error in reply") == MAX_REPEATS  # Flower's own line
    assert (
        caplog.text.count("the train function raised") == MAX_REPEATS * is_deployed
    )  # at the site


def test_only_so_many_errors_are_remembered_and_a_wrong_format_passes(monkeypatch):
    monkeypatch.setattr(repeats, "_MAX_KINDS", 1)
    seen = repeats.RepeatFilter()
    for text in [*["first %s"] * MAX_REPEATS, "second %s", "first %s", "%d"]:
        assert seen.filter(
            LOGGER.makeRecord("flwr", logging.ERROR, repeats.__file__, 0, text, ("a",), None)
        )
