"""``flwr-gossip watch --web``: the page on loopback."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from threading import Thread

import pytest

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.pending import PendingSegment, write_pending
from flwr_gossip.tools.cli.web import serve_report
from support.run_samples import write_sample


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """The port of a server for the run in ``tmp_path/run``, which does not exist at first."""

    def run() -> Path:
        if not (tmp_path / "run").exists():
            raise RunError("there is no run <yet>")
        return tmp_path / "run"

    with serve_report(run, port=0) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


def get(port: int, path: str, host: str = "127.0.0.1") -> tuple[int, str]:
    connection = HTTPConnection("127.0.0.1", port, timeout=100.0)
    connection.request("GET", path, headers={"Host": f"{host}:{port}"})
    reply = connection.getresponse()
    return reply.status, reply.read().decode()


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_page_waits_for_a_run_and_shows_it(port: int, tmp_path: Path) -> None:
    assert 'fetch("report")' in get(port, "/")[1]
    assert get(port, "/report") == (200, "Waiting: there is no run &lt;yet&gt;")
    write_sample(tmp_path / "run")
    assert "Teleportation" in get(port, "/report")[1]
    write_pending(tmp_path / "run", PendingSegment(4, 6, time.time(), 3600.0))
    assert "rounds 4 to 6 are in progress: about round 4" in get(port, "/report")[1]


@pytest.mark.slow
def test_other_paths_and_other_names_of_the_host_are_refused(port: int) -> None:
    assert get(port, "/etc/passwd")[0] == 404
    assert get(port, "/report", host="example.org")[0] == 404


@pytest.mark.slow
def test_the_command_prints_the_address_and_ends_with_ctrl_c(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run")
    code = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    code += "from flwr_gossip.tools.cli.app import app; app()"
    command = [sys.executable, "-c", code, "watch", "--web", str(run)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        assert process.stdout is not None
        found = re.search(r"http://127\.0\.0\.1:(\d+)", process.stdout.readline())
        assert found and get(int(found[1]), "/")[0] == 200
        process.send_signal(signal.SIGINT)
        assert process.wait(100.0) == 0
