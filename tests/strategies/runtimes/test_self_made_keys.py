"""Whole runs over peers that make their own keys."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.peers.own_keys import KEY_FILE
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.strategies import Gossip
from flwr_gossip.tools.cli.flags import PeerOptions
from support.apps import Calls, deployed, initial, local_update, to_vector
from support.offices import Office
from support.reference import dense

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")
Start = Callable[[PeerHost], PeerHost]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:
        yield stack.enter_context


@pytest.mark.slow
def test_peers_without_options_give_the_reference(start: Start) -> None:
    hosts = [start(PeerOptions("127.0.0.1:0").host()) for _ in range(4)]
    assert len({host.info.certificate for host in hosts}) == 4
    result = deployed(Gossip("ring"), hosts, Calls(), 4)
    assert result.plan is not None
    assert not (result.missing_models or result.unreachable or result.failures)
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 4).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_node_with_a_new_key_joins_again(start: Start, tmp_path: Path) -> None:
    hosts = [start(PeerHost(own_key=str(tmp_path / str(node)))) for node in range(3)]

    strategy = Gossip("ring", rounds_per_message=1, peer_timeout=5.0, fraction_evaluate=0.0)
    calls = Calls()

    def renew(node: int, round: int) -> None:
        if (node, round) == (0, 2):
            (tmp_path / "1" / KEY_FILE).unlink()

    result = deployed(strategy, hosts, calls, 10, before_train=renew)
    assert list(result.failures) == [1] and "another key" in str(result.failures[1])
    assert max(one.round for one in result.missing_models) < 9
    assert hosts[1].info.certificate in hosts[0].mailbox.trainings.certificates()


def test_a_mix_with_other_kinds_is_refused_before_round_1(start: Start, tmp_path: Path) -> None:
    office, calls = Office(tmp_path), Calls()
    issued = PeerHost(tls=office.issue("127.0.0.1", ca=office.ca))
    hosts = [start(host) for host in (PeerHost(own_key=True), issued, PeerHost())]
    kinds = r"self-made keys on node 0 .*issued certificates .* on node 1 .*--insecure on node 2 "
    with pytest.raises(RosterError, match=kinds):
        deployed(Gossip("ring"), hosts, calls, 2)
    assert calls.trained == []


def test_the_serverapp_checks_each_certificate(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts, info = [start(PeerHost(own_key=True)) for _ in range(2)], PeerHost.info.fget
    monkeypatch.setattr(PeerHost, "info", property(lambda h: replace(info(h), certificate="x")))
    with pytest.raises(RosterError, match=r"certificate of Flower node .* is not valid"):
        deployed(Gossip("ring"), hosts, Calls(), 2)
