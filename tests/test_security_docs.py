"""Test the pages on security: their commands run, and their numbers are those of the code."""

from __future__ import annotations

import re
import subprocess
from math import exp, log, sqrt
from pathlib import Path

import pytest
from flwr.clientapp.mod import LocalDpMod
from scipy.optimize import brentq
from scipy.stats import norm

from flwr_gossip.addons.privacy.client import budget as privacy
from flwr_gossip.addons.privacy.client.budget import local_noise, total_epsilon
from flwr_gossip.server_free.peers import auth as tokens
from flwr_gossip.server_free.peers import persistent_calls as lasting
from flwr_gossip.server_free.peers import wire
from flwr_gossip.server_free.peers.orders import stream
from flwr_gossip.server_free.peers.server import limits, mailbox, network_service
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tls import check_files
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.server_free.support import logs

ROOT = Path(__file__).parent.parent
GUIDE = (ROOT / "docs" / "security.md").read_text()
CLAIMS = (ROOT / "tests" / "security_claims.md").read_text()


def rows(page: str, title: str) -> list[list[str]]:
    """Return the cells of the table whose first column has this title, without its head."""
    lines = iter(page.splitlines())
    for line in lines:
        if line.startswith(f"| {title} |"):
            next(lines)
            break
    found = []
    for line in lines:
        if not line.startswith("|"):
            return found
        found.append([cell.strip() for cell in line.strip("|").split("|")])
    return found


@pytest.mark.slow
def test_the_commands_make_certificates_that_a_peer_takes(tmp_path: Path) -> None:
    section = GUIDE.split("\n### Certificates\n")[1].split("\n##")[0]
    for block in re.findall(r"```sh\n(.*?)```", section, flags=re.DOTALL):
        subprocess.run(["sh", "-e", "-c", block], cwd=tmp_path, check=True, capture_output=True)
    files = TlsFiles(*(str(tmp_path / name) for name in ("lima.pem", "lima.key", "peers.pem")))
    for address in ("lima.example.org:9400", "10.0.0.5:9400"):
        assert check_files(files, address) == files
    with PeerHost(advertise="10.0.0.5:9400", tls=files) as host:
        assert host.info.tls
    assert (tmp_path / "lima.key").stat().st_mode & 0o077 == 0


def test_what_holds_against_each_attacker_has_a_test() -> None:
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    named = [row[2].strip("`") for row in rows(CLAIMS, "attacker")]
    assert named.pop() == ""  # the operator of the SuperLink is trusted
    assert [name for name in named if f"def {name}(" not in tests] == []


def test_the_limits_are_those_of_the_code() -> None:
    stated = dict(rows(CLAIMS, "limit"))
    assert stated["connections"].startswith(f"{limits.MAX_CONNECTIONS}, and at most half")
    assert stated["handshake, also of TLS"] == f"{limits.HANDSHAKE_MS // 1000} s"
    idle, ping = limits.IDLE_MS, wire.KEEPALIVE_MS + wire.KEEPALIVE_TIMEOUT_MS
    assert stated["a connection without a request"] == f"closed after {idle // 1000} s"
    assert stated["a connection that answers no ping"] == f"closed after {ping // 1000} s"
    silent = f"ended after {limits.MESSAGE_TIMEOUT_S:.0f} s, or when {limits.MAX_SILENT} newer ones"
    assert stated["a request that does not send its message"].startswith(silent)
    assert f"{limits.MAX_REQUESTS // limits.MAX_STREAMS} connections are enough" in CLAIMS
    at_once = f"{limits.MAX_REQUESTS}; {limits.MAX_STREAMS} on one connection"
    assert stated["concurrent requests"] == at_once
    pending = stated["requests that the peer has not begun to read"]
    assert pending.startswith(f"{limits.MAX_PENDING}; ")
    waiting = stated["waiting for an unknown run"]
    assert waiting.startswith(f"{network_service.MAX_STRANGERS} requests, ")
    assert f"{network_service.STRANGER_WAIT_S:.0f} s each" in waiting
    assert network_service.STRANGER_HEARTBEAT_S == 1 / 4
    assert stated["size of a request"] == f"{limits.MAX_REQUEST_BYTES >> 10} KiB, never compressed"
    unread = f"is sent nothing more after {lasting.WRITE_TIMEOUT_S:.0f} s, but its request counts"
    assert stated["a reader that accepts no data"].startswith(unread)
    unused = f"ended after {lasting.IDLE_S:.0f} s, or when {lasting.MAX_IDLE} newer ones are idle"
    assert stated["a lasting stream without a request"] == unused
    assert (stated["log"], logs.PER_S) == (f"{logs.LINES} lines a minute", 60.0)
    assert f"at most {mailbox.DEFAULT_MAX_BYTES >> 30} GiB" in CLAIMS
    assert f"or {stream.MAX_WAITING} reports" in CLAIMS
    assert f"after every {tokens.REMEMBERED_NONCES:,} nonces" in CLAIMS


@pytest.mark.parametrize("row", rows(GUIDE, "epsilon of a round"), ids=" ".join)
def test_the_epsilon_of_many_rounds(row: list[str]) -> None:
    epsilon, rounds, counted, exact = map(float, row)
    delta = 1e-5
    noise = local_noise(LocalDpMod(1.0, 2.0, epsilon, delta))
    assert noise is not None
    mu = sqrt(rounds) / noise.noise_multiplier
    assert mu == pytest.approx(epsilon * sqrt(rounds / (2 * log(1.25 / delta))))

    def excess(e: float) -> float:
        tail = exp(e + norm.logcdf(-mu / 2 - e / mu))
        return float(norm.cdf(mu / 2 - e / mu)) - tail - delta

    assert exact == pytest.approx(brentq(excess, 0.0, 100.0), abs=0.005)
    pytest.importorskip("dp_accounting")
    assert counted == pytest.approx(total_epsilon("LocalDpMod", {noise: int(rounds)}), abs=0.005)


def test_the_noise_is_that_of_the_formula() -> None:
    """The docstring states the standard deviation of Flower's mod."""
    import inspect

    source = "".join(inspect.getsource(LocalDpMod).split())
    assert "self.sensitivity*np.sqrt(2*np.log(1.25/self.delta))/self.epsilon" in source
    assert "sensitivity * sqrt(2 * ln(1.25 / delta)) / epsilon" in privacy.__doc__


def test_the_readme_links_it() -> None:
    assert "(docs/security.md)" in (ROOT / "README.md").read_text()
