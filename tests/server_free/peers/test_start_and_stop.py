"""A peer, its process or its event loop that cannot start, does not end or is forked."""

import asyncio
import os
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import event_loop
from flwr_gossip.server_free.peers.client import grpc_client as link
from flwr_gossip.server_free.peers.client.connect import describe
from flwr_gossip.server_free.peers.event_loop import ForkSafeLoop, LoopThread
from flwr_gossip.server_free.peers.server import host, peer_process
from support.skipped_time import skipping_time

needs_posix = pytest.mark.skipif(os.name != "posix", reason="peers need POSIX")


def test_without_file_permissions_no_peer_is_made_or_asked(monkeypatch):
    monkeypatch.delattr(os, "geteuid", raising=False)
    monkeypatch.setattr(link, "ask_once", Mock())
    for call in (host.PeerHost, describe):
        with pytest.raises(PeerError, match="Windows lacks"):
            call("127.0.0.1:0")


@needs_posix
@pytest.mark.parametrize("field", ["listen", "advertise"])
def test_a_wildcard_is_not_advertised(field):
    with pytest.raises(ValueError, match=f"{field} is .* other machines cannot connect"):
        host.PeerHost(**{field: "0.0.0.0:1"})


def test_an_address_that_grpc_refuses_is_named():
    server = Mock(add_insecure_port=Mock(side_effect=RuntimeError("taken")))
    with pytest.raises(PeerError, match=r"listen is 'localhost:1'.*taken"):
        host._bind(server, "localhost:1", "listen", None)


@needs_posix
def test_a_peer_whose_thread_has_died_does_not_claim_to_serve():
    peer = host.PeerHost()
    for is_alive in (True, False):
        peer._loop = SimpleNamespace(is_alive=is_alive)
        assert peer.is_serving == is_alive


def test_a_process_that_neither_starts_nor_ends_is_killed(monkeypatch):
    process = Mock(communicate=Mock(side_effect=[subprocess.TimeoutExpired("peer", 1), None]))
    select = Mock(return_value=([], [], []))
    monkeypatch.setattr(subprocess, "Popen", Mock(return_value=process))
    monkeypatch.setattr(peer_process, "select", SimpleNamespace(select=select))
    peer = peer_process.PeerProcess()
    with pytest.raises(PeerError, match="did not start within"):
        peer.start()
    process.kill.assert_called_once()
    assert select.call_args.args[3] == peer_process.START_S
    process.communicate.assert_any_call(timeout=peer_process.STOP_S)
    peer.stop()


def test_initial_arrays_need_a_registered_training():
    with pytest.raises(PeerError, match="'t' is not registered"):
        peer_process.PeerProcess().put_initial("t", {})


def test_a_forked_child_gets_a_loop_of_its_own(monkeypatch):
    monkeypatch.setattr(LoopThread, "_shared", None)
    of_parent = LoopThread.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(event_loop, "os", SimpleNamespace(getpid=lambda: -1))
        of_child = LoopThread.acquire()
        of_child.release()
    of_parent.release()
    assert of_child is not of_parent


@pytest.mark.parametrize("at_fork", [ForkSafeLoop.abandon, ForkSafeLoop.suspend])
def test_closing_in_or_during_a_fork_tells_the_peer_nothing(at_fork, monkeypatch):
    monkeypatch.setattr(event_loop, "LoopThread", Mock())
    at_fork(loop := ForkSafeLoop(Mock(), Mock(), 1))
    loop.close(disconnect := Mock())
    assert loop.is_closed and not disconnect.called


def test_a_system_without_forks_needs_no_precaution(monkeypatch):
    monkeypatch.setattr(event_loop, "os", SimpleNamespace())
    monkeypatch.setattr(event_loop, "_anchor", None)
    monkeypatch.setattr(event_loop, "grpc", grpc := Mock())
    event_loop.suspend_during_forks(Mock())
    assert not grpc.mock_calls


def test_only_an_idle_client_disconnects_for_a_fork_and_then_reconnects(monkeypatch):
    monkeypatch.setattr(event_loop, "LoopThread", Mock())
    loop = ForkSafeLoop(disconnect := Mock(), reconnect := Mock(), 7)
    with loop.in_use() as thread:
        loop.suspend()
        loop.resume()
    assert not disconnect.called
    thread.run.side_effect = TimeoutError
    loop.suspend()
    loop.resume()
    thread.run.assert_called_once_with(disconnect(), 7)
    thread.loop.call_soon_threadsafe.assert_called_once_with(reconnect)


@skipping_time
async def test_work_in_the_background_gets_a_limited_time_to_finish():
    tasks = event_loop.Tasks()
    quick, slow = (tasks.start(asyncio.sleep(seconds)) for seconds in (1, 3))
    await tasks.finish(2)
    assert quick.done() and slow.cancelling()
