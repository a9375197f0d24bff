"""``flwr-gossip coordinator``, ``join``, ``sites``, ``remove`` and ``run --local``, on loopback."""

import re
import shlex
import signal
import ssl
import tomllib
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPSConnection

import pytest

from harness.local_processes import free_port, private_folder, read
from support.commands import CALL_S, ONLINE, READY, Operator, wait_for
from support.local_servers import FLOWER
from support.needs_nginx import require_nginx
from support.script_projects import write

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * CALL_S),
    pytest.mark.xdist_group("sites"),
]


def digest(code, log):
    assert code == 0
    (found,) = re.findall(r"has the digest (\w+)", log)
    return found


def test_the_app_of_new_runs_on_local_sites_as_in_a_simulation():
    with private_folder() as folder:
        (folder / "tmp").mkdir()
        user = Operator(folder, variables={"TMPDIR": str(folder / "tmp")})
        user.call("new", "my-app", "--strategy", "teleportation")
        code, log = user.call("run", "my-app", "--local", "3")
        assert "3 nodes, runtime: deployment" in log
        assert user.processes() == []
        assert list((folder / "tmp").glob("flwr-gossip*")) == []
        assert sorted(one.name for one in folder.glob("[!.]*")) == [
            "gossip",
            "my-app",
            "runs",
            "tmp",
        ]
        assert list(folder.glob("gossip/local/[!.]*")) == []
        assert len(list(folder.glob("runs/*/site-?/*.safetensors"))) == 3
        assert digest(code, log) == digest(*user.call("simulate", "my-app", "--nodes", "3"))


STOPPING_PROJECT = """
[project]
name = "trial"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "trial:server"
clientapp = "trial:client"
"""
STOPPING_APP = """
from pathlib import Path
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAdam
from flwr_gossip import gossip_mod, serverless

client = ClientApp(mods=[gossip_mod])
server = ServerApp()

@client.train()
def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([(model + context.node_config["partition-id"] + 1) / 2])
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict(dict(arrays=arrays, metrics=metrics)), reply_to=message)

@server.main()
def main(grid, context):
    def evaluate(round, arrays):
        with open("log.csv", "a") as log:
            print(round, file=log)
        if round == 2:
            for training in Path().glob("gossip/local/*/gossip/trainings/*"):
                (training / "stop").touch()  # as Ctrl-C does

    Path("log.csv").write_text("")
    strategy = serverless(FedAdam(fraction_evaluate=0))
    strategy.start(grid, ArrayRecord([np.zeros(3)]), 8, evaluate_fn=evaluate)
"""


def test_a_stopped_local_run_continues_to_the_digest_of_an_unbroken_one():
    with private_folder() as folder:
        user = Operator(folder)
        write(folder / "app", {"pyproject.toml": STOPPING_PROJECT, "trial.py": STOPPING_APP})
        code, log = user.call("run", "app", "--local", "2")
        stopped = digest(code, log)
        advice, _, command = log.splitlines()[-1].partition(" && flwr-gossip ")
        assert advice.endswith(f": cd {folder.resolve()}")
        continued = digest(*user.call(*shlex.split(command)))
        rounds = "".join(path.read_text() for path in sorted(folder.glob("log*.csv"))).split()
        assert rounds == [str(round) for round in range(9)]
        assert list(folder.glob("gossip/local/[!.]*")) == []
        assert stopped != continued == digest(*user.call("simulate", "app", "--nodes", "2"))


SLOW_DEVICE = """
import os, sys, time
if sys.argv[0].endswith("flwr-clientapp"):
    with open("starts.txt", "a+") as starts:
        print(os.environ["FLWR_HOME"], file=starts)
        starts.seek(0)
        number = starts.read().splitlines().count(os.environ["FLWR_HOME"])
    if os.environ["FLWR_HOME"].rpartition("/")[2].startswith("site-0") and number == 1:
        time.sleep(45)
    if os.environ["FLWR_HOME"].rpartition("/")[2].startswith("site-1") and number == 1:
        os.kill(os.getpid(), 9)
"""


def test_a_run_goes_on_if_one_app_starts_slowly_and_another_dies_at_its_start():
    with private_folder() as folder:
        write(folder / "device", {"sitecustomize.py": SLOW_DEVICE})
        user = Operator(folder, variables={"PYTHONPATH": str(folder / "device")})
        user.call("new", "my-app")
        code, log = user.call("run", "my-app", "--local", "3")
        assert code == 0 and "Traceback" not in log and "task-token" not in log
        assert log.count("site-0: The ClientApp needs over 30 s") == 1
        assert log.count("site-1: The ClientApp has died") == 1
        assert "site-1 could not start its ClientApp" in log


@pytest.mark.skipif(FLOWER < (1, 47), reason="a coordinator refuses this Flower")
def test_a_coordinator_outlives_a_crash_and_keeps_its_sites_and_revocations():
    require_nginx()
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        hub = Operator(folder / 'the $hub; "1"')
        address = f"127.0.0.1:{free_port()}"
        words = ["coordinator", address, f"--relay=127.0.0.1:{free_port()}", "--sites=paris,berlin"]
        wait_for(stack.enter_context(hub.start(*words)), READY)
        site = replace(hub, folder=folder / "site")
        join = stack.enter_context(site.start("join", site.receive("berlin", hub), "--any-app"))
        wait_for(join, ONLINE)

        own = hub.folder / "gossip/coordinator"
        context = ssl.create_default_context(cafile=own / "ca.pem")
        with closing(HTTPSConnection(address, timeout=100, context=context)) as connection:
            connection.request("POST", "/v1/control/start-run")
            assert connection.getresponse().status == 403
        secrets = [own, *own.glob("*.pem"), *hub.folder.glob("*.invite")]
        assert {path.stat().st_mode & 0o077 for path in secrets} == {0}
        config = tomllib.loads((hub.folder / "config.toml").read_text())["superlink"]
        assert config["default"] == "local" and "local" in config

        assert "running already" in hub.call(*words)[1]
        assert "running already" in site.call("join", "berlin.invite", "--any-app")[1]
        assert hub.call("remove", "paris", "--revoke")[0] == 0
        assert "(partition-id 2)" in hub.call("sites", "--add", "oslo")[1]

        hub.crash()
        (own / "server-key.pem").unlink()  # as good as expired
        coordinator = wait_for(stack.enter_context(hub.start(*words)), READY)
        assert "paris stays revoked" in read(coordinator.log)
        rows = [line.split()[:3] for line in hub.call("sites")[1].splitlines()[1:]]
        assert rows[0] == ["paris", "0", "revoked"] and rows[2] == ["oslo", "2", "invited"]
        assert rows[1][:2] == ["berlin", "1"]
        code, said = site.call("join", site.receive("paris", hub), "--any-app")
        assert code == 2 and "the invitation of paris was revoked" in said

        assert hub.call("remove", "berlin", "--revoke")[0] == 0
        assert join.process.wait(300) == 2
        assert "the invitation of berlin was revoked" in read(join.log)
        coordinator.process.send_signal(signal.SIGINT)
        assert coordinator.process.wait(300) == 0
        assert hub.processes() == site.processes() == []
