"""What Ray gets of an app: its folder on one machine, and a copy on a cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import Mock

import pytest
import ray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import local_ray
from flwr_gossip.server_free.simulation.sharded import start_ray
from flwr_gossip.server_free.support.process_tree import process_tree
from support import local_servers
from support.patience import wait_until

pytestmark = pytest.mark.slow  # needs Ray


@pytest.fixture
def environments(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The runtime environments with which Ray is started; nothing is really started."""
    found: list[dict[str, Any]] = []
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda runtime_env, **_: found.append(runtime_env))
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    monkeypatch.setattr(ray, "nodes", lambda: [{}])
    monkeypatch.setattr(local_ray, "_launch", lambda options: (Mock(), "127.0.0.1:6379"))
    return found


def test_on_one_machine_the_shards_work_in_the_apps_own_folder(
    environments: list[dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path.parent)
    start_ray(Path(tmp_path.name))
    (environment,) = environments
    assert "working_dir" not in environment
    assert environment["env_vars"]["PYTHONPATH"].split(os.pathsep)[0] == str(tmp_path)
    environment["worker_process_setup_hook"]()
    assert Path.cwd() == tmp_path


@pytest.mark.usefixtures("environments")
def test_an_apps_file_does_not_hide_a_module_from_the_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths: list[str] = []

    def init(runtime_env: dict[str, Any], **_: Any) -> None:
        # Ray puts the current folder ahead of PYTHONPATH.
        paths.extend([os.getcwd(), runtime_env["env_vars"]["PYTHONPATH"]])

    monkeypatch.setattr(ray, "init", init)
    monkeypatch.chdir(tmp_path)
    for name in ("logging", "numpy", "own_task"):
        (tmp_path / f"{name}.py").touch()
    start_ray(tmp_path)
    program = "import logging, numpy, own_task; logging.getLogger(); numpy.zeros(1)"
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    assert subprocess.run([sys.executable, "-P", "-c", program], env=variables).returncode == 0
    assert Path.cwd() == tmp_path


@pytest.mark.parametrize("is_named", [True, False])
def test_a_cluster_gets_a_copy_without_the_runs(
    is_named: bool,
    environments: list[dict[str, Any]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ray, "nodes", lambda: [{}, {}])
    start_ray(tmp_path, **({"address": "127.0.0.1:6379"} if is_named else {}))
    assert environments[-1]["working_dir"] == str(tmp_path)
    assert environments[-1]["excludes"] == ["/runs/"]


@pytest.mark.usefixtures("environments")
def test_an_app_that_is_too_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: object) -> None:
        raise ray.exceptions.RuntimeEnvSetupError("Package size exceeds the maximum.")

    monkeypatch.setattr(ray, "init", refuse)
    with pytest.raises(PlanError, match=r"exceeds the maximum.* list large files in \.gitignore"):
        start_ray(tmp_path, address="127.0.0.1:6379")


# Notes each HTTP request of Ray's processes instead of sending it.
MOCK = """
import os, sys

def note(text):
    with open(os.environ["NOTES"], "a") as file:
        print(text, file=file)

def refuse(session, method, url, **_):
    note(url)
    raise requests.ConnectionError

if "/ray/" in sys.argv[0] or sys.argv[0] == "-c":
    import requests
    requests.Session.request = refuse
if sys.argv[0].endswith("dashboard.py"):
    note("mocked")
"""
START = """
import os, pathlib, time, ray
from flwr_gossip.server_free.simulation.sharded import start_ray

path = os.environ["PYTHONPATH"]
{start}(address="local", num_cpus=1, object_store_memory=100_000_000, include_dashboard=False)
assert os.environ["PYTHONPATH"] == path
assert ray.get(ray.remote(lambda: os.path.expanduser("~")).remote()) == os.environ["HOME"]
log = pathlib.Path(os.environ["RAY_TMPDIR"], "ray/session_latest/logs/dashboard.log")
while "Usage reporting is" not in log.read_text():  # follows the search for a cloud
    time.sleep(0.2)
"""


@pytest.mark.parametrize("start", ["start_ray", "ray.init"])
def test_ray_asks_no_cloud_and_leaves_the_home_folder_alone(start, tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    (tmp_path / "sitecustomize.py").write_text(MOCK)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("NOTES", str(tmp_path / "notes"))
    with TemporaryDirectory() as short:  # for the paths of sockets
        # In the demo and the benchmarks, Flower calls ray.init.
        variables = (
            local_servers.environment(Path(short)) if start == "ray.init" else dict(os.environ)
        )
        command = [sys.executable, "-c", START.format(start=start)]
        subprocess.run(command, env=variables | {"RAY_TMPDIR": short}, check=True, timeout=280)
    assert (tmp_path / "notes").read_text().split() == ["mocked"]
    assert not list((tmp_path / "home").iterdir())


AFTER_GRPC = """
import os, signal, sys, time, grpc, ray
from flwr_gossip.server_free.simulation.sharded import start_ray
from flwr_gossip.server_free.support.process_tree import process_tree

channel, forks = grpc.insecure_channel("127.0.0.1:1"), []
channel.subscribe(lambda state: None)
os.register_at_fork(before=lambda: forks.append(1))
small = {"num_cpus": 1, "object_store_memory": 100_000_000, "include_dashboard": False}
start_ray(address="local", log_to_driver=False, namespace="own", **small)
assert ray.get_runtime_context().namespace == "own"
assert ray.get(ray.remote(lambda: 7).remote()) == 7
assert not forks  # the child of each would run gRPC's fork handlers
print(*(process.pid for process in process_tree(os.getpid())[1:]), flush=True)
if sys.argv[1] == "kill":
    os.kill(os.getpid(), signal.SIGKILL)
if sys.argv[1] == "shutdown":
    ray.shutdown()
    while process_tree(os.getpid())[1:]:
        time.sleep(0.1)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="lists processes")
@pytest.mark.parametrize("ending", ["exit", "shutdown", "kill"])
def test_a_process_that_has_used_grpc_starts_ray_without_a_fork_and_ends_it(ending):
    with TemporaryDirectory() as short:
        command = [sys.executable, "-c", AFTER_GRPC, ending]
        variables = os.environ | {"RAY_TMPDIR": short}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=200)
        assert "SIGTERM" not in done.stderr
        assert done.returncode == (-9 if ending == "kill" else 0), done.stderr
        pids = [int(pid) for pid in done.stdout.split()]
        assert len(pids) > 2

        def has_ended(pid):
            return all(process.state == "Z" for process in process_tree(pid)[:1])

        wait_until(lambda: all(map(has_ended, pids)))
