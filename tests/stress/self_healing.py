"""Kill or freeze each process under ``coordinator`` and ``join``, and let nobody help.

    python tests/stress/self_healing.py [--jobs 3] [CASE ...]

Each case gets a coordinator and two sites on loopback, with a tiny numpy app. The fault strikes
while both sites train round 3. The case passes if that run finishes, and the next one gives the
exact model of both sites. A case mostly waits, so several run at once.

Three further cases send no signal: "busy-database" locks the SuperLink's database for 40 s,
"long-training" makes the round last 200 s, and "coordinator-away" stops that command for as long.
In these, no site may be restarted. In "half-reply", a ClientApp dies while it hands over a reply.

It needs Linux, nginx and Flower 1.47 or newer, and about 1.5 GB of memory for each job.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sqlite3
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

from harness.local_processes import LocalError, free_port, private_folder, read, wait_until
from support.commands import ONLINE, READY, READY_S, Operator, wait_for

SITES = ("paris", "oslo")
LONG_S = 200.0
PROCESSES = {
    "superlink": ("hub", "/flower-superlink "),
    "hub-superexec": ("hub", "/flower-superexec "),
    "serverapp": ("hub", "/flwr-serverapp "),
    "relay": ("hub", "/flwr-gossip relay "),
    "nginx-master": ("hub", "nginx: master"),
    "nginx-worker": ("hub", "nginx: worker"),
    "peer": ("oslo", "/flwr-gossip peer "),
    "supernode": ("oslo", "/flower-supernode "),
    "site-superexec": ("oslo", "/flower-superexec "),
    "clientapp": ("oslo", "/flwr-clientapp "),
}
"""Name -> the machine, and a part of the command line."""
SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
HARMLESS = ("busy-database", "long-training", "coordinator-away")
CASES = [*(f"{action}-{name}" for name in PROCESSES for action in SIGNALS), "half-reply", *HARMLESS]

PROJECT = """
[project]
name = "trial"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "trial:server"
clientapp = "trial:client"
"""
APP = """
import os, sys, time
from pathlib import Path
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr_gossip import Gossip, gossip_mod

client = ClientApp(mods=[gossip_mod])
server = ServerApp()

@client.train()
def train(message, context):
    while message.content["config"]["server-round"] == 3 and not Path("../go").exists():
        Path("waiting").touch()
        time.sleep(0.5)
    if Path("half-reply").exists():
        Path("half-reply").unlink()
        runtime = sys.modules["flwr.supernode.runtime.run_clientapp"]
        runtime.push_objects = lambda *args, **kwargs: os._exit(1)
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([model + 1 + context.node_config["partition-id"]])
    content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)

@server.main()
def main(grid, context):
    result = Gossip(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(4)]), 6)
    with open("models", "a") as file:
        print(result.arrays.to_numpy_ndarrays()[0][0], file=file)
"""
EXACT = "9.0"  # six rounds, in which one site adds 1 and the other 2


def find(machines: dict[str, Operator], name: str) -> int:
    """Return the process of a case; raise an error if its machine has one that no case covers."""
    machine, mark = PROCESSES[name]
    known = [mark for _, mark in PROCESSES.values()]
    known += ["-gossip coordinator ", "-gossip join ", "-gossip run ", "/flwr "]
    found = []
    for pid in machines[machine].processes():
        command = read(Path(f"/proc/{pid}/cmdline")).replace("\0", " ")
        if command and not any(part in command for part in known):
            raise LocalError(f"no case covers the process {command}")
        if mark in command:
            found.append(pid)
    if len(found) != 1:
        raise LocalError(f"{len(found)} processes match {mark!r}")
    return found[0]


def trial(case: str, folder: Path, stack: ExitStack) -> str:
    """Run a case and describe its outcome; raise ``LocalError`` if it fails."""
    machines = {name: Operator(folder / name) for name in ("hub", *SITES)}
    hub = machines["hub"]
    (hub.folder / "app").mkdir()
    (hub.folder / "app/pyproject.toml").write_text(PROJECT)
    (hub.folder / "app/trial.py").write_text(APP)
    words = ["coordinator", f"127.0.0.1:{free_port()}", f"--relay=127.0.0.1:{free_port()}"]
    coordinator = stack.enter_context(hub.start(*words, f"--sites={','.join(SITES)}"))
    wait_for(coordinator, READY)
    joins = []
    for name in SITES:
        site = machines[name]
        joins.append(stack.enter_context(site.start("join", site.receive(name, hub), "--any-app")))
    for join in joins:
        wait_for(join, ONLINE)
    run = stack.enter_context(hub.start("run", "app"))
    run.wait_ready(lambda: all((folder / name / "waiting").exists() for name in SITES), READY_S)

    began = time.monotonic()
    victim = None
    if case == "busy-database":
        with closing(sqlite3.connect(next(hub.folder.rglob("superlink.db")), 60)) as database:
            database.execute("begin immediate")
            time.sleep(40)  # longer than the interval of the heartbeats
    elif case == "half-reply":
        (folder / "oslo/half-reply").touch()
    elif case == "long-training":
        time.sleep(LONG_S)
    elif case == "coordinator-away":
        coordinator.process.terminate()
        time.sleep(LONG_S)
        coordinator = stack.enter_context(hub.start(*words))
    else:
        action, name = case.split("-", 1)
        victim = find(machines, name)
        os.kill(victim, SIGNALS[action])
    (folder / "go").touch()

    if not wait_until(lambda: not run.running, 2 * READY_S) or run.process.returncode:
        raise LocalError("the run has not finished")
    first_s = time.monotonic() - began
    code, log = hub.call("run", "app", on_line=str)
    next_s = time.monotonic() - began
    models = read(hub.folder / "models").split()
    if code or models[-1] != EXACT:
        raise LocalError(f"the next run has failed; models {models}\n{log}")
    if victim and not wait_until(lambda: not read(Path(f"/proc/{victim}/cmdline")), READY_S):
        raise LocalError("the frozen process is still there")
    logs = [read(command.log) for command in (coordinator, *joins)]
    restarts = [len(re.findall("^Starting (?:it )?again", log, re.MULTILINE)) for log in logs]
    if case in HARMLESS and any(restarts[1:]):
        raise LocalError("a healthy site was restarted")
    return (
        f"finished after {first_s:.0f} s, the next run after {next_s:.0f} s; models {models}; "
        f"restarts {dict(zip(machines, restarts, strict=True))}"
    )


def passes(case: str) -> bool:
    """Run a case, and print its result."""
    with private_folder() as folder, ExitStack() as stack:
        try:
            print(f"ok: {case}: {trial(case, folder, stack)}", flush=True)
        except LocalError as error:
            logs = [f"--- {log}\n{read(log)[-4000:]}" for log in folder.glob("*/*.log")]
            print(f"FAILED: {case}: {error}", *logs, sep="\n", flush=True)
            return False
    return True


def main() -> int:
    """Run the chosen cases; return 1 if any has failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=CASES, metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--jobs", type=int, default=3, help="cases that run at the same time")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown cases {sorted(unknown)}; choose from {', '.join(CASES)}")
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(passes, options.cases))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
