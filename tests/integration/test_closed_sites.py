"""One run of ``support/closed_sites.py --events``, and who is served after it."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from harness.local_processes import read
from support import firewalls
from support.closed_sites import BEHIND_PROXY, LATE, REMOVED, Deployment
from support.commands import CALL_S
from support.marked_app.marked_models import SIZE, step
from support.needs_nginx import require_nginx
from support.reference import dense
from support.sites import RELAY_PORT

REASON = firewalls.why_not()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * CALL_S),  # so that a command that hangs can say so first
    pytest.mark.skipif(REASON is not None, reason=f"no closed sites: {REASON}"),
    pytest.mark.xdist_group("supernodes"),
]

FORGED, WRONG_KEY = "the ticket is not of this relay", "the certificate is not that of node 3"
NO_HANDSHAKE = "not-started"  # to the reader, it looks like a peer that has no member list yet
ANSWERS = {  # of the relay, the open peer, and a closed peer
    "member": ("joined", "served", "served"),
    "stranger": (FORGED, NO_HANDSHAKE, "no tunnel"),
    "stranger with a stolen ticket": ("joined", NO_HANDSHAKE, NO_HANDSHAKE),
    "another name": ("joined", WRONG_KEY, WRONG_KEY),
    "another name in the ticket": (FORGED, WRONG_KEY, "no tunnel"),
    "another run": ("node 2 is not connected", WRONG_KEY, WRONG_KEY),
    "another run in the ticket": (FORGED, NO_HANDSHAKE, "no tunnel"),
    "removed": ("node 1 was removed", "node 1 was removed", "node 1 was removed"),
}


def test_closed_sites_train_exactly_through_changes_and_serve_only_members() -> None:
    require_nginx()
    log: list[str] = []

    def note(line: str) -> None:
        print(line)
        log.append(line)

    with ExitStack() as stack:
        sites = Deployment(stack, all_closed=False)
        assert sites.markers_in_plain_text() > 100
        outcome = sites.train("gossip", events=True, on_line=note)
        plan, last = outcome.plan, outcome.plan.num_rounds
        command = [sys.executable, str(Path(__file__).with_name("intruders.py"))]
        peers = [re.search(r"local=(\S+)", read(sites.joins[site].log))[1] for site in (0, 2)]
        command += [str(sites.folder), *peers, f"{sites.machine.address}:{RELAY_PORT}", str(last)]
        with sites.sites[REMOVED].machine.inside():
            said = subprocess.check_output(command, timeout=300)

    print(said.decode())  # pytest shows it when the test fails
    assert outcome.is_right, str(outcome)
    assert not any("cannot call the peer" in line for line in log)  # orders pass NATs and the proxy
    assert plan.live_in(1) == (0, 1, 2, 3)
    assert plan.live_in(last) == (0, 2, 3, LATE)
    expected = dense(plan, np.zeros(SIZE), step, last)[[0, 2, 3, LATE]].mean(axis=0)
    np.testing.assert_allclose(outcome.weights, expected, rtol=0, atol=1e-12)
    # Only the site behind the proxy cannot dial the open one.
    assert {reader for reader, holder in outcome.relayed if holder == 0} == {BEHIND_PROXY}
    assert outcome.direct > 0

    answers = json.loads(said)
    assert answers.keys() == ANSWERS.keys()
    for reader, expected_answers in ANSWERS.items():
        for part, answer in zip(expected_answers, answers[reader], strict=True):
            assert part in answer, reader
