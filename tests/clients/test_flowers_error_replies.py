"""Flower's own ClientApp process, with stubs for its SuperNode, sends no error's text."""

import os
import subprocess
import sys

import pytest

from flwr_gossip.clients.startup import startup_variables
from flwr_gossip.server_free.sites.approved_site import TRIAL_VARIABLE

PROGRAM = """
import os, sys, time
from types import SimpleNamespace
from unittest.mock import MagicMock
from flwr.app import Context, Message, Metadata, RecordDict
from flwr.supercore.task_identity import TaskIdentity
from flwr.supernode.runtime import run_clientapp as flower

def load(*names):
    import app
    return app.client

def send(message):
    status = message.has_content() and dict(message.content["fitres.status"])
    print("sent:", status or message.error.reason, flush=True)
    os._exit(0)

TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, 1, 5
metadata = Metadata(1, "id", 1, 5, "", "", time.time(), 3600, "train")
message = Message(content=RecordDict(), metadata=metadata)
context = Context(1, 5, {}, RecordDict(), {})
flower.pull_task_input = lambda client: (message, context, MagicMock(), MagicMock())
flower.get_load_client_app_fn = lambda **options: load
flower.remove_content_from_message = send
flower.event = flower.get_project_dir = flower.install_from_fab = MagicMock()
flower.RuntimeHttpClient = flower.HeartbeatSender = MagicMock()
sys.argv = [""]
sys.path[:0] = [os.path.join(os.path.dirname(os.path.dirname(__file__)), "project")]
flower.run_clientapp("127.0.0.1:1", "token", True, runtime_dependency_install=False)
"""
APP = """\
from flwr.app import ConfigRecord, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr_gossip import gossip_mod

client = ClientApp(mods=[gossip_mod])

@client.train()
def train(message, context):
    {}
"""
RAISE = "raise ValueError('Erika')"
STATUS = "RecordDict({'fitres.status': ConfigRecord({'code': 3, 'message': 'Erika'})})"


def sent_and_logged(folder, code, variables, program="flwr-clientapp"):
    files = {
        f"bin/{program}": PROGRAM,
        "project/pyproject.toml": "",
        "project/app.py": "from steps.work import client",
        "project/steps/work.py": code,
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, folder / "bin" / program]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert "sent: " in done.stdout, done.stderr
    return done.stdout.partition("sent: ")[2], done.stderr


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (f"import flwr_gossip\n{RAISE}", "ValueError (steps/work.py, line 2)"),
        (APP.format(RAISE), "ValueError (steps/work.py, line 9)"),
        (APP.format("return Message(Error(0, 'Erika'), reply_to=message)"), "an error reply"),
        (APP.format(f"return Message({STATUS}, reply_to=message)"), "an error reply"),
    ],
    ids=["import", "another strategy", "error reply", "status"],
)
def test_the_import_of_this_package_is_enough(tmp_path, code, expected):
    sent, logged = sent_and_logged(tmp_path, code, {})
    assert expected in sent and "Erika" not in sent and "Erika" in logged


@pytest.mark.parametrize(("code", "kind"), [(RAISE, "ValueError"), ("Erika is", "SyntaxError")])
def test_our_commands_also_cover_the_apps_first_line(tmp_path, monkeypatch, code, kind):
    own = "import sys; print('own sitecustomize', file=sys.stderr)"
    (tmp_path / "sitecustomize.py").write_text(own)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    sent, logged = sent_and_logged(tmp_path, code, startup_variables())
    assert sent == f"{kind} (steps/work.py, line 1); its text is only in the site's log\n"
    assert "Erika" in logged and logged.count("own sitecustomize") == 1


@pytest.mark.parametrize(
    ("program", "variables"), [("flwr-clientapp", {TRIAL_VARIABLE: "1"}), ("simulation.py", {})]
)
def test_a_local_trial_and_other_programs_keep_the_text(tmp_path, program, variables):
    sent, _ = sent_and_logged(tmp_path, APP.format(RAISE), variables | startup_variables(), program)
    assert "Erika" in sent
