"""Nodes that say what a test tells them to, in simulated time and without any connection."""

from contextlib import ExitStack, contextmanager
from functools import cache
from unittest.mock import patch

from flwr.app import ConfigRecord, Message, RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.flower_internals import set_message_id, set_task_identity
from flwr_gossip.server_free.messages import RECORD, JoinReply
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import read_request
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.support.names import naming
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.control import channel
from flwr_gossip.strategies.nodes import (
    arrivals,
    interims,
    joining,
    messenger,
    pending_messages,
    relays,
)
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.nodes.roster import Roster
from support.apps import play, quadratic_app
from support.message_fields import set_fields

NODES, ROUNDS = 4, 6


def site(partition, **changes):
    """Return the join reply of a site."""
    usual = {"num_partitions": NODES, "name": "", "peer": "127.0.0.1:1", "host": "a", "process": 1}
    return JoinReply(partition=partition, **usual | {"simulated": False} | changes)


def content_of(payload):
    """Return the content of a message with this payload."""
    return RecordDict({RECORD: ConfigRecord(payload.to_values())})


def report(**fields):
    """Return the content of a reply with these fields, which may be invalid."""
    content = content_of(Report())
    set_fields(content, **fields)
    return content


def play_with_changed(kind, change, strategy, rounds=1, **start):
    """Train two real clients, and apply ``change`` to the content of their replies of one kind."""

    class Changing(InProcessGrid):
        def call(self, message):
            reply = super().call(message)
            if reply.content[RECORD]["kind"] == kind:
                change(reply.content)
            return reply

    return play(strategy, quadratic_app(), 2, rounds, grid_type=Changing, **start)


@cache
def _first_request():
    app, seen = quadratic_app(), []
    app.on_message = lambda message: seen.append(dict(message.content[RECORD]))
    play(Gossip("ring", fraction_evaluate=0.0), app, NODES, ROUNDS)
    return read_request(next(one for one in seen if one["kind"] == "segment"))


def request_to(node, **changes):
    """Return a node's request to train all rounds on a ring."""
    return replace(_first_request(), **{"node": node, "last": ROUNDS} | changes)


class ScriptedNodes(channel.Channel):
    """A roster whose Flower node ids are its node numbers, with its channel and its clock.

    ``says`` maps each node that is online to the content or error with which it replies to all
    messages, or to None if it is silent. At first these are the join replies.
    """

    def __init__(self):
        super().__init__(object(), None)
        self.now = 0.0
        self.sent = []
        self.says = {node: content_of(site(node)) for node in range(NODES)}
        self.roster = Roster(self, [Member(node, site(node)) for node in range(NODES)])

    def monotonic(self):
        """Return the simulated time."""
        return self.now

    def sleep(self, seconds):
        """Let time pass, and fail instead of waiting forever."""
        self.now += seconds
        assert self.now < 1000, "this wait has no end"

    def get_node_ids(self):
        """Return the nodes that are online."""
        return list(self.says)

    def push_messages(self, messages):
        """Accept all messages."""
        for message in messages:
            set_message_id(message, str(len(self.sent)))
            self.sent.append(message)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        """Return the replies of the nodes that are not silent."""
        asked = [self.sent[int(one)] for one in message_ids]
        pairs = [(self.says.get(one.metadata.dst_node_id), one) for one in asked]
        return [Message(body, reply_to=one) for body, one in pairs if body is not None]

    def times_asked(self, node_id):
        """Return the number of messages to a node."""
        return sum(one.metadata.dst_node_id == node_id for one in self.sent)


@contextmanager
def scripted_nodes():
    """Yield the nodes, whose clock is then that of the code that waits for them."""
    _first_request()  # in real time
    with ExitStack() as stack:
        stack.enter_context(naming({}))
        stack.callback(set_task_identity, set_task_identity((1, 1, 1)))
        nodes = ScriptedNodes()
        for module in (arrivals, channel, interims, joining, messenger, pending_messages, relays):
            stack.enter_context(patch.object(module, "time", nodes))
        yield nodes
