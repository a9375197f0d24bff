"""Run the files in ``systemd/`` and ``nginx.conf`` without systemd, in a temporary folder.

Commands, environments and the proxy's rules are read from these files. Only their paths and
addresses are replaced.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from string import Template

from harness.local_processes import LocalError, Program, read, start
from support.local_flower import Certificates, SuperLink, register
from support.local_servers import ONE_PORT, QUIET, environment

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "multi_machine"
SYSTEMD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
NGINX = shutil.which("nginx") or shutil.which("nginx", path=SYSTEMD_PATH)
NO_NGINX = "nginx is not installed: apt-get install nginx"
READY_S = 180.0


def settings(name: str, key: str) -> list[str]:
    """Return the values that a unit has for a key."""
    text = (EXAMPLE / "systemd" / f"{name}.service").read_text().replace("\\\n", " ")
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def unit(name: str, variables: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment of a unit; ``variables`` is its EnvironmentFile."""
    env = {"PATH": SYSTEMD_PATH}
    for line in settings(name, "Environment"):
        env |= dict(pair.split("=", 1) for pair in shlex.split(line))
    env |= variables
    (command,) = settings(name, "ExecStart")
    return [Template(word).substitute(env) for word in shlex.split(command)], env


def issue(folder: Path, name: str, *hosts: str) -> None:
    """Create the certificate and the keys of a machine with ``certificates.sh``."""
    _run(str(EXAMPLE / "certificates.sh"), str(folder), name, *hosts)


def create_auth_key(folder: Path, name: str) -> None:
    """Create only the key with which a SuperNode authenticates itself, as in docs/security.md."""
    _run("ssh-keygen", "-t", "ecdsa", "-b", "384", "-N", "", "-f", str(folder / f"{name}.auth"))


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=READY_S, check=False)
    if done.returncode != 0:
        raise LocalError(f"{shlex.join(command)} failed: {done.stderr}")


@dataclass(frozen=True, slots=True)
class Services:
    """The services of a deployment. A program runs until its ``with`` block ends.

    Parameters
    ----------
    folder : Path
        Gets a folder for each service, which replaces /var/lib/flower.
    public : str
        The address at which SuperNodes reach the coordinator, as ``HOST:PORT``.
    port : int (default: 8001)
        The port of the SuperLink on loopback.
    """

    folder: Path
    public: str
    port: int = 8001

    @property
    def keys(self) -> Path:
        """The folder that replaces /etc/flower."""
        return self.folder / "keys"

    @property
    def link(self) -> SuperLink:
        """The SuperLink, as its operator reaches it."""
        files = (str(self.keys / name) for name in ("superlink.pem", "superlink.key", "ca.pem"))
        log = self.folder / "superlink" / "superlink.log"
        address = f"127.0.0.1:{self.port}"
        return SuperLink(address, self.folder, log, certificates=Certificates(*files))

    def superlink(self, program: Sequence[str] = ()) -> Program:
        """Start the coordinator's unit; ``program`` replaces the command ``flower-superlink``."""
        command, env = unit("flower-superlink", {})
        if program:
            command[:1] = program
        if not ONE_PORT:
            command += ["--fleet-api-address", self.public]
        command[command.index("--port") + 1] = str(self.port)
        return self._start("superlink", command, env, "Uvicorn running on")

    def proxy(self) -> Program:
        """Start nginx at the public address."""
        return self._start("nginx", self.proxy_command(), {}, "start worker process")

    def proxy_command(self) -> list[str]:
        """Write the configuration of nginx, and return its command."""
        if NGINX is None:
            raise LocalError(NO_NGINX)
        home = self.folder / "nginx"
        home.mkdir(exist_ok=True)
        site = (EXAMPLE / "nginx.conf").read_text().replace("/etc/flower", str(self.keys))
        site = site.replace("127.0.0.1:8001", self.link.address)
        site = site.replace("0.0.0.0:8000", self.public)
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {kind};\n" for kind in kinds)
        (home / "nginx.conf").write_text(
            "daemon off;\npid nginx.pid;\nerror_log stderr notice;\nevents {}\n"
            f"http {{\naccess_log access.log;\n{temporary}{site}}}\n"
        )
        return [NGINX, "-p", str(home), "-c", "nginx.conf"]

    def issue_site(self, name: str, host: str) -> None:
        """Give a site its keys, with a certificate from the peers' own CA."""
        peers = self.folder / "peers-ca"
        issue(peers, name, host)
        for file in peers.glob(f"{name}.*"):
            shutil.copy(file, self.keys)
        shutil.copy(peers / "ca.pem", self.keys / "peers.pem")

    def register(self, name: str) -> int:
        """Register the SuperNode of a site, and return its Flower node id."""
        return register(self.link, self.keys / f"{name}.auth.pub")

    def site(
        self,
        name: str,
        address: str,
        partition: int,
        num_partitions: int,
        peer_options: Sequence[str] = (),
        flower_options: Sequence[str] = (),
    ) -> Program:
        """Start a site's unit, with its peer at ``address``; options override those of the unit."""
        variables = {
            "ADVERTISE": address,
            "SUPERLINK": self.public,
            "NAME": name,
            "PARTITION": str(partition),
            "PARTITIONS": str(num_partitions),
        }
        command, env = unit("flwr-gossip", variables)
        command[command.index("--listen") + 1] = address
        split = command.index("--")
        command = [*command[:split], *peer_options, *command[split:], *flower_options]
        return self._start(name, command, env, "SuperNode ID:")

    def moved(
        self, command: Sequence[str], env: Mapping[str, str], home: Path
    ) -> tuple[list[str], dict[str, str]]:
        """Return the command and the environment of a unit with the paths of this deployment."""
        places = {"/opt/flower": sys.prefix, "/etc/flower": self.keys, "/var/lib/flower": home}

        def move(text: str) -> str:
            return re.sub("|".join(places), lambda found: str(places[found[0]]), text)

        # As under systemd, a service does not inherit our environment, above all not our PATH.
        kept = {*QUIET, "TMPDIR", "OMP_NUM_THREADS", "PYTHONPATH"}
        variables = {key: value for key, value in environment(home).items() if key in kept}
        variables |= {key: move(value) for key, value in env.items()}
        return [move(word) for word in command], variables

    def _start(
        self, name: str, command: Sequence[str], env: Mapping[str, str], ready_text: str
    ) -> Program:
        home = self.folder / name
        command, variables = self.moved(command, env, home)
        program = start(name, command, home, variables, cwd=home)
        try:
            program.wait_ready(lambda: ready_text in read(program.log), READY_S)
        except BaseException:
            program.stop()
            raise
        return program
