"""The operator sees which site is at fault, by its name."""

import logging
import re
import time
from types import SimpleNamespace

import pytest
from flwr.app import Error, Message, RecordDict
from flwr.serverapp.strategy import FedAvg
from msgspec.structs import replace

from flwr_gossip import Gossip, serverless
from flwr_gossip.server_free.errors import ModError, NoNodesLeft, RosterError
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.messages.reports import Measured, Report, TrafficFacts, TrainFacts
from flwr_gossip.server_free.peers.server import store
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.display import RunProgress
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.rows import EventRow, SegmentRow, to_line
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.sites.invited import (
    RECORD_VARIABLE,
    CoordinatorRecord,
    InvitedSite,
    read_status,
)
from flwr_gossip.server_free.support.logs import node_list
from flwr_gossip.server_free.support.names import naming, with_names
from flwr_gossip.server_free.support.versions import plugin_version
from flwr_gossip.strategies.control.superlink import joining_first_model
from flwr_gossip.strategies.nodes.client_errors import at_first_contact
from flwr_gossip.strategies.nodes.health import SiteHealth
from flwr_gossip.strategies.nodes.joining import Member, assemble, reassemble, send_join_requests
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from flwr_gossip.tools.cli.run_commands import make_report
from flwr_gossip.tools.deploy.sites import site_table
from flwr_gossip.tools.supervisor.flwr_cli import Flwr
from support.apps import Crash, deployed, initial, over_grpc, peers, play, quadratic_app
from support.patience import wait_until

NAMES = ["paris", "nord-OST", "oslo"]
NAMED = {"node_config": lambda node: {"peer-name": NAMES[node]}}
MEMBERS = [
    Member(
        1000 + node,
        JoinReply(
            partition=node,
            num_partitions=3,
            name=name,
            peer="a:1",
            host="",
            process=0,
            simulated=False,
        ),
    )
    for node, name in enumerate(NAMES)
]


@pytest.fixture
def record(tmp_path, monkeypatch):
    path = tmp_path / "coordinator.json"
    sites = {name: InvitedSite(node, 3, 1000 + node) for node, name in enumerate(NAMES)}
    CoordinatorRecord("127.0.0.1:1", "127.0.0.1:2", sites).write(path)
    monkeypatch.setenv(RECORD_VARIABLE, str(path))
    return path


@pytest.fixture(autouse=True)
def whole_log(caplog):
    caplog.set_level(logging.INFO, "flwr")


def failing_at(*nodes):
    def before_train(node, round):
        if node in nodes:
            raise ValueError("bad labels")

    return quadratic_app(before_train=before_train)


@pytest.mark.slow
def test_a_site_has_one_name_everywhere(record, tmp_path, caplog):
    folder = tmp_path / "run"
    result = play(Gossip("ring", folder=folder), failing_at(1), 3, 6, grid=NAMED)
    run = read_run(folder)
    watch = RunProgress(run.config)
    watch.update(run.segments[:1])
    with (folder / "metrics.jsonl").open("a") as rows:
        rows.write(to_line(SegmentRow(6, 6, 1.0, 3, relayed=[(0, 2, 100)])))
    make_report([folder])
    page = (folder / "report.html").read_text()
    for text in (caplog.text, str(result.verdict), repr(result), watch.line(), page):
        assert "nord-OST" in text
        assert not re.findall(r"[Nn]odes? \d.*|peer-name|Nord", text)
    assert "oslo to paris (100 B)" in page
    assert result.failures.keys() == {1} and result.verdict.left_out == (1,)
    assert node_list([1]) == "node 1"  # the names have ended with their run

    with naming({3: "lima"}):
        joined = EventRow(Event.now("join", 7, [3]))
    watch.update([joined, SegmentRow(7, 9, 1.0, 4, _slow=(3,))])
    assert "slow: lima (end local updates after the same time)" in watch.line()


def test_an_error_has_the_names(record):
    with pytest.raises(NoNodesLeft, match=r"paris, nord-OST and oslo: .*bad labels"):
        play(Gossip("ring"), failing_at(0, 1, 2), 3, 2, grid=NAMED)


def test_a_reported_reason_gets_names_but_the_users_error_stays():
    reason = "{0}'s peer says about the model of round 2, slot 1, {0}: KeyError: node 1 has no edge"
    with naming({1: "oslo"}):
        assert with_names(reason.format("node 1")) == reason.format("oslo")


class OneBroken(InProcessGrid):
    """The app of the second node cannot be imported."""

    def pull_messages(self, message_ids):
        error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, "OSError: disk full")
        return [
            Message(error=error, metadata=one.metadata) if one.metadata.src_node_id == 1001 else one
            for one in super().pull_messages(message_ids)
        ]


@pytest.mark.parametrize("minimum", [None, 3])
def test_a_failed_start_names_the_site_and_its_error(record, minimum):
    with (
        OneBroken(quadratic_app(), 3, **NAMED) as grid,
        pytest.raises(ModError, match=r"^nord-OST failed at first contact: OSError: disk full"),
    ):
        assemble(grid, minimum, 600.0)


@pytest.mark.parametrize("config", [NAMED, {}])
def test_a_run_begins_without_that_site_if_its_minimum_allows(record, config, caplog):
    with OneBroken(quadratic_app(), 3, **config) as grid:
        assert [one.node_id for one in assemble(grid, 2, 600.0)] == [1000, 1002]
    assert "nord-OST failed at first contact: OSError: disk full" in caplog.text
    assert "begins with 2 sites; not ready: nord-OST" in caplog.text


class OneRefusing(InProcessGrid):
    """The SuperNode of the second node refuses the app."""

    is_online = True
    num_refusals = 0

    def get_node_ids(self):
        return [one for one in super().get_node_ids() if self.is_online or one != 1001]

    def pull_messages(self, message_ids):
        replies = list(super().pull_messages(message_ids))
        for place, reply in enumerate(replies):
            if reply.metadata.src_node_id == 1001:
                error = Error(ErrorCode.INVALID_FAB, "The FAB could not be verified.")
                replies[place] = Message(error=error, metadata=reply.metadata)
                self.num_refusals += 1
        return replies


def test_a_run_that_needs_a_refusing_site_ends_with_its_name(record):
    with (
        OneRefusing(quadratic_app(), 3, **NAMED) as grid,
        pytest.raises(RosterError, match=r"too few sites are left.*\nnord-OST refuses this run"),
    ):
        assemble(grid, 3, 600.0)


class Strict(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        assert sorted(grid.get_node_ids()) == [1000, 1002]
        return super().configure_train(server_round, arrays, config, grid)


@pytest.mark.parametrize("wrap", [Gossip, lambda **options: serverless(Strict(), **options)])
def test_a_refusing_site_is_asked_once_and_counts_as_absent(record, caplog, wrap):
    with OneRefusing(quadratic_app(), 3, **NAMED) as grid:
        strategy = wrap(min_available_nodes=2, admit_new_nodes=True, rounds_per_message=1)
        assert strategy.start(grid, initial(), 6).plan.num_nodes == 2
    assert grid.num_refusals == caplog.text.count("nord-OST refuses this run") == 1
    assert "refuses this run" in read_status(record, 1001).error


def test_a_resume_does_not_wait_for_a_refusing_site(record, caplog):
    roster = [member.join_reply for member in MEMBERS]
    with OneRefusing(quadratic_app(), 3, **NAMED) as grid:
        found, failed = reassemble(grid, roster, range(3), 1e6, waits_on=lambda found: True)
    assert list(found) == [0, 2] and failed.refusing == {1001} and grid.num_refusals == 1
    assert "nord-OST refuses this run" in failed.error_suffix() and "asked again" not in caplog.text


@pytest.mark.parametrize("refusing", [{1000}, {1000, 1001}, {1000, 1001, 1002}])
def test_the_old_api_gets_its_first_model_from_a_site_that_does_not_refuse(record, refusing):
    def reply(message):
        refuses = message.metadata.dst_node_id in refusing
        return Message(Error(ErrorCode.INVALID_FAB) if refuses else RecordDict(), reply_to=message)

    grid = SimpleNamespace(
        get_node_ids=lambda: [1000, 1001, 1002],
        send_and_receive=lambda messages: [reply(one) for one in messages],
    )
    # The first grid gives the messages a run.
    with InProcessGrid(quadratic_app(), 1), joining_first_model(grid):
        question = [Message(RecordDict(), 1000, "get_parameters")]
        if len(refusing) < 3:
            (answer,) = grid.send_and_receive(question)
            assert answer.metadata.src_node_id == 1000 + len(refusing)
        else:
            with pytest.raises(ModError, match="each of paris, nord-OST and oslo refuses this run"):
                grid.send_and_receive(question)


def test_a_refusing_site_is_asked_again_after_a_restart():
    with OneRefusing(quadratic_app(), 3) as grid:
        pending, counts = PendingMessages(grid), []
        for grid.is_online in (True, True, False, True, True):
            send_join_requests(pending, {1000, 1002})
            wait_until(lambda: pending.pull() or not pending.messages)
            counts.append(grid.num_refusals)
    assert counts == [1, 1, 1, 2, 2]


@pytest.mark.slow
def test_the_report_names_a_site_that_was_left_out(tmp_path, monkeypatch):
    sites = {name: InvitedSite(node, 3, 1000 + node) for node, name in enumerate(NAMES)}
    monkeypatch.setattr("flwr_gossip.strategies.nodes.joining.invited_sites", lambda: sites)
    strategy = Gossip(min_available_nodes=2, folder=tmp_path / "run")
    with peers(2) as hosts:
        play(strategy, quadratic_app(), 2, 1, grid=over_grpc(hosts))
    assert read_run(tmp_path / "run").config.missing_sites == ("oslo",)
    make_report([tmp_path / "run"])
    page = (tmp_path / "run" / "report.html").read_text()
    assert "left out: oslo." in page and "oslo not ready" in page


@pytest.mark.parametrize(
    ("reason", "lacks_mod"),
    [("KeyError: 'arrays'", True), ("KeyError: 'DATA'", False), ("OSError: disk full", False)],
)
def test_the_mod_is_only_blamed_on_evidence(reason, lacks_mod):
    error = at_first_contact("oslo", Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason))
    assert ("gossip_mod" in str(error)) == lacks_mod


def trained(round, seconds, **traffic):
    trainings = TrainFacts(call_s=seconds)
    return Report(rounds=[round], trainings=trainings, traffic=TrafficFacts(**traffic))


@pytest.mark.parametrize(
    ("seconds", "is_slow"),
    [
        ([3, 3, 3], True),
        ([0.01] * 50 + [3] * 10, True),
        ([60, 9], False),
        ([60, 9, 0.01, 9], False),
        ([0.1] * 5, False),
    ],
)
def test_only_a_site_that_is_slow_again_and_again_is_named(seconds, is_slow, caplog):
    health = SiteHealth()
    for round, own_s in enumerate(seconds, 1):
        for node in range(3):
            health.add(node, trained(round, own_s if node == 1 else 0.01))
        health.review(MEMBERS, at_once=True)
    assert health.slow == ({1} if is_slow else set())
    assert caplog.text.count("Slow site: node 1 needs 3 s") == is_slow
    assert caplog.text.count("end their local update after the same time") == is_slow


def test_the_table_of_sites_names_the_remedy_while_a_site_trains_slowly(record, monkeypatch):
    nodes = {one.node_id: SimpleNamespace(status="online", offline_at="N/A") for one in MEMBERS}
    monkeypatch.setattr(Flwr, "nodes", lambda self: nodes)

    def table_after(seconds):
        health = SiteHealth()
        for round in (1, 2, 3):
            for node, own_s in enumerate(seconds):
                health.add(node, trained(round, own_s))
        health.review(MEMBERS)
        return site_table(record.parent)

    assert "\nSlow to train: oslo. Let all sites end their local update" in table_after([1, 1, 9])
    assert "Slow" not in table_after([1, 1, 1])
    nodes[1002].status = "unregistered"
    assert "Slow" not in table_after([1, 1, 9])


def test_the_table_of_sites_names_the_slowest_link(record, monkeypatch):
    nodes = {one.node_id: SimpleNamespace(status="online", offline_at="N/A") for one in MEMBERS}
    monkeypatch.setattr(Flwr, "nodes", lambda self: nodes)

    def table_after(usual_s, from_oslo_to_paris):
        health = SiteHealth()
        for round, own_s in enumerate(from_oslo_to_paris, 1):
            for node in range(3):
                links = {holder: (2, 2 * usual_s) for holder in range(3) if holder != node}
                links |= {2: (2, 2 * own_s)} if node == 0 else {}
                trainings, measured = TrainFacts(call_s=1.0), Measured(links=links)
                health.add(node, Report(rounds=[round], trainings=trainings, measured=measured))
        health.review(MEMBERS)
        return site_table(record.parent)

    assert table_after(0.5, [4, 60, 4]).endswith(
        "\n\nSlowest link: from oslo to paris. A transfer takes 4 s there, and 0.5 s on the median "
        "link."
    )
    assert "Slow" not in table_after(0.001, [0.004] * 3)
    nodes[1002].status = "unregistered"
    assert "Slow" not in table_after(0.5, [4] * 3)


@pytest.mark.slow
def test_the_report_has_the_slow_site_of_a_deployment(tmp_path, monkeypatch):
    add = SiteHealth.add

    def with_fixed_times(self, node, report):
        for round in report.rounds:
            assert report.trainings.call_s > 0
            add(self, node, trained(round, 1.0 + 9 * node))

    monkeypatch.setattr(SiteHealth, "add", with_fixed_times)
    with peers(2) as hosts:
        deployed(Gossip("ring", folder=tmp_path / "run"), hosts, None, 4)
    make_report([tmp_path / "run"])
    page = (tmp_path / "run" / "report.html").read_text()
    assert "node 1 slow" in page and "Slow to train: node 1. Let all sites end" in page


def test_a_site_that_falls_back_to_the_relay_is_named_but_not_one_that_is_down(record, caplog):
    health = SiteHealth()
    health.add(0, trained(1, 1.0, indirect=(1, 2), is_relayed={2: True}))
    for node in (1, 2):
        health.add(node, trained(1, 1.0))
    with naming(dict(enumerate(NAMES))):
        health.review(MEMBERS)
    assert re.findall(r"(\S+) has fallen back to the relay", caplog.text) == ["oslo"]
    assert read_status(record, 1002).route == "relayed to paris"
    health.add(0, trained(2, 1.0, relayed={2: 100}, is_relayed={2: False}))
    health.review(MEMBERS, at_once=True)
    assert read_status(record, 1002).route == "direct"


@pytest.mark.parametrize(
    ("by_reader", "route"),
    [
        ([], ""),
        ([False, False], "direct"),
        ([False, True], "relayed to node 1"),
        ([True], "relayed"),
    ],
)
def test_the_route_of_a_site_without_a_port_is_that_of_its_models(record, by_reader, route, caplog):
    health = SiteHealth()
    health.add(2, trained(1, 1.0))
    for reader, is_relayed in enumerate(by_reader):
        health.add(reader, trained(1, 1.0, is_relayed={2: is_relayed}))
    health.review([Member(one.node_id, replace(one.join_reply, closed=True)) for one in MEMBERS])
    assert read_status(record, 1002).route == route
    assert "fallen back" not in caplog.text


def test_flowers_line_on_an_error_reply_names_the_site(record, caplog):
    class Own(FedAvg):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    for strategy in (serverless(Own()), Gossip(strategy=Own())):
        caplog.clear()
        play(strategy, failing_at(1), 3, 1, grid=NAMED)
        assert "Received error in reply from nord-OST: " in caplog.text


def test_a_site_knows_the_names_for_its_own_log():
    seen = set()
    app = quadratic_app(before_train=lambda node, round: seen.add(node_list([0, 1])))
    with peers(2) as hosts:
        configs = [{"gossip-peer": hosts[n].local_address, "peer-name": "ab"[n]} for n in (0, 1)]
        play(Gossip(), app, 2, 1, grid={"max_workers": 2, "node_config": configs.__getitem__})
    assert seen == {"a and b"}


def test_a_full_disk_shows_while_the_sites_are_training(tmp_path, monkeypatch, caplog):
    def full(*arguments, **options):
        raise OSError(28, "No space left on device")

    def before_train(node, round):
        if (node, round) == (1, 3):
            monkeypatch.setattr(store, "write_atomic", full)
        if (node, round) == (1, 4):
            wait_until(lambda: "cannot write to its store" in caplog.text)
            errors.update(noted)

    noted, errors = {}, {}
    monkeypatch.setattr("flwr_gossip.strategies.nodes.health.note_error", noted.__setitem__)
    monkeypatch.setattr("flwr_gossip.clients.lease.reporter.DISK_S", 0.0)
    with PeerHost() as other, PeerHost(store=store.Store(tmp_path / "store")) as host:
        deployed(Gossip(rounds_per_message=9), [other, host], None, 5, before_train=before_train)
    assert "the disk is full" in errors[1001]


def test_the_table_of_sites_has_what_the_runs_have_seen(record, monkeypatch):
    play(Gossip("ring"), failing_at(1), 3, 1, grid=NAMED)
    health = SiteHealth()
    health.add(0, trained(1, 3.3))
    health.add(1, Report(traffic=TrafficFacts(is_relayed={0: False})))
    health.review(MEMBERS)
    record.with_name("status-1002.json").write_text("{damaged")
    nodes = {
        1000: SimpleNamespace(status="online", offline_at="N/A"),
        1001: SimpleNamespace(status="offline", offline_at="2020-01-01 00:00:00Z"),
        1002: SimpleNamespace(status="registered", offline_at="N/A"),
    }
    monkeypatch.setattr(Flwr, "nodes", lambda self: nodes)
    _, paris, north, oslo = (re.split("  +", row) for row in site_table(record.parent).splitlines())
    assert paris[2:] == ["online", "1000", "< 1 min ago", plugin_version(), "direct", "3.3 s", "-"]
    assert re.fullmatch(r"[\d,]+ d.* ago", north[4])
    assert "ago: round 1: ValueError: bad labels" in north[-1]
    assert oslo == ["oslo", "2", "invited", "1002", *"-----"]


def test_an_absence_begins_when_the_node_fell_silent(tmp_path):
    died_at = []

    def before_train(node, round):
        if (node, round) == (1, 2):
            died_at.append(time.time())
            time.sleep(0.02)
            raise Crash

    play(Gossip("ring", folder=tmp_path / "run"), quadratic_app(before_train=before_train), 3, 3)
    began = {event.kind: event.began for event in read_run(tmp_path / "run").events}
    assert began["start"] <= began["absence"] <= died_at[0]
