"""Teleportation over real peers, with nodes that are cut off, return, or have had no turn yet."""

import socket
from contextlib import ExitStack, suppress

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord

from flwr_gossip import Teleportation
from flwr_gossip.clients.exchange import fallback
from flwr_gossip.server_free.errors import PeerUnreachable
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.strategies.control.machine.control import Control
from flwr_gossip.strategies.nodes.arrivals import Arrivals
from flwr_gossip.strategies.runtimes.deployment import Deployment
from support.apps import (
    Calls,
    Crash,
    by_flower,
    deployed,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_vector,
)
from support.patience import wait_until
from support.reference import for_devices


@pytest.mark.usefixtures("patient_probes", "running_clock")
def test_a_site_enters_again_only_once_its_client_runs(monkeypatch):
    hold, entering, crashed = Control.hold, [], []
    invite, rounds = Control.invite, set()

    def invite_later(leases, node_id, site):
        # Or a quick site could be back before it has missed a round.
        return 3 in rounds and invite(leases, node_id, site)

    def hold_and_look(leases, sites, *more, **options):
        if leases._held_sites:
            entering.extend(
                leases._leases[one].has_begun for one in sites.keys() - leases._held_sites
            )
        hold(leases, sites, *more, **options)

    def crash_once(node, round):
        rounds.add(round)
        if round == 2 and not crashed:
            crashed.append(node)
            raise Crash("no power")

    def is_back(round, result):
        return bool(result.plan.live) and len(result.plan.live[-1][1]) == 4

    monkeypatch.setattr(Control, "hold", hold_and_look)
    monkeypatch.setattr(Control, "invite", invite_later)
    strategy = Teleportation(2, evaluate_every=2)
    with peers(4) as hosts:
        app = quadratic_app(before_train=crash_once)
        result = play(strategy, app, 4, 2000, grid=over_grpc(hosts), should_stop=is_back)
    assert entering == [True]
    assert [len(nodes) for _, nodes in result.plan.live] == [4, 3, 4]


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "whole_segments")
def test_a_site_returns_although_the_leases_are_renewed_in_every_round(monkeypatch):
    hold, crashed, invited = Deployment._hold_leases, [], []

    def hold_later(deployment, *arguments):
        """Let the site's client start just too late for this round."""
        with deployment.leases.step() as control:
            late = control._invited.keys() - deployment._sites().keys()
        if late:
            invited.append(late)
            wait_until(
                lambda: all(v.has_begun for k, v in control._leases.copy().items() if k in late)
            )
        hold(deployment, *arguments)

    def crash_once(node, round):
        if round == 2 and not crashed:
            crashed.append(node)
            raise Crash("no power")

    def is_over(round, result):
        return len(invited) > 5 or len(result.plan.live) == 3

    monkeypatch.setattr(Deployment, "_hold_leases", hold_later)
    monkeypatch.setattr(Arrivals, "watch", lambda self: False)
    strategy = Teleportation(2, rounds_per_message=1, fraction_evaluate=0.0)
    with peers(4) as hosts:
        app = quadratic_app(before_train=crash_once)
        result = play(strategy, app, 4, 2000, grid=over_grpc(hosts), should_stop=is_over)
    assert [len(nodes) for _, nodes in result.plan.live] == [4, 3, 4]


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
def test_nodes_without_the_initial_model_train_and_evaluate():
    calls = Calls()
    with peers(6) as hosts:
        strategy = Teleportation.for_devices(2, peer_timeout=60.0, evaluate_every=2)
        result = deployed(strategy, hosts, calls, 6)
    assert not result.failures
    assert {node for node, round in calls.evaluated if round == 6} == set(range(6))
    z = for_devices(result.plan, to_vector(initial("float64")), local_update, 6, 0.8)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-10)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
@pytest.mark.parametrize("is_frozen", [False, True])
def test_later_nodes_get_the_initial_model_only_for_a_frozen_backbone(is_frozen):
    def move(message, context, call_next):
        backbone = message.content["arrays"].pop("backbone").numpy()
        reply = call_next(message, context)
        reply.content["arrays"]["backbone"] = Array(backbone if is_frozen else backbone + 1)
        return reply

    backbone = np.random.default_rng(0).normal(size=100_000)
    arrays = ArrayRecord({**initial("float64"), "backbone": Array(backbone)})
    strategy = Teleportation.for_devices(2, peer_timeout=60.0, fraction_evaluate=0.0)
    with peers(5) as hosts:
        result = play(
            strategy, quadratic_app(train_mods=[move]), 5, 8, arrays, grid=over_grpc(hosts)
        )
    assert len({node for round in range(1, 9) for node in result.plan.active(round)}) == 4
    assert not result.failures
    assert np.array_equal(result.arrays["backbone"].numpy(), backbone) == is_frozen
    assert result.traffic.bytes_through_server // backbone.nbytes == (5 if is_frozen else 3)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
def test_readers_time_real_uploads_and_a_resumed_run_keeps_speeds_and_momentum(tmp_path):
    options = {"peer_timeout": 60.0, "fraction_evaluate": 0.0}
    with peers(5) as hosts:
        first = deployed(
            Teleportation.for_devices(3, checkpoint=tmp_path, **options), hosts, None, 5
        )
        result = deployed(Teleportation.for_devices(3, resume=tmp_path, **options), hosts, None, 9)
    assert first.plan.speeds
    assert all(result.plan.speeds[node][0] == one[0] for node, one in first.plan.speeds.items())
    z = for_devices(result.plan, to_vector(initial("float64")), local_update, 9, 0.8)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-10)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_node_that_reaches_no_model_does_not_wait_for_the_initial_one(monkeypatch):
    """Without leases, the others would wait with it for two minutes."""
    waits, initial_arrays = [], fallback.initial_arrays

    def note_the_wait(link, timeouts):
        waits.append(timeouts.start_s)
        return initial_arrays(link, timeouts)

    monkeypatch.setattr(fallback, "initial_arrays", note_the_wait)
    strategy = Teleportation(2, peer_timeout=5.0, fraction_evaluate=0.0, unreachable="report")
    plan = strategy.plan(8, 3)
    closed = {*plan.active(1), *plan.active(2)}
    with ExitStack() as stack:
        hosts = []
        for node in range(8):
            bound = stack.enter_context(socket.socket())
            bound.bind(("127.0.0.1", 0))  # nobody listens
            address = f"127.0.0.1:{bound.getsockname()[1]}" if node in closed else None
            hosts.append(stack.enter_context(PeerHost(advertise=address)))
        with by_flower(), suppress(PeerUnreachable):
            deployed(strategy, hosts, None, 10)
    assert waits
    assert max(waits) < 1
