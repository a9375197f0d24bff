"""Test that the harness follows a run to its end, although Flower's log stream ends earlier."""

import sys

import pytest

from support.local_flower import run_app, superlink

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.xdist_group("simulation")]

PYPROJECT = """
[project]
name = "waiting"
version = "1.0.0"
[tool.flwr.app]
publisher = "flwr-gossip"
[tool.flwr.app.components]
serverapp = "apps:server"
clientapp = "apps:client"
[tool.flwr.app.config]
flag = ""
"""

APPS = """
import os, time
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

server = ServerApp()
client = ClientApp()

@server.main()
def main(grid, context):
    print("line one", flush=True)
    for _ in range(2000):
        if os.path.exists(context.run_config["flag"]):
            print("line two", flush=True)
            break
        time.sleep(0.1)
"""

# Its first stream fails after the app's first line. Only a second one lets the app go on.
SUPERLINK = """
import pathlib, sys
from flwr.superlink.cli import flower_superlink
from flwr.superlink.servicer.control import control_handlers

flag, real, streams = pathlib.Path(sys.argv.pop(1)), control_handlers._stream_logs, []

def stream_logs(*arguments):
    streams.append(arguments)
    if len(streams) > 1:
        flag.touch()
    for response in real(*arguments):
        yield response
        if len(streams) == 1 and "line one\\n" in response.log_output:
            raise OSError("database is locked")

control_handlers._stream_logs = stream_logs
sys.exit(flower_superlink())
"""


def test_a_log_stream_that_ends_early_is_followed_again(tmp_path):
    app, flag, lines = tmp_path / "app", str(tmp_path / "flag"), []
    app.mkdir()
    (app / "pyproject.toml").write_text(PYPROJECT)
    (app / "apps.py").write_text(APPS)
    with superlink(program=[sys.executable, "-c", SUPERLINK, flag]) as link:
        run = run_app(app, link, {"flag": flag}, timeout_s=300.0, on_line=lines.append)
    for shown in (lines, run.text.splitlines()):
        assert [line for line in shown if line.startswith("line")] == ["line one", "line two"]
