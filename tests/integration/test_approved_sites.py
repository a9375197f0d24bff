"""``join --app`` on real sites, on loopback.

pytest takes one strategy. For all three: ``PYTHONPATH=tests:examples python`` and this file.
"""

import json
import re
import shutil
from contextlib import ExitStack, suppress
from itertools import product

import pytest

from harness.local_processes import free_port, private_folder, program_path, read
from support.commands import CALL_S, ONLINE, READY, Operator, wait_for
from support.needs_nginx import require_nginx

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * CALL_S),
    pytest.mark.xdist_group("sites"),
]

OPTIONS = {
    "paris": ["--app=own"],
    "oslo": ["--app=own", "--allow-config=note"],
    "lima": ["--any-app"],
}
HOLD = """
def hold(message, context, call_next):
    import pathlib, time
    from flwr_gossip.server_free.sites.approved_site import is_approving

    if message.metadata.message_type == "train" and "home" in context.node_config:
        home = pathlib.Path(context.node_config["home"])
        (home / context.run_config["note"]).write_text(str(is_approving()))
        while message.content["config"]["server-round"] > 3 and (home.parent / "hold").exists():
            print("held", flush=True)
            time.sleep(1)
    return call_next(message, context)

"""


def write_app(hub, strategy):
    hub.call("new", "app", "--strategy", strategy)
    (client,) = (hub.folder / "app").rglob("client_app.py")
    code = client.read_text().replace("mods=[gossip_mod]", "mods=[gossip_mod, hold]")
    client.write_text(code.replace("\napp = ", f"{HOLD}\napp = "))
    with (hub.folder / "app/pyproject.toml").open("a") as project:
        print('note = "approved"', file=project)


def digest(log):
    return re.findall(r"has the digest (\w+)", log)[-1]


def test_a_site_refuses_one_run_and_resumes_the_next(strategy="serverless"):
    require_nginx()
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        hub = Operator(folder / "hub")
        write_app(hub, strategy)
        words = ["coordinator", f"127.0.0.1:{free_port()}", f"--relay=127.0.0.1:{free_port()}"]
        words.append(f"--sites={','.join(OPTIONS)}")
        wait_for(stack.enter_context(hub.start(*words)), READY)
        joins = {}
        for name, options in OPTIONS.items():
            site = Operator(folder / name)
            shutil.copytree(hub.folder / "app", site.folder / "own")
            home = f"--node-config=home='{site.folder}'"
            join = site.start("join", site.receive(name, hub), home, *options)
            joins[name] = stack.enter_context(join)
        for join in joins.values():
            wait_for(join, ONLINE)

        code, log = hub.call("run", "app", "-c", 'note="marker" num-server-rounds=3')
        assert code == 0 and log.count("paris refuses this run") == 1
        assert "begins with 2 sites; refused by: paris." in log and "when they come" not in log
        marked = {one.parent.name: one.read_text() for one in folder.glob("*/marker")}
        assert marked == {"oslo": "True", "lima": "False"}
        said = read(joins["paris"].log)
        assert "it changes note from 'approved' to 'marker', which is text" in said
        assert said.count("Receiving: ") == 1

        (folder / "hold").touch()
        config = ["--run-config", "num-server-rounds=22"]
        run = stack.enter_context(hub.start("run", "app", *config))
        run.wait_ready(lambda: any("held" in read(one.log) for one in joins.values()), CALL_S)
        hub.crash()
        (folder / "hold").unlink()
        wait_for(stack.enter_context(hub.start(*words)), READY)
        code, log = hub.call("run", "app", *config)
        assert code == 0 and "Continuing the unfinished run" in log
        assert digest(log) == digest(hub.call("simulate", "app", "--nodes=3", *config)[1])
        assert "It changes num-server-rounds from 10 to 22." in read(joins["paris"].log)
        assert "refuses" not in hub.call("sites")[1]


MARKED = """
import os, time
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

def fail_at(place):
    if os.path.exists(place):
        raise ValueError(os.environ["RECORD"])

fail_at("at-import")

from flwr_gossip import Gossip, gossip_mod

client = ClientApp(mods=[gossip_mod])
server = ServerApp()

@client.train()
@client.evaluate()
def work(message, context):
    fail_at("at-work")
    records = {"metrics": MetricRecord({"num-examples": 1}), "arrays": message.content["arrays"]}
    if message.metadata.message_type == "evaluate":
        del records["arrays"]
    return Message(RecordDict(records), reply_to=message)

@server.main()
def main(grid, context):
    if context.run_config["note"] == "b":  # the refusals come before the messages' contents
        push = grid._runtime_client.PushObject
        late = time.monotonic() + 6
        grid._runtime_client.PushObject = lambda request: (
            time.sleep(max(0, late - time.monotonic())) or push(request)
        )
    make = FedAvg if context.run_config["plain"] else Gossip
    make(min_available_nodes=context.run_config["least"]).start(grid, ArrayRecord([np.zeros(4)]), 2)
    with open("results.json", "w") as file:
        file.write("[]")
"""
PROJECT = """
project = { name = "marked", version = "1.0" }
[tool.flwr.app]
publisher = "me"
components = { serverapp = "marked:server", clientapp = "marked:client" }
config = { plain = false, least = 2, note = "a" }
"""


def test_the_text_of_an_error_reaches_no_other_machine():
    require_nginx()
    options = {
        "lima": ["--any-app"],
        "oslo": ["--app=own"],
        "paris": ["--app=own"],
        "rome": ["--app=own"],
    }
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        (folder / "hub").mkdir()  # its commands run in the app's folder, as in the README
        program = ["env", f"FLWR_HOME={folder / 'hub'}", program_path("flwr-gossip")]
        app = Operator(folder / "hub/app", program=program)
        (app.folder / "marked.py").write_text(MARKED)
        (app.folder / "pyproject.toml").write_text(PROJECT)
        sites = {name: Operator(folder / name, None, {"RECORD": f"row-{name}"}) for name in options}
        # The tests' fork server would import this package before the app does.
        sites["lima"].variables["START_CLIENTS_ANEW"] = "1"
        for site in sites.values():
            shutil.copytree(app.folder, site.folder / "own")
        words = ["coordinator", f"127.0.0.1:{free_port()}", f"--relay=127.0.0.1:{free_port()}"]
        wait_for(stack.enter_context(app.start(*words, f"--sites={','.join(options)}")), READY)
        joins = [
            stack.enter_context(site.start("join", site.receive(name, app), *options[name]))
            for name, site in sites.items()
        ]
        for join in joins:
            wait_for(join, ONLINE)

        logs = []
        for place, config in [("at-work", "least=4"), ("at-work", "plain=true"), ("at-import", "")]:
            for name in ("lima", "oslo"):
                (folder / name / place).touch()
            code, log = app.call("run", "--run-config", config or "least=2")
            assert code == 0 and "ValueError (marked.py, line 11); its text is only in" in log
            logs.append(log)
        assert "These files stay on this machine: results.json." in logs[1]
        files = [one for one in folder.rglob("*") if one.is_file()]
        holders = {name: set() for name in ("lima", "oslo")}
        for file, name in product(files, holders):
            with suppress(FileNotFoundError):  # a store is cleaning up
                if f"row-{name}".encode() in file.read_bytes():
                    holders[name].add(file.relative_to(folder).parts[0])
        assert holders == {"lima": {"lima"}, "oslo": {"oslo"}}
        assert "row-" not in "".join(logs)

        first = json.loads(min(app.folder.glob("runs/*/config.json")).read_text())["app"]
        assert first["run_config"] == {"plain": False, "least": 4, "note": "a"}
        assert f"digest {first['digest']}." in read(joins[1].log)

        code, log = app.call("run", "--run-config", 'note="b"')
        assert code == 1 and "oslo, paris and rome refuse this run." in log
        assert "Traceback" not in log and "unhandled" not in log


if __name__ == "__main__":
    for one in ("gossip", "teleportation", "serverless"):
        test_a_site_refuses_one_run_and_resumes_the_next(one)
