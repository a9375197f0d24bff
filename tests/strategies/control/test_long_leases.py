"""Leases last longer if the app is slow to start, unless that would cost a state or a turn."""

import subprocess
import sys

import numpy as np
import pytest

import simulated_nodes
from flwr_gossip import Gossip
from flwr_gossip.addons.resume.client.state_store import StateStore
from flwr_gossip.server_free.errors import MailboxFull
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.strategies.control.machine import lease_config
from flwr_gossip.strategies.control.machine.control import Control
from flwr_gossip.strategies.loop import training_run
from support.apps import initial, local_update, over_grpc, play, quadratic_app, to_vector
from support.reference import dense


@pytest.mark.parametrize(
    ("start_s", "alone_s", "lease_s"),
    [
        (4, 9999, 600),
        (40, 9999, 1200),
        (120, 9999, 3600),
        (200, 9999, 3600),
        (120, 900, 900),
        (120, 300, 600),
    ],
)
def test_a_lease_follows_its_start_until_another_run_comes(start_s, alone_s, lease_s, monkeypatch):
    monkeypatch.setattr(simulated_nodes, "START_S", start_s)
    deployment = simulated_nodes.Deployment(2).run(1)
    began = ended = deployment.orders[0].began
    while deployment.sites[0].leases == 1:
        ended = deployment.now
        deployment.control.extend(ended - began < alone_s)
        deployment.run(1)
    assert ended - began == pytest.approx(lease_s, abs=70)  # simulated seconds


def test_rounds_per_message_still_ends_a_lease(monkeypatch):
    monkeypatch.setattr(simulated_nodes, "START_S", 120)
    deployment = simulated_nodes.Deployment(2, rounds_per_lease=2)
    for _ in range(6):
        deployment.run(1).control.extend()
    assert deployment.sites[0].leases == 3


@pytest.mark.parametrize("rounds_per_lease", [None, 1])
def test_the_leases_of_scripts_last_for_the_whole_run(rounds_per_lease, monkeypatch):
    monkeypatch.setattr(lease_config, "LEASE_S", 20.0)
    deployment = simulated_nodes.Deployment(
        2, rounds_per_lease=rounds_per_lease, keeps_clients=True
    )
    while deployment.now < 100:
        deployment.run(1).control.extend(is_allowed=False)  # as if another run were waiting
    assert [site.leases for site in deployment.sites] == [1, 1]
    assert "script" not in str(deployment.log)


def test_only_a_crashed_script_starts_again_and_the_log_names_it():
    deployment = simulated_nodes.Deployment(3, rounds_per_lease=1, keeps_clients=True).run(2)
    deployment.crash(1)
    deployment.run(4)
    assert [site.leases for site in deployment.sites] == [1, 2, 1]
    (line,) = [str(entry) for entry in deployment.log if "script" in str(entry)]
    assert "1's script has ended before the run" in line


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "running_clock")
@pytest.mark.parametrize(
    ("case", "count"),
    [("alone", 3), ("no checkpoint", 0), ("no store", 0), ("second run", 0), ("unsaved", 1)],
)
def test_only_a_lone_run_with_saved_states_extends_its_leases(case, count, monkeypatch, tmp_path):
    def refuse(*arguments):
        raise MailboxFull("no room")

    extensions = []
    monkeypatch.setattr(Control, "extend", lambda _, is_allowed: extensions.append(is_allowed))
    monkeypatch.setattr(training_run, "is_only_run", lambda: case != "second run")
    if case == "unsaved":
        monkeypatch.setattr(StateStore, "write", refuse)
    strategy = Gossip(
        "one-peer-exponential",
        evaluate_every=1,
        checkpoint=case != "no checkpoint" and tmp_path / "c",
    )
    x0 = initial("float64")
    store = None if case == "no store" else Store(tmp_path / "b")
    with PeerHost(store=Store(tmp_path / "a")) as one, PeerHost(store=store) as other:
        grid = over_grpc([one, other])
        result = play(strategy, quadratic_app(), 2, 3, x0, grid=grid, evaluate_fn=lambda *_: None)
    assert sum(extensions) == count
    z = dense(result.plan, to_vector(x0), local_update, 3)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)


SUPEREXEC = """
import os, subprocess
from flwr_gossip.server_free.flower_internals.other_runs import is_only_run

def ask():
    if not (pid := os.fork()):
        print(is_only_run(), flush=True)
        os._exit(0)
    os.waitpid(pid, 0)

ask()
other = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
other.stdin.write(b".")
other.stdout.read(1)
ask()
other.kill()
os.waitid(os.P_PID, other.pid, os.WEXITED | os.WNOWAIT)  # Flower leaves a zombie too
ask()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("flag", "answers"), [("--parent-pid", "True False True"), ("--insecure", "False False False")]
)
def test_any_other_process_of_the_superexec_is_another_run(flag, answers):
    command = [sys.executable, "-c", SUPEREXEC, "flower-superexec", flag]
    assert subprocess.check_output(command, text=True).split() == answers.split()
