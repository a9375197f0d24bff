"""The log names the nodes for which a run waits."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

import pytest

from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.support import logs
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.nodes.joining import assemble
from support.apps import play, quadratic_app

pytestmark = pytest.mark.usefixtures("running_clock")


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Log after 0.2 seconds of waiting instead of 30."""
    monkeypatch.setattr(logs, "WAIT_S", 0.2)
    caplog.set_level(logging.INFO, logger="flwr")


def slow(node: int, caplog: pytest.LogCaptureFixture, text: str) -> Callable[[int, int], None]:
    """Return a ``before_train`` that keeps ``node`` busy in round 2 until the log has ``text``."""

    def before_train(n: int, t: int) -> None:
        deadline = time.monotonic() + 250.0
        while (n, t) == (node, 2) and text not in caplog.text:
            assert time.monotonic() < deadline, f"the log never said {text!r}"
            time.sleep(0.05)

    return before_train


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "text"),
    [
        (3, "round 2: still waiting for node 1 after"),
        (1, "still waiting for the ClientApp of node 1 after"),
    ],
)
def test_a_client_that_hangs_is_named(
    workers: int, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = quadratic_app(before_train=slow(1, caplog, text))
    strategy = Gossip("alone", rounds_per_message=1, fraction_evaluate=0.0)
    # Not the last round, in which the node that computes the mean would wait too.
    result = play(strategy, app, 3, 3, grid={"max_workers": workers})
    assert not result.failures


@pytest.mark.slow
def test_waiting_for_nodes_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    class Empty(InProcessGrid):
        def get_node_ids(self) -> list[int]:
            return []

    with Empty(quadratic_app(), 2) as grid, pytest.raises(RosterError):
        assemble(grid, 2, 1.0)
    assert "0 of 2 nodes are ready: still waiting after" in caplog.text
