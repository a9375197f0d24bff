"""Deploy with one command on each machine, as a user who is not root, from a wheel.

    sudo python tests/stress/one_command.py [--resnet]

A coordinator and four sites run in network namespaces: two open ones, one behind a NAT and one
behind an HTTP proxy. The app is that of ``flwr-gossip new`` with Teleportation. The script checks:

1. Six commands give the digest of the simulation.
2. A host without an invitation cannot join, nor can a second one with the same invitation, and a
   site cannot start a run.
3. A run finishes although all processes of the coordinator and of a site are killed during it.
4. With four open sites, no model passes the relay.
5. A site that is revoked during a run cannot return, and the next run does without it.

With ``--resnet``, it only makes the first check, with Gossip on a ResNet-50.

It needs iproute2, nftables, tinyproxy, nginx and the package index, and takes about 12 minutes.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

from harness.local_processes import Program, private_folder, read
from support import firewalls
from support.commands import ONLINE, READY, READY_S, Operator, place_site, wait_for
from support.machines import NoNamespaces, as_script, machines
from support.sites import PEER_PORT, RELAY_PORT

ROOT = Path(__file__).resolve().parents[2]
NOBODY = 65534
KINDS = {"paris": "open", "berlin": "open", "oslo": "nat", "lima": "proxy"}
LONG = ("--run-config", "num-server-rounds=60 pause=1.0")
FEATURES = 25_000  # for a model of 2 MB


def install(folder: Path, packages: list[str]) -> Path:
    """Build a wheel, install it into a new environment, and return that one's programs."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "-w", folder, ROOT], check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    into = [*pip, "--python", folder / "venv/bin/python", "install"]
    subprocess.run(
        [*into, "-c", ROOT / "constraints.txt", *packages, *folder.glob("*.whl")], check=True
    )
    return folder / "venv" / "bin"


def write_app(operator: Operator) -> None:
    """Create the app, with a pause that makes its rounds longer."""
    operator.call("new", "my-app", "--strategy", "teleportation", on_line=str)
    rate = '    rate = message.content["config"]'
    edits = {
        "my_app/client_app.py": (
            rate,
            f'    __import__("time").sleep(context.run_config["pause"])\n{rate}',
        ),
        "pyproject.toml": ("learning-rate =", "pause = 0.0\nlearning-rate ="),
    }
    for name, (old, new) in edits.items():
        file = operator.folder / "my-app" / name
        file.write_text(file.read_text().replace(old, new))


class Trial:
    """The machines and their commands, which exist until ``stack`` ends."""

    def __init__(self, stack: ExitStack, has_resnet: bool) -> None:
        self.stack, self.failures = stack, 0
        self.folder = folder = stack.enter_context(private_folder())
        folder.chmod(0o755)
        self.programs = install(folder, ["torch"] if has_resnet else [])
        first, spare, *self.routers = stack.enter_context(machines(["hub", "spare", *KINDS])).all
        self.host = first.address
        self.hub = Operator(folder / "hub", first, {}, [str(self.programs / "flwr-gossip")], NOBODY)
        self.spare = replace(self.hub, folder=folder / "spare", machine=spare)
        self.sites, self.options, self.joins = {}, {}, {}
        for (name, kind), router in zip(KINDS.items(), self.routers, strict=True):
            machine, variables, self.options[name] = place_site(kind, router, folder, stack)
            own = {"folder": folder / name, "machine": machine, "variables": variables}
            self.sites[name] = replace(self.hub, **own)
        if has_resnet:
            app = shutil.copytree(ROOT / "benchmarks/common/resnet_app", self.hub.folder / "my-app")
            os.chown(app, NOBODY, NOBODY)
        else:
            write_app(self.hub)

    def check(self, claim: str, holds: object, evidence: str) -> None:
        """Print a result."""
        self.failures += not holds
        print(f"{'ok' if holds else 'FAILED'}: {claim}: {evidence.strip()}", flush=True)

    def coordinator(self) -> Program:
        """Start the coordinator's command."""
        command = self.hub.start("coordinator", self.host, "--sites", ",".join(KINDS))
        return self.stack.enter_context(command)

    def join(self, name: str) -> Program:
        """Start a site's command."""
        site = self.sites[name]
        command = site.start("join", site.receive(name, self.hub), "--any-app", *self.options[name])
        self.joins[name] = self.stack.enter_context(command)
        return command

    def six_commands(self) -> None:
        """Deploy and train."""
        began = time.monotonic()
        wait_for(self.coordinator(), READY)
        for command in [self.join(name) for name in KINDS]:
            wait_for(command, ONLINE)
        online_s = time.monotonic() - began
        code, log = self.hub.call("run", "my-app", on_line=str)
        seconds = f"online after {online_s:.0f} s, finished after {time.monotonic() - began:.0f} s"
        _, simulated = self.hub.call("simulate", "my-app", "--nodes", "4", on_line=str)
        ours, theirs = (re.findall(r"has the digest (\w+)", one) for one in (log, simulated))
        holds = code == 0 and ours == theirs != []
        self.check("the digest is the simulation's", holds, f"{ours}, {theirs}; {seconds}")
        if not holds:
            print(log, simulated)

    def strangers(self) -> None:
        """Try to get in with a key of one's own, with a copied invitation, and to start a run."""
        (ca,) = self.sites["paris"].folder.glob("gossip/sites/*/ca.pem")
        (self.spare.folder / "ca.pem").write_text(ca.read_text())
        quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}

        def call(operator: Operator, program: str, *words: str) -> tuple[int, str]:
            command = [str(self.programs / program) if program != "ssh-keygen" else program]
            return replace(operator, program=command, variables=quiet).call(*words, on_line=str)

        call(self.spare, "ssh-keygen", "-q", "-t", "ecdsa", "-b", "384", "-N", "", "-f", "key")
        words = [f"--superlink={self.host}:8000", "--root-certificates=ca.pem"]
        code, said = call(
            self.spare, "flower-supernode", *words, "--auth-supernode-private-key=key"
        )
        refusal = "".join(re.findall(r"Failed to activate.*", said))
        self.check("a host without an invitation cannot join", code and refusal, refusal or said)

        code, said = self.spare.call(
            "join", self.spare.receive("oslo", self.hub), "--any-app", on_line=str
        )
        self.check("an invitation works once at a time", code == 2 and "is active" in said, said)

        site = self.sites["paris"]
        connection = f'[superlink.hub]\naddress = "{self.host}:8000"\nroot-certificates = "{ca}"\n'
        (site.folder / "config.toml").write_text(connection)
        site.call("new", "own-app", on_line=str)
        code, said = call(site, "flwr", "run", "own-app", "hub")
        refusal = "".join(re.findall(r"403 Forbidden", said)[:1])
        self.check("a site cannot start a run", code and refusal, refusal or said)

    def run_until_round_10(self, pool: ThreadPoolExecutor):
        """Start a long run; return its future once the log has that round."""
        lines: SimpleQueue[str] = SimpleQueue()
        run = pool.submit(self.hub.call, "run", "my-app", *LONG, on_line=lines.put)
        while not re.search(r" [1-5]\d/60 ", lines.get(timeout=300)):
            pass
        return run

    def crashes(self) -> None:
        """Kill the coordinator's machine, with the command ``run``, and a site's."""
        with ThreadPoolExecutor(1) as pool:
            self.run_until_round_10(pool)
            self.hub.crash()
            self.sites["oslo"].crash()
        began = time.monotonic()
        self.join("oslo")
        self.coordinator()
        code, log = self.hub.call("run", "my-app", *LONG, on_line=str)
        _, simulated = self.hub.call(
            "simulate", "my-app", "--nodes=4", "--run-config=num-server-rounds=60", on_line=str
        )
        ours, theirs = (re.findall(r"has the digest (\w+)", one) for one in (log, simulated))
        holds = code == 0 and "Continuing the unfinished run" in log
        evidence = f"after {time.monotonic() - began:.0f} s; digest {ours}, simulated {theirs}"
        self.check("the run finishes after the crashes", holds, evidence if holds else log)

    def all_open(self) -> None:
        """Move the closed sites onto their routers, and watch the relay's port."""
        for name, router in list(zip(KINDS, self.routers, strict=True))[2:]:
            self.joins[name].process.terminate()
            self.joins[name].process.wait(READY_S)
            left = self.sites[name].processes()
            self.check(f"SIGTERM leaves no process at {name}", not left, f"{len(left)} left")
            self.sites[name] = replace(self.sites[name], machine=router, variables={})
            with router.inside():
                subprocess.run(["nft", "flush", "ruleset"], check=True)
            self.options[name] = [f"--advertise={router.address}:{PEER_PORT}"]
            wait_for(self.join(name), ONLINE)
        # A single model must weigh more than all handshakes and pings on that port.
        task = self.hub.folder / "my-app/my_app/task.py"
        task.write_text(task.read_text().replace("CLASSES = 100,", f"CLASSES = {FEATURES},"))
        with firewalls.capture(self.hub.machine, RELAY_PORT) as packets:
            code, log = self.hub.call("run", "my-app", on_line=str)
        task.write_text(task.read_text().replace(f"CLASSES = {FEATURES},", "CLASSES = 100,"))
        holds = code == 0 and "relay" not in log and len(packets) < 80 * FEATURES
        traffic = "".join(re.findall(r"[\d.]+ .B went between.*", log))
        evidence = f"{traffic} The relay's port had {len(packets):,} bytes with all headers."
        self.check("no model passes the relay", holds, evidence if holds else log)

    def revocation(self) -> None:
        """Revoke a site during a run."""
        with ThreadPoolExecutor(1) as pool:
            run = self.run_until_round_10(pool)
            self.hub.call("remove", "berlin", "--revoke", on_line=str)
            code, log = run.result()
        removal = "".join(re.findall(r"berlin is removed from the run.*", log))
        self.check("the run goes on without a revoked site", not code and removal, removal or log)
        ended = self.joins["berlin"].process.wait(120)
        last = read(self.joins["berlin"].log).splitlines()[-1]
        self.check("its command ends", ended == 2 and "revoked" in last, last)
        code, said = self.sites["berlin"].call("join", "berlin.invite", "--any-app", on_line=str)
        self.check("it cannot return", code == 2 and "revoked" in said, said)
        code, log = self.hub.call("run", "my-app", on_line=str)
        holds = code == 0 and "3 nodes, runtime: deployment" in log
        self.check("the next run does without it", holds, "3 nodes" if holds else log)


def main() -> int:
    """Run all checks, and return the number of failed ones."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--resnet", action="store_true")
    has_resnet = parser.parse_args().resnet
    if reason := firewalls.why_not():
        raise NoNamespaces(reason)
    with ExitStack() as stack:
        trial = Trial(stack, has_resnet)
        trial.six_commands()
        if not has_resnet:
            trial.strangers()
            trial.crashes()
            trial.all_open()
            trial.revocation()
    return trial.failures


if __name__ == "__main__":
    with as_script():
        sys.exit(min(1, main()))
