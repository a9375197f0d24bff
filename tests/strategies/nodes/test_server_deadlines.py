"""How long the ServerApp waits for its nodes, on a clock that moves only while it waits."""

import math
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from flwr.app import ConfigRecord, Error, Message, RecordDict

from flwr_gossip.server_free.connectivity.outages import OUTAGE_S
from flwr_gossip.server_free.errors import NoNodesLeft, RosterError
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import (
    RECORD,
    ExchangeOptions,
    JoinReply,
    MissingModel,
    missing_to_table,
    read,
)
from flwr_gossip.server_free.messages.reports import MixFacts, Report
from flwr_gossip.server_free.messages.requests import RunAttempt, RunNodes, RunSetup, SegmentRequest
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.control.channel import Channel, ContactTimes
from flwr_gossip.strategies.control.machine.gate import Gate, GateStep
from flwr_gossip.strategies.control.machine.lease_config import LeaseConfig
from flwr_gossip.strategies.control.machine.outage import Outage
from flwr_gossip.strategies.loop import minimum
from flwr_gossip.strategies.nodes import interims, joining, messenger, pending_messages
from flwr_gossip.strategies.nodes.roster import Roster
from support.apps import play, quadratic_app

NODES = range(4)
FIRST_ID = 1000
TIMEOUT_S, CEILING_S = 100, 25
PLAN = Plan(from_spec("complete", len(NODES)), AllActive(len(NODES)), 20)
RUN = RunSetup(
    training="t",
    attempt=RunAttempt(key=b"k" * 32),
    plan_content=PlanContent.of(PLAN),
    options=ExchangeOptions(ceiling_s=CEILING_S),
    nodes=RunNodes(addresses=()),
    local="",
    signature=(),
    arrays_key="arrays",
    config_key="config",
)


class Nodes(Channel):
    """Nodes that follow a script, and the clock, on which each wait takes ``step_s``.

    ``replies`` is node -> (time, reply), and ``reports`` has (time, node, interim report).
    """

    def __init__(self, grid):
        super().__init__(grid, None)
        self.now, self.step_s = 0, 1
        self.replies, self.reports, self.outages, self.offline_at = {}, [], [], {}
        self.roster = Roster(self, [joining.Member(FIRST_ID + n, joined(n)) for n in NODES])
        self._sent = {}

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += self.step_s
        assert self.now < 2000 * self.step_s, "the wait does not end"

    def wait(self, message_ids, timeout_s):
        self.sleep(timeout_s)

    def contact_times(self):
        stood_s = sum(max(0, min(self.now, end) - start) for start, end in self.outages)
        is_out = any(start <= self.now < end for start, end in self.outages)
        return ContactTimes(-math.inf if is_out else self.now, stood_s)

    def get_node_ids(self):
        return [FIRST_ID + n for n in NODES if self.now < self.offline_at.get(n, math.inf)]

    def push_messages(self, messages):
        for message in messages:
            node = message.metadata.dst_node_id - FIRST_ID
            message.metadata.__dict__["_message_id"] = str(node)
            self._sent[node] = message
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        due = [(node, one) for node, (at, one) in self.replies.items() if at <= self.now]
        return [self._message(node, one) for node, one in due if str(node) in message_ids]

    def take_interim(self, message_ids):
        due = [self._message(node, one) for at, node, one in self.reports if at <= self.now]
        self.reports = [one for one in self.reports if one[0] > self.now]
        return due

    def _message(self, node, body):
        if not isinstance(body, Error):
            body = RecordDict({RECORD: ConfigRecord(body.to_values())})
        return Message(body, reply_to=self._sent[node])

    def order(self, last, leased=NODES, strategy_timeout_s=None):
        """Order the rounds from 11 to ``last``, and return the time at which the wait ends."""
        fields = {"run": RUN, "segment": "s", "first": 11, "last": last, "digest": ""}
        requests = {node: SegmentRequest(node=node, **fields) for node in NODES}
        outgoing = [(requests[n], Message(RecordDict(), FIRST_ID + n, "train")) for n in NODES]
        reports = interims.Interims(PLAN, range(11, last + 1), requests, leased.__contains__)

        sender = messenger.Messenger(self.roster, TIMEOUT_S, set())
        sender.exchange(outgoing, last, reports, 0.0, lambda _: None, strategy_timeout_s)
        return self.now


@pytest.fixture
def nodes(monkeypatch):
    with InProcessGrid(quadratic_app(), len(NODES)) as grid:  # messages need a run
        scripted = Nodes(grid)
        for module in (interims, joining, messenger, minimum, pending_messages):
            monkeypatch.setattr(module, "time", scripted)
        yield scripted


def joined(node):
    return JoinReply(
        partition=node, num_partitions=4, name="", peer="", host="", process=1, simulated=False
    )


def trained(round, without=(), kind="silent", of_round=11):
    """Return a report on a round; only node 0 can have been ``without`` some nodes' models."""
    missing = [MissingModel(of_round, one, one, 0, 0, kind, "no sign", "own") for one in without]
    mixings = MixFacts(missing_models=missing_to_table(missing))
    return Report(rounds=[round], reached=round, mixings=mixings)


CRASHED = Error(ErrorCode.CLIENT_APP_CRASHED, "it died")


# ----- the wait for the replies to an order


@pytest.mark.parametrize(
    ("last", "leased", "ends_at"),
    [(10, (), 100), (11, (), 100), (12, (), 200), (15, (), 500), (15, [1], 500), (15, NODES, 100)],
)
def test_each_round_that_cannot_be_reported_gets_the_timeout(nodes, last, leased, ends_at):
    assert nodes.order(last, leased) == ends_at
    assert nodes.roster.absent() == dict.fromkeys(NODES, "no reply within timeout=100 s")


def test_only_the_leases_of_silent_nodes_matter(nodes):
    nodes.replies = {0: (30, CRASHED)}
    assert nodes.order(15, leased=[1, 2, 3]) == 100


@pytest.mark.parametrize(("leased", "rounds_left"), [(NODES, 1), ([0, 1], 3)])
def test_the_time_counts_from_the_latest_report_of_a_round(nodes, leased, rounds_left):
    nodes.reports = [(90, 0, trained(11)), (180, 0, trained(12)), (200, 1, trained(11))]
    assert nodes.order(15, leased) == 200 + rounds_left * TIMEOUT_S


@pytest.mark.parametrize("round", [11, 15, 16])
def test_a_repeated_or_impossible_report_gains_no_time_nor_do_later_ones(nodes, round):
    nodes.reports = [(10, 0, trained(11)), (50, 0, trained(round)), (60, 0, trained(12))]
    assert nodes.order(15) == 110


@pytest.mark.parametrize(("last", "ends_at"), [(11, 100), (12, 160), (15, 160)])
def test_a_reply_leaves_the_others_one_round_but_never_prolongs_a_single_one(nodes, last, ends_at):
    nodes.replies = {0: (60, trained(last))}
    assert nodes.order(last, leased=()) == ends_at
    assert nodes.roster.live == {0}


@pytest.mark.parametrize(("at", "ends_at", "num_live"), [(7, 7, 4), (100, 100, 4), (101, 100, 3)])
def test_a_reply_counts_until_the_deadline(nodes, at, ends_at, num_live):
    nodes.replies = dict.fromkeys(NODES, (1, trained(11))) | {3: (at, trained(11))}
    assert nodes.order(11) == ends_at
    assert len(nodes.roster.live) == num_live


def test_replies_count_that_came_while_the_server_app_was_suspended(nodes):
    def suspended(message_ids):
        nodes.now = 500
        return []

    nodes.take_interim = suspended
    nodes.replies = dict.fromkeys(NODES, (50, trained(11)))
    nodes.order(11)
    assert not nodes.roster.failures


def test_a_node_that_goes_offline_is_not_waited_for(nodes):
    nodes.replies, nodes.offline_at = dict.fromkeys([0, 1, 2], (1, trained(11))), {3: 20}
    assert nodes.order(11) == 20
    assert nodes.roster.cut_off == {3}


@pytest.mark.parametrize("own_s", [30, 130])
def test_a_node_that_misses_the_timeout_of_a_project_s_strategy_stays_live(nodes, own_s):
    assert nodes.order(11, strategy_timeout_s=own_s) == own_s
    assert nodes.roster.live == set(NODES)
    assert nodes.roster.failures[0] == [f"no reply within timeout={own_s} s"]


@pytest.mark.parametrize(
    ("outages", "ends_at"),
    [([(-90, -10)], 100), ([(-90, 30)], 130), ([(50, 350)], 400), ([(10, 20), (105, 125)], 130)],
)
def test_only_the_outages_during_a_wait_prolong_it(nodes, outages, ends_at):
    nodes.outages = outages
    assert nodes.order(11) == ends_at


@pytest.mark.parametrize(
    ("silent", "report", "ends_at"),
    [
        ({3}, trained(11, without=[3]), 15),
        ({2, 3}, trained(11, without=[2, 3]), 15),
        ({2, 3}, trained(11, without=[3]), 100),
        ({1, 2, 3}, trained(11, without=[1, 2, 3]), 100),
        ({3}, trained(11, without=[2, 3], of_round=10), 15),
        ({3}, trained(11, without=[3], of_round=9), 100),
        ({3}, trained(11, without=[3], kind="gone"), 15),
        ({3}, trained(11, without=[3], kind="gone", of_round=10), 100),
        ({3}, trained(11, without=[3], kind="dropped"), 100),
    ],
)
def test_the_wait_ends_early_only_for_a_minority_that_is_dead_now(nodes, silent, report, ends_at):
    nodes.replies = dict.fromkeys(set(NODES) - silent, (1, trained(11))) | {0: (10, report)}
    assert nodes.order(11) == ends_at
    assert nodes.roster.absent().keys() == silent


def test_a_node_that_is_reported_dead_gets_its_last_seconds_again_after_an_outage(nodes):
    nodes.replies = {0: (10, trained(11, without=[3])), 1: (1, trained(11)), 2: (1, trained(11))}
    nodes.outages = [(12, 60)]
    assert nodes.order(11) == 65


def test_an_order_outlives_its_rounds_and_tells_clients_how_long_to_wait():
    timeout_s, sent = 100_000, []  # more than Flower's own time to live
    app = quadratic_app()
    app.on_message = lambda one: sent.append((one.metadata.ttl, dict(one.content[RECORD].items())))
    strategy = Gossip(rounds_per_message=4, peer_timeout=77, fraction_evaluate=0.0)
    play(strategy, app, 2, 4, grid={"max_workers": 2}, timeout=timeout_s)
    lengths = set()
    for ttl_s, values in sent:
        if values["kind"] == SegmentRequest.KIND:
            request = read(SegmentRequest, values, "the ServerApp")
            lengths.add(length := max(1, request.last - request.first + 1))
            assert ttl_s > length * timeout_s
            assert request.run.options.silence_s == 77
            assert request.run.options.ceiling_s == timeout_s / 4
    assert max(lengths) == 4


# ----- the waits for enough nodes


@pytest.mark.parametrize(
    ("offline", "timeout_s", "ends_at"),
    [([2, 3], 100, 100), ([3], 100, 100), ([], 100, 300), ([], 400, 1000)],
)
def test_joining_takes_longer_only_if_busy_nodes_would_be_enough(
    nodes, offline, timeout_s, ends_at
):
    nodes.step_s, nodes.offline_at = 10, dict.fromkeys(offline, 0)
    nodes.replies = {node: (20, joined(node)) for node in (0, 1)}
    with pytest.raises(RosterError, match=r"2 node\(s\) were ready"):
        joining.assemble(nodes, 4, timeout_s)
    assert nodes.now == ends_at


@pytest.mark.parametrize(("at", "ends_at", "count"), [(40, 40, 4), (101, 100, 3)])
def test_a_node_beyond_the_minimum_has_the_join_timeout(nodes, at, ends_at, count):
    nodes.replies = {node: (at if node == 3 else 1, joined(node)) for node in NODES}
    assert len(joining.assemble(nodes, 3, 100)) == count
    assert nodes.now == ends_at


@pytest.mark.parametrize(("busy_s", "ends_at"), [(1, 100), (250, 252)])
def test_a_majority_has_its_time_although_a_site_is_offline(nodes, busy_s, ends_at):
    nodes.offline_at = {3: 0}
    nodes.replies = {n: (busy_s + n, joined(n)) for n in range(3)}
    assert len(joining.assemble(nodes, None, 100, can_begin_with=lambda count: True)) == 3
    assert nodes.now == ends_at


def test_the_join_timeout_of_a_resumed_run_begins_when_it_could_go_on(nodes):
    nodes.replies, nodes.offline_at = {0: (1, joined(0)), 1: (251, joined(1))}, {2: 0, 3: 0}
    earlier = [joined(node) for node in NODES]
    found, _ = joining.reassemble(nodes, earlier, NODES, 100, lambda there: len(there) < 2)
    assert (list(found), nodes.now) == ([0, 1], 350)


def lacking_a_node(nodes, back_at=math.inf):
    """Return the ``Minimum`` of a run that needs all its nodes, and has just lost one."""
    spec = SimpleNamespace(min_nodes=4, resumed=0, settings=SimpleNamespace(join_timeout=20))
    run = Mock(roster=nodes.roster, state=SimpleNamespace(last=10))
    run.spec, run.planner.arrivals.admits, run.runtime.unreached = spec, False, set
    watch = minimum.Minimum(run, lambda: None, lambda: False)
    run.runtime.unreached = lambda: {3} if nodes.now < back_at else set()
    return watch


@pytest.mark.parametrize(
    ("outages", "back_at", "stop_at", "ends_at"),
    [([], 99, 99, 20), ([(5, 35)], 99, 99, 50), ([], 7, 99, 7), ([], 99, 9, 9)],
)
def test_the_wait_for_the_minimum_ends_by_timeout_return_or_stop(
    nodes, outages, back_at, stop_at, ends_at
):
    nodes.outages, saved_at = outages, []
    watch = lacking_a_node(nodes, back_at)
    watch.save_models = lambda: saved_at.append(nodes.now)
    watch.is_stopped = lambda: nodes.now >= stop_at
    goes_on = watch.await_nodes()
    assert (nodes.now, saved_at, goes_on) == (ends_at, [0], ends_at < stop_at)


def test_the_minimum_is_awaited_once_for_each_shortage_that_can_end(nodes):
    watch = lacking_a_node(nodes, back_at=0)
    for num_live, ends_at in [(3, 20), (2, 20), (4, 20), (3, 40), (4, 40)]:
        nodes.roster.live = set(range(num_live))
        watch.await_nodes()
        assert nodes.now == ends_at
    nodes.roster.remove([3])
    watch.await_nodes()
    assert nodes.now == 40


# ----- the waits for leases, and in an outage


@pytest.mark.parametrize(
    ("timeout_s", "peer_timeout_s", "for_leases", "of_clients"),
    [(60, 2, (150, 660), (10, 20, 120)), (3600, 90, (900, 4200), (90, 180, 180))],
)
def test_the_times_of_leases_grow_with_the_options(
    timeout_s, peer_timeout_s, for_leases, of_clients
):
    terms = LeaseConfig(timeout_s, peer_timeout_s, None)
    assert (terms.longest_wait_s, terms.turn_s) == for_leases
    assert (terms.call_s, terms.hung_up_s, terms.silence_s) == of_clients


@pytest.mark.parametrize(
    ("holding", "ends_at"),
    [((), 900), (range(200, 999), 350), ({*range(51), *range(400, 999)}, 500)],
)
def test_only_the_time_in_which_a_run_holds_leases_shortens_its_turn(holding, ends_at):
    gate = Gate({0, 1}, longest_s=150, deadline=900, random=Random(0))
    steps = [gate.step(now, int(now in holding), 1) for now in range(999)]
    assert steps.index(GateStep.GIVE_UP) == ends_at


def test_leases_are_released_after_their_transfer_and_a_patience_that_doubles():
    gate = Gate({0, 1}, 900, 900, SimpleNamespace(uniform=min), transfer_s=7)
    released = [now for now in range(200) if gate.step(now, 1, 1) == GateStep.RELEASE]
    assert released == [7 + 20, 28 + 7 + 40, 76 + 7 + 80]


def end_of_outage(heard_from, has_lines=True, is_stopped=False):
    """Return when an outage ends; ``heard_from`` is time -> how many of four nodes are heard."""
    outage, heard = Outage(0, 1e9, "no node is heard", has_lines), 0
    for now in range(0, int(2 * OUTAGE_S), 10):
        heard = heard_from.get(now, heard)
        outage.follow(now, ["a node"] * (4 - heard), heard, heard >= 2, is_stopped)
        if outage.is_over:
            return now
    return None


def test_after_an_outage_the_last_nodes_get_about_as_long_as_it_has_lasted():
    assert end_of_outage({50: 2}) == 50 + 50 + 30
    assert end_of_outage({50: 2, 70: 4}) == 70
    assert end_of_outage({50: 2, 70: 1, 500: 3}) == 500 + 180


def test_an_outage_has_a_limit():
    assert end_of_outage({0: 1}) == OUTAGE_S
    assert end_of_outage({0: 1}, has_lines=False) == 600
    assert end_of_outage({0: 1}, is_stopped=True) == 30
    with pytest.raises(NoNodesLeft):
        end_of_outage({}, has_lines=False)
