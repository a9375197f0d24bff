"""A SuperLink and two sites that run ``flwr-gossip supernode`` with its default folders."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from flwr_gossip.server_free.runs.saved_models import list_models
from integration.cases import Case, check_folder, check_whole, play
from support.local_flower import superlink, supernode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("sites")]

NODES = 2


def test_two_sites_get_the_reference(monkeypatch) -> None:
    monkeypatch.setenv("START_CLIENTS_ANEW", "1")  # as for users: see startup/fork_server.py
    case = Case("small", "gossip", {"topology": "chain", "evaluate_every": 6}, rounds=6)
    with superlink() as link:
        with ExitStack() as stack:
            for node in range(NODES):
                config = {"partition-id": node, "num-partitions": NODES}
                stack.enter_context(supernode(link, config, name=f"node-{node}", peer=True))
            played = play(link, [case], timeout_s=600.0)
            outcome = played.outcomes[case.name]
            check_folder(case, outcome, "deployment")
        homes = list(link.home.glob("node-*/gossip"))
        assert [len(list(home.glob("stores/*/*/training.json"))) for home in homes] == NODES * [1]
        saved = [list_models(home / "models").values() for home in homes]
        assert [len(own) for own in saved] == NODES * [1]
        assert len({info.digest for own in saved for info in own}) == 1
    check_whole(case, outcome, NODES)
    assert outcome.evaluated.keys() == {(node, case.rounds) for node in range(NODES)}
    assert "cannot call the peer" not in played.run.text
