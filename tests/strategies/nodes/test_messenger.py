"""How long the ServerApp waits for replies, and whom it then takes for absent."""

import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from flwr.app import Error, Message, MetricRecord, RecordDict

from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.connectivity.backoff import PATIENCE, Backoff
from flwr_gossip.server_free.errors import NoNodesLeft, PeerUnreachable
from flwr_gossip.server_free.messages import MissingModel, missing_to_table
from flwr_gossip.server_free.reachability import Probed, Unreachable
from flwr_gossip.strategies.loop.accounting import warn_of_large_records
from flwr_gossip.strategies.loop.minimum import Minimum
from flwr_gossip.strategies.loop.preparation import connect, readmit
from flwr_gossip.strategies.nodes.arrivals import RosterChange
from flwr_gossip.strategies.nodes.initial_broadcast import InitialBroadcast
from flwr_gossip.strategies.nodes.interims import Interims
from flwr_gossip.strategies.nodes.messenger import Messenger
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from flwr_gossip.strategies.nodes.relays import CHECK_S, Relays
from flwr_gossip.strategies.nodes.retries import Retries
from support.apps import initial
from support.scripted_nodes import NODES, content_of, report, request_to, site

TIMEOUT_S = 20


def exchange(nodes, says, last=1, **options):
    """Order round 1. The nodes that are online and not in ``says`` train it."""
    nodes.says = dict.fromkeys(nodes.says, report(rounds=[1])) | says
    requests = {node: request_to(node, last=1) for node in range(NODES)}
    outgoing = [(one, Message(RecordDict(), node, "train")) for node, one in requests.items()]
    interims = Interims(requests[0].run.plan, range(1, 2), requests, lambda node: False)
    messenger = Messenger(nodes.roster, TIMEOUT_S, set())
    return messenger.exchange(outgoing, last, interims, 0, lambda underway: None, **options)


def missed(holder, kind="silent", round=1):
    return MissingModel(round, holder, holder, 0, 0, kind, "no sign of life", "own model")


def missing(*models):
    return report(rounds=[1], returned=[], missing_models=missing_to_table(models))


def test_a_silent_node_is_absent_after_the_timeout(nodes):
    assert list(exchange(nodes, {3: None}).reports) == [0, 1, 2]
    assert nodes.roster.absent() == {3: "no reply within timeout=20 s"}
    assert TIMEOUT_S <= nodes.now < TIMEOUT_S + 1


def test_a_node_that_misses_only_the_strategys_timeout_stays(nodes):
    exchange(nodes, {3: None}, strategy_timeout_s=2)
    assert nodes.roster.failures == {3: ["no reply within timeout=2 s"]}
    assert nodes.roster.is_complete and nodes.now < 3


def test_a_node_that_is_offline_is_not_waited_for(nodes):
    del nodes.says[3]
    exchange(nodes, {})
    assert (nodes.roster.cut_off, nodes.now) == ({3}, 0)


@pytest.mark.parametrize(("dead", "waited_s"), [([3], 5), ([1, 2, 3], TIMEOUT_S)])
def test_a_node_is_believed_that_few_others_are_dead_but_not_most(nodes, dead, waited_s):
    exchange(nodes, {0: missing(*map(missed, dead)), **dict.fromkeys(dead)})
    assert waited_s <= nodes.now < waited_s + 1
    assert nodes.roster.absent() == dict.fromkeys(dead, "no sign of life")


def test_a_reply_counts_that_came_while_the_serverapp_was_suspended(nodes):
    nodes.says[0], pending, replies = None, PendingMessages(nodes), []
    pending.push([Message(RecordDict(), 0, "train")])
    for arrived in pending.poll(1):
        replies += arrived
        nodes.sleep(100)
        nodes.says[0] = report()
    assert len(replies) == 1


def test_a_reply_of_a_node_that_was_not_asked_is_ignored(nodes):
    stray, pull = Message(report(), reply_to=Message(RecordDict(), 9, "train")), nodes.pull_messages
    nodes.pull_messages = lambda ids: [stray, *pull(ids)]
    assert list(exchange(nodes, {}).replies) == [0, 1, 2, 3]


def test_a_late_training_that_began_without_its_model_does_not_count(nodes):
    answers = exchange(nodes, {0: missing(missed(1, "dropped"))}, last=4)
    assert list(answers.reports) == [1, 2, 3]
    assert "it began so late" in nodes.roster.failures[0][0]


def test_a_failure_is_cut_to_one_printable_line(nodes):
    exchange(nodes, {0: report(failure="\x1b[2J\n" * 3000)})
    reason = nodes.roster.absent()[0]
    assert reason.isprintable() and len(reason) < 5000


def test_a_model_that_a_site_cannot_save_is_in_the_log(nodes, caplog):
    exchange(nodes, {0: report(about_saving="the disk is full")})
    assert "the disk is full" in caplog.text


def test_only_recent_silence_shows_that_a_node_is_dead(nodes):
    cases = {("silent", 2): False, ("silent", 3): True, ("gone", 3): False, ("gone", 4): True}
    for (kind, round), is_dead in (cases | {("dropped", 4): False}).items():
        nodes.roster.start_exchange(3)
        nodes.roster.add_report(0, [missed(1, kind, round)], Probed())
        assert bool(nodes.roster.reported_dead()) == is_dead


def test_a_node_is_not_dead_because_one_that_never_reached_it_says_so(nodes):
    roster, failed = nodes.roster, Probed(unreachable=(Unreachable(0, 1, "a:1", "refused", ""),))
    roster.add_report(0, [missed(1)], failed)
    assert roster.reported_dead() == {}
    roster.add_report(0, [], Probed(reached=(1,)))
    roster.add_report(0, [], failed)
    assert roster.reported_dead() == {1: "no sign of life"}


def test_a_run_ends_when_its_last_node_is_gone(nodes):
    nodes.roster.remove([1, 2, 3])
    nodes.roster.check_alive()
    nodes.roster.mark_absent(0, "no power")
    with pytest.raises(NoNodesLeft, match=r"no power\n.*removed by the operator"):
        nodes.roster.check_alive()


def test_a_simulation_ends_when_most_nodes_have_died_with_a_process(nodes):
    for node in range(3):
        nodes.roster.check_alive()
        nodes.roster.mark_absent(node, "ActorDiedError")
    for end in (nodes.roster.check_alive, nodes.roster.give_up):
        with pytest.raises(NoNodesLeft, match="lack of memory"):
            end()


def test_nodes_that_keep_crashing_pause_unless_all_do(nodes):
    crashing = Backoff(PATIENCE, 1, paused_until=9, has_crashed=True)
    retries, live, plan = Retries(nodes.roster), nodes.roster.live, request_to(0).run.plan
    one, everyone = {0: crashing}, dict.fromkeys(live, crashing)
    assert retries.without_crashing(one, live, 6, 20) == {1, 2, 3}
    assert retries.without_crashing(everyone, live, 6, 20) == live
    assert [retries.last_round(plan, failing, 2, 6) for failing in (one, everyone)] == [2, 6]


def test_only_invalid_models_from_all_nodes_end_a_run_that_has_trained(nodes, caplog):
    retries, plan = Retries(nodes.roster, has_trained=True), request_to(0).run.plan
    failing = dict.fromkeys(range(NODES), Backoff(PATIENCE, 1))
    for is_invalid in (True, False):
        says = dict.fromkeys(failing, report(failed_rounds={1: "failed"}, is_invalid=is_invalid))
        failing = retries.add_segment(plan, failing, exchange(nodes, says))
        assert retries.is_hopeless(failing) == is_invalid
    assert caplog.text.count("No node has completed round 1") == 1


def test_only_a_valid_answer_shows_that_a_node_has_the_initial_model(nodes, caplog):
    nodes.says = {0: report(), 1: Error(0, "no power"), 2: RecordDict(), 3: None}
    requests = {node: request_to(node) for node in range(NODES)}
    model, signature = SimpleNamespace(shared=initial()), requests[0].run.signature
    spec = SimpleNamespace(timeout_s=TIMEOUT_S, initial=model, signature=signature)
    assert InitialBroadcast(nodes.roster, spec, requests, []).run(math.inf, requests) == {0}
    assert "so the server sends it: no power" in caplog.text
    assert nodes.now < TIMEOUT_S


def test_a_run_begins_if_few_sites_cannot_use_the_relay(nodes, caplog):
    nodes.says |= {0: content_of(site(0, failure="refused")), 1: Error(0, "no power"), 2: None}
    Relays(nodes.roster, {}).check(lambda: False)
    assert "node 0 cannot use: refused" in caplog.text
    assert nodes.now < CHECK_S + 1


@pytest.mark.parametrize(("may_wait", "waited_s"), [(False, 0), (True, 20)])
def test_a_run_ends_if_half_of_the_sites_cannot(nodes, monkeypatch, may_wait, waited_s):
    monkeypatch.setattr(outages, "OUTAGE_S", 20)
    nodes.says |= {node: content_of(site(node, failure="refused")) for node in (0, 1)}
    with pytest.raises(PeerUnreachable, match="cannot use: refused"):
        Relays(nodes.roster, {}).check(lambda: may_wait)
    assert nodes.now == waited_s


def test_a_reply_that_a_strategy_has_turned_into_an_error_has_no_metrics(nodes):
    answers, messenger = exchange(nodes, {}), Messenger(nodes.roster, TIMEOUT_S, set())
    failed = Message(Error(0, "rejected"), reply_to=nodes.sent[0])
    assert messenger.metrics_by_round(answers, [failed]) == {}


def test_records_of_the_size_of_a_model_are_named_also_beside_invalid_ones(nodes, caplog):
    answers = replace(exchange(nodes, {0: report(rounds=[1])}), bytes_through_server=10**6)
    answers.replies[0].content["metrics"] = MetricRecord({"loss": [1.0, 2.0]})
    answers.reports[1].train_records[1] = RecordDict({"own": MetricRecord({"w": [0.5] * 3000})})
    warn_of_large_records(answers, 1000, set())
    assert "The train function of node 1 returns" in caplog.text


@pytest.mark.parametrize("step", [lambda run: connect(run, Mock()), readmit])
def test_no_segment_is_prepared_without_nodes(nodes, step):
    plan, run = request_to(0).run.plan, Mock(roster=nodes.roster)
    run.state, run.roster.connections = Mock(plan=plan, last=1), Mock()
    run.planner.first_averagers.return_value = set(range(NODES))
    run.splits.leave_out_still_apart.return_value = set()
    run.planner.arrivals.poll.return_value = RosterChange(plan, set(range(NODES)), [], set())
    nodes.roster.remove(range(NODES))
    with pytest.raises(NoNodesLeft):
        step(run)


def test_rounds_that_were_trained_below_the_minimum_are_named(nodes, caplog):
    run = Mock(roster=nodes.roster, runtime=Mock(unreached=set))
    run.spec, run.state.plan = Mock(min_nodes=NODES), request_to(0).run.plan
    minimum = Minimum(run, lambda: None, lambda: False)
    nodes.roster.mark_absent(3, "no power")
    lacking = [missed(3, round=round) for round in (1, 2)]
    minimum.check_segment(1, Mock(missing=lacking, recipients=range(NODES), last=2))
    assert "has trained round 2 with fewer nodes" in caplog.text
