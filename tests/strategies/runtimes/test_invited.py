"""Runs of a ServerApp that ``flwr-gossip coordinator`` has started, with threads as SuperNodes."""

import logging
import time
from contextlib import ExitStack

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation, serverless
from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.sites.invited import RECORD_VARIABLE, CoordinatorRecord, InvitedSite
from flwr_gossip.strategies.nodes import joining
from flwr_gossip.strategies.nodes.joining import assemble
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from flwr_gossip.tools.deploy.coordinator import Coordinator
from flwr_gossip.tools.deploy.sites import RECORD
from support.apps import Calls, initial, local_update, play, quadratic_app, to_vector
from support.reference import dense
from support.tapped_relay import running

NAMES = ["paris", "berlin", "oslo", "lima"]


@pytest.fixture
def record(tmp_path, monkeypatch):
    """Write the coordinator's record, anew with each call."""
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / RECORD))

    def write(revoked=(), relay="10.0.0.1:9443", names=NAMES):
        sites = {name: InvitedSite(n, 4, n, name in revoked) for n, name in enumerate(names)}
        CoordinatorRecord("10.0.0.1:8000", relay, sites).write(tmp_path / RECORD)

    return write


def named(node):
    return {"peer-name": NAMES[node], "partition-id": node, "num-partitions": 4}


@pytest.mark.slow
def test_sites_are_numbered_as_in_a_simulation_only_if_they_were_invited(record, monkeypatch):
    def final(**grid):
        return to_vector(play(Teleportation(2), quadratic_app(), 4, 5, grid=grid).arrays)

    record()
    invited = final(node_config=named)
    monkeypatch.delenv(RECORD_VARIABLE)
    np.testing.assert_array_equal(invited, final())
    assert not np.allclose(invited, final(node_config=named))


def test_a_run_waits_for_invited_sites_by_name_but_not_for_revoked_ones(record):
    with InProcessGrid(quadratic_app(), 3, node_config=named) as grid:
        record()
        with pytest.raises(RosterError, match="4 are needed"):
            assemble(grid, None, 60.0)
        record(revoked={"lima"})
        assert [one.join_reply.name for one in assemble(grid, None, 60.0)] == NAMES[:3]
        # The others have never counted a site that was added later.
        record(revoked={"rome"}, names=[*NAMES, "rome"])
        with pytest.raises(RosterError, match="4 are needed"):
            assemble(grid, None, 60.0)


@pytest.mark.parametrize(
    ("between", "options", "wait_s"),
    [
        ("nothing", {}, joining.OFFLINE_S),
        ("nothing", {"join_timeout": 300.0}, 300.0),
        ("it was online", {}, 300.0),
        ("it took part", {}, 300.0),
        ("another one leaves", {}, 300.0),
    ],
)
@pytest.mark.parametrize("kind", [Gossip, serverless])
def test_a_site_that_has_stayed_offline_is_awaited_briefly(
    record, kind, between, options, wait_s, monkeypatch, tmp_path
):
    waits, offline = [], {1004}

    class Impatient(PendingMessages):
        def poll_until(self, deadline):
            began, limit = time.monotonic(), lambda: deadline() if self.messages else 0.0
            yield from super().poll_until(limit)
            waits.append(deadline() - began)

    class Sites(InProcessGrid):
        def get_node_ids(self):
            return [one for one in super().get_node_ids() if one not in offline]

    def run():
        own = {"strategy": FedAvg(fraction_evaluate=0.0)}
        kind(**own, **options).start(grid, initial("float64"), 1)

    names = [*NAMES, "rome"]
    sites = {name: InvitedSite(n, 5, 1000 + n) for n, name in enumerate(names)}
    CoordinatorRecord("10.0.0.1:8000", "10.0.0.1:9443", sites).write(tmp_path / RECORD)
    monkeypatch.setattr(joining, "PendingMessages", Impatient)
    with Sites(quadratic_app(), 5, node_config=lambda n: {"peer-name": names[n]}) as grid:
        run()
        if between == "it was online":
            line = "[Fleet.ActivateNode] Activated node_id=1004"
            Coordinator(*[None] * 4, echo=list)._on_line(logging.NullHandler(), tmp_path, line)
        elif between == "it took part":
            offline.clear()
            run()
            offline.add(1004)
        elif between == "another one leaves":
            offline.add(1003)
        run()
    assert (waits[0], waits[-1]) == pytest.approx((300.0, wait_s), abs=10.0)


@pytest.mark.slow
def test_a_site_that_is_revoked_during_a_run_leaves_it(record):
    def revoke(message, context, call_next):
        if message.content["config"]["server-round"] == 2:
            record(revoked={"berlin"})
        return call_next(message, context)

    record()
    strategy = Gossip("ring", rounds_per_message=2, fraction_evaluate=0.0)
    result = play(strategy, quadratic_app(train_mods=[revoke]), 4, 6, grid={"node_config": named})
    assert result.plan.live_in(2) == (0, 1, 2, 3)
    assert result.plan.live_in(3) == result.plan.live_in(6) == (0, 2, 3)
    assert not result.failures


@pytest.mark.slow
def test_a_resume_does_without_a_site_that_was_revoked_meanwhile(record, tmp_path, caplog):
    record()
    app, grid = quadratic_app(), {"node_config": named}
    play(Gossip("ring", checkpoint=tmp_path / "checkpoint"), app, 4, 2, grid=grid)
    record(revoked={"berlin", "oslo", "lima"})
    resumed = Gossip("ring", resume=tmp_path / "checkpoint")
    assert play(resumed, app, 1, 4, grid=grid).plan.live_in(3) == (0,)
    assert "lima is removed" in caplog.text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("10.0.0.1:9443",)),
        ({"relay": ""}, ("10.0.0.1:9443",)),
        ({"relay": "10.0.0.9:1"}, ("10.0.0.9:1",)),
        ({"unreachable": "forward"}, ("10.0.0.1:9443",)),
    ],
)
def test_the_coordinators_relay_is_the_default(record, options, expected):
    record()
    assert Gossip(**options).settings._relays == expected


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "idle_clock")
@pytest.mark.parametrize("num_open", [2, 4])
def test_only_the_models_of_closed_sites_pass_that_relay(record, num_open, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.routes.DIRECT_S", 60.0)
    with running(tmp_path / "relay") as relay, ExitStack() as stack:
        monkeypatch.setenv(TOKEN_VARIABLE, relay.relay.token.text)
        record(relay=relay.address)
        addresses = ["127.0.0.1:0" if node < num_open else None for node in range(4)]
        hosts = [stack.enter_context(PeerHost(own_key=True, advertise=one)) for one in addresses]
        grid = {
            "max_workers": 4,
            "node_config": lambda node: named(node) | {"gossip-peer": hosts[node].local_address},
        }
        result = play(Gossip("ring"), quadratic_app(Calls()), 4, 4, initial("float64"), grid=grid)
    assert {holder for _, holder in result.relayed} == set(range(num_open, 4))
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 4).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
