"""Nodes evaluate as they train: apps without an evaluate function, and functions that fail."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from flwr_gossip.strategies import Gossip, GossipResult
from support.apps import Calls, play, quadratic_app

NODES, ROUNDS = 3, 6
EVALUATED = list(range(1, ROUNDS + 1))


def play_two_apps(first: ClientApp, others: ClientApp) -> GossipResult:
    """Run with the app ``first`` at node 0, and ``others`` at all other nodes."""

    def either(msg: Message, ctxt: Context) -> Message:
        return (others if ctxt.node_config["partition-id"] else first)(msg, ctxt)

    strategy = Gossip(evaluate_every=1, rounds_per_message=3)
    return play(strategy, either, NODES, ROUNDS, grid={"max_workers": NODES})  # type: ignore[arg-type]


def without_evaluate(calls: Calls) -> ClientApp:
    """Return the usual app without its evaluate function."""
    app = quadratic_app(calls)
    del app._registered_funcs["evaluate.default"]
    return app


def failing(
    reason: str, last: int = ROUNDS, before_train: Callable[[int, int], None] = lambda *_: None
) -> ClientApp:
    """Return the usual app with an evaluate function that raises an error up to round ``last``."""
    app = quadratic_app(before_train=before_train)
    usual = app._registered_funcs.pop("evaluate.default")

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        if int(str(msg.content["config"]["server-round"])) <= last:
            raise RuntimeError(reason)
        return usual(msg, ctxt)

    return app


def test_a_node_without_an_evaluate_function_only_trains() -> None:
    calls = Calls()
    result = play_two_apps(without_evaluate(calls), quadratic_app())
    assert calls.trained == [(0, round) for round in EVALUATED]
    assert list(result.evaluate_metrics_clientapp) == EVALUATED
    assert "loss" not in result.evaluate_metrics_clientapp[1]  # the train function returns it
    assert result.failures == {}


def test_one_node_cannot_end_the_evaluation_of_the_others() -> None:
    result = play_two_apps(failing("No evaluate function registered"), failing("not yet", last=2))
    assert list(result.evaluate_metrics_clientapp) == EVALUATED[2:]


def test_each_failure_is_logged_with_its_own_traceback(caplog: pytest.LogCaptureFixture) -> None:
    def before_train(node: int, round: int) -> None:
        if round == 3:
            raise ValueError("cannot train")

    play_two_apps(failing("cannot evaluate", before_train=before_train), quadratic_app())
    lines = [record.getMessage() for record in caplog.records]
    (trained,) = (line for line in lines if "node 0 (partition-id 0) failed: round 3" in line)
    (evaluated,) = (
        line for line in lines if "failed: evaluation: RuntimeError: cannot evaluate" in line
    )
    assert trained.endswith("ValueError: cannot train")
    assert "cannot train" not in evaluated
