"""``join --app`` on real sites, on loopback.

pytest takes one strategy. For all three: ``PYTHONPATH=tests:examples python`` and this file.
"""

import re
import shutil
from contextlib import ExitStack

import pytest

from harness.local_processes import free_port, private_folder, read
from support.commands import CALL_S, ONLINE, READY, Operator, wait_for
from support.needs_nginx import require_nginx

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * CALL_S),
    pytest.mark.xdist_group("sites"),
]

OPTIONS = {"paris": ["--app=own"], "oslo": ["--app=own", "--allow-config=note"], "lima": []}
HOLD = """
def hold(message, context, call_next):
    import pathlib, time
    from flwr_gossip.server_free.approved_site import is_approving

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
        assert "begins with 2 sites; not ready: paris" in log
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


if __name__ == "__main__":
    for one in ("gossip", "teleportation", "serverless"):
        test_a_site_refuses_one_run_and_resumes_the_next(one)
