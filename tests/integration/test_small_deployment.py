"""A SuperLink and two plain SuperNodes, whose clients start their peers themselves."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest

from flwr_gossip.server_free.peers.client.auto import LOG, is_running
from flwr_gossip.server_free.peers.site_folders import SITE
from flwr_gossip.server_free.runs.saved_models import list_models
from harness.local_processes import wait_until
from integration.cases import Case, check_folder, check_whole, play
from support.local_flower import superlink, supernode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("sites")]

NODES = 2


def test_stock_supernodes_start_their_peers_and_get_the_reference(monkeypatch) -> None:
    monkeypatch.setenv("START_CLIENTS_ANEW", "1")  # as for users: see startup/fork_server.py
    case = Case("auto", "gossip", {"topology": "chain", "evaluate_every": 6}, rounds=6)
    with superlink() as link:
        with ExitStack() as stack:
            for node in range(NODES):
                config = {"partition-id": node, "num-partitions": NODES, "gossip-peer": "auto"}
                stack.enter_context(supernode(link, config, name=f"node-{node}"))
            played = play(link, [case], timeout_s=600.0)
            outcome = played.outcomes[case.name]
            check_folder(case, outcome, "deployment")
            folders = list(link.home.glob("node-*/gossip/peers/*"))
            assert [is_running(folder) for folder in folders] == NODES * [True]
        # A process that was killed keeps its lock until the system has cleaned it up.
        assert wait_until(lambda: not any(map(is_running, folders)), 120.0)
        assert not any((folder / f"{LOG}.1").exists() for folder in folders)  # started only once
        # Each client has found its SuperNode's process, by which it knows its site again.
        assert all(json.loads((folder / SITE).read_text())["name"] for folder in folders)
        saved = [list_models(folder.parents[1] / "models").values() for folder in folders]
        assert [len(own) for own in saved] == NODES * [1]
        assert len({info.digest for own in saved for info in own}) == 1
    check_whole(case, outcome, NODES)
    assert outcome.evaluated.keys() == {(node, case.rounds) for node in range(NODES)}
    assert "cannot call the peer" not in played.run.text
