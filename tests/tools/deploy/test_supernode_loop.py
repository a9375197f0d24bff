"""Flower's own loop of a SuperNode, with a few functions in place of its SuperLink and its apps."""

import hashlib
import os
import subprocess
import sys
import time
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest
from flwr.app import Message, Metadata, RecordDict
from flwr.supercore.corestate import in_memory_corestate
from flwr.supercore.fab import Fab
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from flwr.supercore.object_store import ObjectStoreFactory
from flwr.supercore.run import Run
from flwr.supernode import start_client_internal as flower
from flwr.supernode.nodestate import NodeStateFactory

from flwr_gossip.clients.startup import startup_variables
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.flower_internals.admission import admit_runs, sign
from flwr_gossip.server_free.flower_internals.supernode import SuperNodeLoop
from flwr_gossip.server_free.support.process_tree import ProcessStatus
from flwr_gossip.tools.deploy import app_starts
from support.local_servers import FLOWER

SERVER_APP, THIS_SITE, OTHER_SITE, RUN = 1, 5, 6, 7
STEP_S = 3.0
EMPTY_HASH = hashlib.sha256().hexdigest()


def message_from(sender):
    metadata = Metadata(RUN, "", sender, THIS_SITE, "", "", time.time(), 3600, "train")
    message = Message(content=RecordDict(), metadata=metadata)
    vars(metadata)["_message_id"] = message.object_id
    return message


class Node:
    def __init__(self, monkeypatch, approve=lambda: None):
        for name in ("_pull_and_store_message", "_push_messages"):  # to undo the patch
            monkeypatch.setattr(flower, name, getattr(flower, name))
        monkeypatch.setattr(flower, "get_fused_config_from_fab", lambda *_: {})
        now, self.skipped = in_memory_corestate.now, timedelta()
        monkeypatch.setattr(in_memory_corestate, "now", lambda: now() + self.skipped)
        self.loop, stores = SuperNodeLoop(), ObjectStoreFactory()
        approve()
        self.loop.patch()
        self.state, self.store = NodeStateFactory(stores).state(), stores.store()
        self.state.set_node_id(THIS_SITE)
        self.waiting, self.objects, self.said = [], {}, []
        self.starts = app_starts.AppStarts(self.loop, self.said.append)

    def offer(self, header, body):
        """Queue a message. The SuperLink has checked its ``header``, and passes on its ``body``."""
        vars(header.metadata)["_message_id"] = body.object_id
        self.waiting.append((header, get_object_tree(body)))
        self.objects |= get_all_nested_objects(body)

    def pull(self):
        return flower._pull_and_store_message(
            state=self.state,
            object_store=self.store,
            node_config={},
            receive=lambda: self.waiting[0] if self.waiting else None,
            get_run=lambda run_id: replace(Run.create_empty(run_id), fab_hash=EMPTY_HASH),
            get_fab=lambda fab_hash, run_id: Fab(fab_hash, b"", {}),
            pull_object=lambda run_id, name: self.objects[name].deflate(),
            confirm_message_received=lambda run_id, name: self.waiting.pop(0),
            trusted_entities=None,
        )

    def launch(self):
        """Take a message of the ServerApp; return it, its task and the token of its ClientApp."""
        message = message_from(SERVER_APP)
        self.offer(message, message)
        self.pull()
        (task,) = self.state.get_tasks(statuses=["pending"])
        return message, task.task_id, self.state.claim_task(task.task_id)

    def wait(self, seconds, app=None):
        """Let time pass, in which the process ``app`` is starting."""
        tree = [ProcessStatus(1, 0, "python", "S", 1), ProcessStatus(2, 1, "superexec", "S", 1)]
        tree += [ProcessStatus(app, 2, "flwr-clientapp", "R", 1)] if app else []
        for _ in range(int(seconds / STEP_S)):
            self.skipped += timedelta(seconds=STEP_S)
            self.starts.check(tree, STEP_S)

    def push(self):
        send = Mock(return_value=(set(), "session"))
        flower._push_messages(state=self.state, object_store=self.store, send=send, push_object=0)
        return [call.args[0] for call in send.call_args_list]


needs_our_reply = pytest.mark.skipif(FLOWER < (1, 47), reason="this Flower replies itself")


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


@pytest.mark.parametrize("claimed", [OTHER_SITE, SERVER_APP])
def test_another_sites_message_starts_no_app_and_blocks_nothing(node, claimed):
    node.offer(message_from(OTHER_SITE), message_from(claimed))
    assert node.pull() is None
    assert not (node.waiting or node.state.get_tasks())
    node.offer(message_from(OTHER_SITE), message_from(claimed))
    node.offer(message_from(SERVER_APP), message_from(SERVER_APP))
    assert node.pull() == RUN
    assert len(node.state.get_tasks()) == 1


def test_a_site_with_an_approved_app_checks_the_sender_too(monkeypatch, caplog):
    decide = Mock()
    node = Node(monkeypatch, lambda: admit_runs(sign(b"", "us/app", "1.0"), decide))
    node.offer(message_from(OTHER_SITE), message_from(SERVER_APP))
    assert node.pull() is None
    assert not (node.waiting or decide.called or "removed or changed" in caplog.text)


@pytest.mark.slow
def test_the_supernode_of_the_command_supernode_has_the_same_loop(tmp_path):
    script = tmp_path / "flower-supernode"
    script.write_text(
        "from flwr.supernode.start_client_internal import _pull_and_store_message as pull\n"
        "print(pull.func.__module__)"
    )
    variables = os.environ | startup_variables()
    said = subprocess.check_output([sys.executable, script], env=variables, text=True)
    assert said.strip() == SuperNodeLoop.__module__


@needs_our_reply
def test_a_dead_app_gets_one_reply_and_leaves_no_message_for_the_next(node):
    message, task, _ = node.launch()
    node.state.activate_task(task)
    node.wait(70)
    (reply,) = node.push()
    assert reply.error.code == ErrorCode.CLIENT_APP_CRASHED
    assert reply.metadata.reply_to_message_id == message.metadata.message_id
    assert node.state.get_messages(dst_node_id=THIS_SITE) == []
    assert node.push() == []


@needs_our_reply
def test_an_app_that_has_replied_gets_no_second_reply(node):
    message, task, _ = node.launch()
    flower._insert_message(Message(RecordDict(), reply_to=message), message, node.state, node.store)
    node.loop.fail(task)
    assert [reply.has_error() for reply in node.push()] == [False]


@pytest.mark.parametrize(("seconds", "num_texts"), [(20, 0), (300, 1)])
def test_a_slow_app_keeps_its_token_so_that_no_other_is_launched(node, seconds, num_texts):
    _, task, token = node.launch()
    node.wait(seconds, app=3)
    assert node.state.get_task_by_token(token).task_id == task
    assert node.state.activate_task(task)
    assert len(set(node.said)) == num_texts


@pytest.mark.parametrize("hangs", [False, True])
def test_an_app_that_never_imports_flower_is_not_launched_again(node, hangs, monkeypatch):
    monkeypatch.setattr(app_starts, "os", Mock())
    node.launch()
    node.wait(app_starts.LONGEST_S if hangs else 30, app=3 if hangs else None)
    assert [task.status.status for task in node.state.get_tasks()] == ["finished"]
    assert ("is ended" if hangs else "has died") in node.said[-1]
    assert [call.args[0] for call in app_starts.os.kill.call_args_list] == [3] * hangs
    assert [reply.error.code for reply in node.push()] == [ErrorCode.CLIENT_APP_CRASHED]
