"""The rules of a deployment's self-healing; ``tests/stress/self_healing.py`` tries a real one."""

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import MagicMock

import pytest
from flwr.supernode import start_client_internal

from flwr_gossip.server_free.flower_internals.supernode import awaits_reply
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.support import process_tree
from flwr_gossip.tools.deploy import probes, watchdog
from flwr_gossip.tools.deploy.installed_apps import remove_earlier, remove_if_partial
from flwr_gossip.tools.deploy.programs import Program, next_pause
from flwr_gossip.tools.deploy.watchdog import ProcessStatus, aged, symptoms_of
from harness.local_processes import wait_until

NODE, SUPEREXEC, APP = 1, 2, 3


def verdict(states="SSS", answers=int, polls=int, app_wakeups=bool, is_busy=False):
    """Return the process that is ended and the second; the counters are functions of the time."""
    ages = {}
    for now in range(3, 1500, 3):
        processes = [
            ProcessStatus(NODE, 0, "python", states[0], 1),
            ProcessStatus(SUPEREXEC, NODE, "flower-superexe", states[1], polls(now)),
            ProcessStatus(APP, SUPEREXEC, "flwr-clientapp", states[2], app_wakeups(now)),
        ]
        ages = aged(ages, symptoms_of(NODE, processes, answers(now)), 3.0, is_busy)
        for symptom, age_s in ages.items():
            if age_s >= symptom.limit_s:
                return symptom.pid, now
    return None


def test_what_is_only_slow_is_left_alone():
    assert verdict("SSR") is verdict("SSD") is verdict("SSS") is None  # a long training
    assert verdict("SSZ") is None  # an app that has finished
    assert verdict("SST", app_wakeups=int) is None  # throttled with SIGSTOP, as by cpulimit
    assert verdict(answers=lambda now: now // 110) is None
    assert verdict(answers=lambda now: now // 1000, is_busy=True) is None
    assert verdict(polls=lambda now: 0) is None  # a kernel that does not count
    assert verdict("SDS", polls=lambda now: 1 + now // 1000) is None  # a stalled disk


def test_what_does_not_work_is_ended():
    assert verdict("TSS") == (NODE, 60)
    assert verdict("SST") == (APP, 60)
    assert verdict("SZS") == (NODE, 6)
    assert verdict(polls=lambda now: 7) == (NODE, 120)
    assert verdict(answers=lambda now: 7) == (NODE, 120)
    assert verdict(answers=lambda now: 7, is_busy=True) == (NODE, pytest.approx(1200, abs=3))


@pytest.mark.parametrize(
    ("states", "has_none"), [("SS", 1), ("SSZ", 1), ("SSS", 0), ("SR", 0), ("", 0)]
)
def test_a_supernode_without_an_app_is_recognized(states, has_none):
    names = ["python", "flower-superexe", "flwr-clientapp"]
    tree = [ProcessStatus(i + 1, i, names[i], state, 1) for i, state in enumerate(states)]
    assert watchdog.has_no_app(tree) == has_none


def test_flowers_wait_for_the_rest_of_a_reply_is_seen():
    state, store = MagicMock(), MagicMock()
    state.get_messages.return_value = state.get_messages_legacy.return_value = [MagicMock()]
    store.get.return_value = b""
    send = MagicMock(return_value=({store.get_object_tree().object_id}, "session"))
    assert not awaits_reply()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(start_client_internal._push_messages, state, store, send, MagicMock())
        is_seen = wait_until(lambda: store.get.called and awaits_reply(), 120)
        store.get.return_value = b"the rest"
    assert is_seen and not awaits_reply()


def test_the_pause_grows_until_a_program_keeps_running():
    pauses = [0]
    for ran_s in [1, 1, 130, 1, 1, 1, 1, 1, 600, 1]:
        pauses.append(next_pause(pauses[-1], ran_s))
    assert pauses[1:] == [3, 6, 12, 24, 48, 96, 120, 120, 3, 6]


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")
def test_a_frozen_child_is_killed_and_takes_its_program_along(tmp_path, monkeypatch):
    monkeypatch.setattr(watchdog, "CHECK_S", 0.01)
    monkeypatch.setattr(watchdog, "FROZEN_S", 0.02)
    lines, said = [], []
    script = (
        "import subprocess, time; print(subprocess.Popen(['sleep', '600']).pid); time.sleep(600)"
    )
    command = [sys.executable, "-uc", script]
    with closing(Program(command, tmp_path, {}, lines.append)) as program:
        assert wait_until(lambda: lines, 120)
        os.kill(int(lines[0]), signal.SIGSTOP)
        watchdog.Watchdog("test", program, str, said.append)
        assert wait_until(lambda: program.has_ended, 120)
    assert "(sleep) is frozen" in said[0] and "(sleep) has died" in said[-1]


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")
def test_a_check_finds_new_children_without_reading_all_processes_again(monkeypatch):
    watchdog.process_tree(os.getpid())
    status = MagicMock(wraps=process_tree._status)
    monkeypatch.setattr(process_tree, "_status", status)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in [process.pid for process in watchdog.process_tree(os.getpid())]
    assert child.pid not in [process.pid for process in watchdog.process_tree(os.getpid())]
    assert (os.getppid(),) not in [call.args for call in status.call_args_list]


def test_an_open_port_is_no_answer(monkeypatch):
    connect = probes.connect
    monkeypatch.setattr(probes, "connect", lambda address: connect(address, 0.01))
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(TimeoutError):
        probes.ask_server(HostPort(*server.getsockname()))


def test_a_peer_answers_while_it_serves():
    with PeerHost("127.0.0.1:0") as host:
        address = host.local_address
        probes.ask_peer(address)
    with pytest.raises(ConnectionError):
        probes.ask_peer(address)


@pytest.mark.parametrize(
    ("content", "stays"), [(None, False), (b"", False), (b"x = 1", True), (b"y", True)]
)
@pytest.mark.parametrize("has_written", [False, True])
def test_only_a_half_installed_app_is_removed(tmp_path, monkeypatch, content, stays, has_written):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    own, other = (tmp_path / f"apps/me.app.1.0.0.{digit * 8}" for digit in "ab")
    for folder in (own, other):
        folder.mkdir(parents=True)
    if has_written:
        (own / "results").touch()
    if content is not None:
        (own / "app.py").write_bytes(content)
    remove_if_partial("a" * 64, {"app.py": b"x = 1"}, print)
    assert own.exists() == stays and other.exists()
    assert len([*tmp_path.glob("apps/*/results")]) == has_written
    assert len([*tmp_path.glob("apps/*")]) == 1 + (stays or has_written)


@pytest.mark.parametrize(
    ("written", "stays"), [("app.cpython-311.pyc", False), ("results", True), ("app.py", True)]
)
def test_the_next_run_removes_an_app_that_has_written_nothing(
    tmp_path, monkeypatch, written, stays
):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    remove_earlier("a" * 64, {"app.py": b"x = 1"})
    earlier, unknown = (tmp_path / f"apps/me.app.1.0.0.{digit * 8}" for digit in "ab")
    for folder in (earlier, unknown):
        folder.mkdir(parents=True)
        (folder / "app.py").write_text("x = 1")
    (earlier / written).write_text("x = 2")
    remove_earlier("c" * 64, {"app.py": b"x = 3"})
    assert earlier.exists() == stays and unknown.exists()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["1 / 0", "Thread(target=lambda: 1 / 0).start(); Event().wait()"])
def test_a_supernode_exits_with_its_main_loop_or_its_heartbeat(tmp_path, fault):
    script = tmp_path / "flower-supernode"
    script.write_text(f"from threading import *\nThread(target=Event().wait).start()\n{fault}")
    command = [sys.executable, "-m", "flwr_gossip.tools.deploy.supernode_main", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode and "ZeroDivisionError" in done.stderr
    assert "has removed or changed" not in done.stderr  # this Flower's bundles can be checked


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="descendants are found in /proc")
@pytest.mark.parametrize("has_crashed", [False, True])
def test_the_last_words_of_descendants_are_shown_only_after_a_crash(tmp_path, has_crashed):
    script = "(trap 'echo orphaned; exit' TERM; echo ready; while :; do sleep 1; done) & wait"
    lines = []
    with closing(Program(["/bin/sh", "-c", script], tmp_path, {}, lines.append)) as program:
        assert wait_until(lambda: "ready" in lines, 200)
        if has_crashed:
            os.kill(program.pid, signal.SIGKILL)
            assert wait_until(lambda: program.has_ended, 200)
    assert ("orphaned" in lines) == has_crashed
