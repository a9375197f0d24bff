"""The ServerApp refuses, stops, records and resumes secure runs."""

import logging
import shutil
from contextlib import ExitStack
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.server.strategy.aggregate import aggregate
from flwr.serverapp.strategy import FedAvg
from msgspec.structs import replace

from flwr_gossip.addons.secure.client.ledger import Ledger
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.errors import (
    CheckpointError,
    ModelError,
    NoNodesLeft,
    PlanError,
    RosterError,
)
from flwr_gossip.server_free.messages import RECORD, read
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.sections.secure_sums import SumReport
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.tools.report.faults import failures
from flwr_gossip.tools.report.page import page
from flwr_gossip.tools.report.run_data import read_all
from support.apps import (
    Calls,
    Crash,
    by_flower,
    initial,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_vector,
)
from support.flower_projects import Project, with_initial
from support.offices import Office
from support.secure_sites import fedavg, tls_peers
from support.stateful_sites import Killed, mortal

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes", "no_charts")

NODES = 4
ALL = tuple(range(NODES))
X0 = initial("float64")
SIMULATED = ()
MASKED = {"max_workers": NODES}  # simulated clients that run at the same time use masks


def run(strategy, hosts, app=None, rounds=3, grid=None, **start):
    """Train over these peers, or with ``SIMULATED`` in turn, which costs far less."""
    grid = (over_grpc(hosts) if hosts else {}) | (grid or {})
    count = len(hosts) or NODES
    return play(strategy, app or quadratic_app(), count, rounds, X0, grid=grid, **start)


def secure(strategy=None, **options):
    return serverless(with_initial(strategy or FedAvg()), secure=True, **options)


def assert_model(result, members_by_round):
    np.testing.assert_allclose(to_vector(result.arrays), fedavg(members_by_round), atol=1e-8)


def failing(is_due, calls=None):
    """Return an app in which two of the nodes fail in some rounds, so that these are skipped."""

    def fail(node, round):
        if node < 2 and is_due(round):
            raise RuntimeError("no data")

    return quadratic_app(calls, before_train=fail)


def logged(caplog, text):
    return [line for line in caplog.messages if text in line]


# ----- before round 1


def assert_refused(strategy, hosts, error, text, **grid):
    calls = Calls()
    with pytest.raises(error, match=text):
        run(strategy, hosts, quadratic_app(calls), grid=grid)
    assert not calls.trained


def test_peers_without_tls_are_refused():
    with peers(3) as plain:
        assert_refused(secure(), plain, RosterError, "mutual TLS, but --insecure is set at nodes 0")


def test_two_nodes_with_one_peer_are_refused(hosts):
    shared = [*hosts[:3], hosts[1]]
    assert_refused(secure(), shared, RosterError, r"nodes 1 and 3 \(.*\) have the same peer")


@pytest.mark.slow
def test_issued_certificates_need_their_ca_and_must_differ(tmp_path):
    office = Office(tmp_path)
    own = [office.issue(f"site-{node}", "127.0.0.1", ca=office.ca) for node in range(3)]
    without_ca = [TlsFiles(one.certfile, one.keyfile) for one in own]
    for files, text in (
        (without_ca, "no --ssl-ca-certfile at nodes 0 to 2"),
        ([*own[:2], own[0]], r"nodes 0 and 2 \(.*\) have the same certificate"),
        (own, ""),
    ):
        with ExitStack() as stack:
            started = [stack.enter_context(PeerHost(tls=one)) for one in files]
            if text:
                assert_refused(secure(), started, RosterError, text)
            else:
                assert_model(run(secure(), started, rounds=1), [range(3)])


def test_fewer_than_three_nodes_are_refused():
    for strategy in (secure(), Gossip(secure=True)):
        with pytest.raises(PlanError, match=r"only 2 nodes.*Start more nodes"):
            play(strategy, quadratic_app(), 2, 1)


def test_arrays_that_grow_are_refused():
    arrays = ArrayRecord([np.ones(4), np.zeros(0), np.zeros(0)])
    with pytest.raises(ModelError, match="the arrays 1 and 2 get their lengths only"):
        play(secure(), quadratic_app(), 3, 1, arrays)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "minimum", "text"),
    [
        ({}, 3, r"gossip-min-group is set at node 2 \(partition-id 2\).*write secure=True"),
        ({"secure": True, "site_metrics": True}, 3, "leave site_metrics out"),
        ({"secure": True}, 5, "gossip-min-group is 5 at node 2 .* only 4 nodes. Start more"),
    ],
)
def test_a_run_that_a_site_would_refuse_does_not_begin(hosts, options, minimum, text):
    def config(node):
        own = {"gossip-min-group": minimum} if node == 2 else {}
        return {"gossip-peer": hosts[node].local_address, **own}

    assert_refused(serverless(FedAvg(), **options), hosts, RosterError, text, node_config=config)


def test_batches_must_be_as_large_as_a_site_wants():
    grid = {"node_config": lambda node: {"gossip-min-group": 4}}
    for strategy in (secure(Own(fraction_train=0.3)), Teleportation(3, secure=True)):
        with pytest.raises(RosterError, match=r"only 3 nodes\. Let more nodes train"):
            play(strategy, quadratic_app(), 6, 1, grid=grid)


# ----- records


@pytest.mark.parametrize("kind", ["interim reports", "ordered", "gossip"])
@pytest.mark.slow
def test_a_skipped_round_is_told_once_and_is_no_failure(hosts, kind, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    options = {"secure": True, "folder": tmp_path / "run", "weighting": "examples"}
    strategy = {
        "interim reports": serverless(FedAvg(fraction_evaluate=0), rounds_per_message=4, **options),
        "ordered": serverless(Own(), **options),
        "gossip": Gossip(**options),
    }[kind]
    hosts = hosts if kind == "interim reports" else SIMULATED
    result = run(strategy, hosts, failing(lambda round: round == 2), rounds=4)
    assert_model(result, [ALL, [], ALL, ALL])
    assert [one.members for one in result.secure_sums.values()] == [ALL, (), ALL, ALL]
    (line,) = logged(caplog, "secure sum of round 2 was skipped:")
    assert result.secure_sums[2].skipped in line
    assert len(logged(caplog, "The updates are added in secure sums, weighted by examples")) == 1
    assert result.failures.keys() == {0, 1}
    assert {one.holder for one in result.missing_models} <= {0, 1}
    assert set(result.verdict.missing_nodes) <= {0, 1}
    assert result.verdict.is_secure
    assert str(result.verdict).startswith("The secure sum of round 2 was skipped")
    assert not result.verdict.shares

    written = read_run(tmp_path / "run")
    events = [(one.kind, one.round, one.nodes) for one in written.events if one.kind != "start"]
    assert events == [("group", 1, ALL), ("skip", 2, ALL)]
    assert not any(row.nodes for row in written.evaluations)
    if kind == "gossip":
        assert list(result.evaluate_metrics_clientapp[4]) == ["first", "first-weighted"]
        assert list(result.train_metrics_clientapp[4]) == ["loss", "loss-weighted"]
        report = page(read_all([tmp_path / "run"]))
        assert "added the nodes&#39; updates in secure sums" in report
        assert "The secure sum of the training was skipped" in report
        assert "nodes 0 and 1 failed" in report.lower()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["planned", "ordered"])
def test_the_report_has_the_failures_of_a_run_without_sums(kind, tmp_path):
    def fail(node, round):
        if (node, round) == (1, 2) or (node < 2 and round in (4, 5)):
            raise RuntimeError("no data")

    def reported(name, grid=None, **options):
        inner = {"planned": FedAvg, "ordered": Own}[kind](fraction_evaluate=0)
        strategy = serverless(inner, folder=tmp_path / name, **options)
        run(strategy, SIMULATED, quadratic_app(before_train=fail), rounds=6, grid=grid)
        (reading,) = read_all([tmp_path / name])
        return [(one.node, one.cause, one.rounds, one.blame) for one in failures(reading)]

    expected = reported("plain")
    assert [one[2] for one in expected] == [[2, 4, 5], [4, 5]]
    assert all("no data" in one[1] for one in expected)
    assert reported("masked", MASKED, secure=True) == expected
    assert reported("in turn", secure=True) == expected


@pytest.mark.slow
def test_each_withheld_metric_is_named_once(caplog):
    def with_odd_metrics(message, context, call_next):
        reply = call_next(message, context)
        round = message.content["config"]["server-round"]
        is_odd = context.node_config["partition-id"] == 1
        metrics = reply.content["metrics"]
        metrics["recall"] = [0.5] * (3 if is_odd and round >= 3 else 2)
        if is_odd:
            metrics["extra"] = 1.0
        if is_odd and round == 2:
            del metrics["loss"]
        return reply

    app = quadratic_app(train_mods=[with_odd_metrics])
    run(secure(FedAvg(fraction_evaluate=0)), SIMULATED, app, rounds=4)
    named = [line.partition(": ")[0] for line in logged(caplog, "stays at the nodes")]
    assert named == [
        f"The training returns {name!r}, which stays at the nodes in the secure sum of round {t}"
        for t, name in enumerate(["extra", "loss", "recall"], 1)
    ]


@pytest.mark.slow
def test_site_metrics_bring_back_the_figures_of_single_nodes(tmp_path):
    result = run(
        Gossip(secure=True, site_metrics=True, folder=tmp_path / "run"), SIMULATED, rounds=1
    )
    assert {"first-min", "first-max", "first-weighted"} <= set(result.evaluate_metrics_clientapp[1])
    assert read_run(tmp_path / "run").evaluations[0].nodes[3]["num-examples"] == 4


@pytest.mark.parametrize(
    "false",
    [
        {7: SumReport(members=ALL)},
        {1: SumReport(members=(0, 1, 99))},
        {1: SumReport()},
    ],
)
@pytest.mark.slow
def test_an_impossible_report_on_a_sum_fails_only_its_node(hosts, false):
    class Falsifying(InProcessGrid):
        def call(self, message):
            reply = super().call(message)
            record = reply.content.get(RECORD, {}) if reply.has_content() else {}
            if record.get("kind") == Report.KIND and message.metadata.dst_node_id == ids[3]:
                report = read(Report, dict(record), "node 3")
                if report.rounds:
                    reply.content[RECORD] = ConfigRecord(
                        replace(report, secure_sums=false).to_values()
                    )
            return reply

    with by_flower(), Falsifying(quadratic_app(), NODES, **over_grpc(hosts)) as grid:
        ids = list(grid.get_node_ids())
        result = secure(FedAvg(fraction_evaluate=0)).start(grid, X0, 1)
    assert list(result.failures) == [3]
    assert "field 'secure_sums' in the report of node 3" in result.failures[3][0]
    assert result.secure_sums[1].members == ALL


class Failures(old.FedAvg):
    def aggregate_evaluate(self, server_round, results, failures):
        self.failures = [str(one) for one in failures]
        return super().aggregate_evaluate(server_round, results, failures)


class Unlucky(Project):
    def loss(self, arrays, node, round, config):
        if node < 2:
            raise RuntimeError("no test data")
        return super().loss(arrays, node, round, config)


@pytest.mark.parametrize("kind", ["old", "planned", "ordered", "gossip"])
@pytest.mark.slow
def test_a_skipped_evaluation_fails_the_replies_and_not_the_nodes(kind, caplog):
    project = Unlucky(rounds=2, simulated=MASKED if kind == "old" else {})
    if kind == "old":
        strategy = secure(Failures())
        assert not project.serve(strategy)[1].losses_distributed
        assert all("its secure sum was skipped" in text for text in strategy.failures[2:])
        result = strategy.gossip_result
    else:
        made = {"planned": secure(), "ordered": secure(Own()), "gossip": Gossip(secure=True)}
        result = project.start(made[kind])
    assert not result.evaluate_metrics_clientapp
    assert result.failures.keys() == {0, 1}
    assert [one.members for one in result.secure_sums.values()] == [ALL, ALL]
    assert all(result.secure_evaluations[round].skipped for round in (1, 2))
    assert len(logged(caplog, "secure sum of the evaluation after round 1 was skipped")) == 1
    assert not logged(caplog, "Put a MetricRecord")


# ----- runs without a way on


@pytest.mark.slow
def test_a_run_without_any_sum_fails_and_saves_no_model(tmp_path):
    saved = tmp_path / "models"
    with (
        tls_peers(3, tmp_path, save_models=str(saved)) as started,
        pytest.raises(NoNodesLeft, match="no secure sum has opened in 2 rounds"),
    ):
        run(secure(), started, failing(lambda round: True), rounds=2)
    assert not list(saved.rglob("*.safetensors"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["planned", "ordered"])
def test_a_run_gives_up_after_a_streak_and_keeps_its_model(hosts, kind, tmp_path, caplog):
    calls, strategy = Calls(), MAKERS[kind](folder=tmp_path / "run")
    hosts = hosts[:3] if kind == "planned" else SIMULATED
    with pytest.raises(NoNodesLeft, match="the last 10 secure sums were skipped"):
        run(strategy, hosts, failing(lambda round: round > 1, calls), rounds=500)
    assert max(round for _, round in calls.trained) < 500
    assert len(logged(caplog, "The model stays as it was")) < 10
    assert read_run(tmp_path / "run").end.verdict.skipped_rounds[:2] == (2, 3)
    assert list((tmp_path / "run").glob("*.safetensors"))


def test_a_run_ends_if_the_sites_refuse_all_further_rounds(monkeypatch):
    calls, members = Calls(), Ledger.members

    def bound_after_round_one(ledger, key):
        is_later = any(round > 1 for _, round in calls.trained)
        return frozenset({*ALL, 9}) if is_later else members(ledger, key)

    monkeypatch.setattr(Ledger, "members", bound_after_round_one)
    with pytest.raises(NoNodesLeft, match="after round 3: the sites refuse all further rounds"):
        run(
            secure(Own(fraction_evaluate=0)), SIMULATED, quadratic_app(calls), rounds=6, grid=MASKED
        )


# ----- strategies


class Own(FedAvg):
    """Changes its messages or its replies in round 2."""

    def __init__(self, messages=None, replies=None, **options):
        super().__init__(**options)
        self.messages, self.replies, self.sent = messages, replies, []

    def configure_train(self, server_round, arrays, config, grid):
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self.sent.append(arrays)
        return self.messages(messages, self) if self.messages and server_round == 2 else messages

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        if self.replies and server_round == 2:
            replies = self.replies(replies)
        return super().aggregate_train(server_round, replies)


def with_record(messages, key, record, count=1):
    for message in messages[:count]:
        message.content = RecordDict({**message.content, key: record})
    return messages


def other_config(messages, strategy):
    return with_record(messages, "config", ConfigRecord({"server-round": 2, "rate": 0.0}))


def twice(messages, strategy):
    first = messages[0]
    return [*messages, Message(first.content, first.metadata.dst_node_id, "train")]


def other_model(messages, strategy):
    return with_record(messages, "arrays", initial("float64", seed=1))


def first_model(messages, strategy):
    return with_record(messages, "arrays", initial("float64"), NODES)


def equally(replies):
    for reply in replies:
        reply.content["metrics"]["num-examples"] = 1
    return replies


OFFENCES = {
    "drops": ({"replies": lambda all: all[1:]}, "averages only 3 of 4 replies"),
    "repeats": ({"replies": lambda all: [*all, all[0]]}, "repeats replies or changes their"),
    "averages equally": ({"replies": equally}, "changes their weights.*weighting='equal'"),
    "discards": ({"replies": lambda all: []}, "discards the replies"),
    "configs": ({"messages": other_config}, "sends different configs"),
    "twice": ({"messages": twice}, "asks a node more than once"),
    "models": ({"messages": other_model}, "sends different models"),
    "again": ({"messages": first_model}, "train a model a second time"),
}


@pytest.mark.parametrize("offence", OFFENCES)
@pytest.mark.slow
def test_a_strategy_that_wants_another_mean_is_stopped(offence):
    calls, (hooks, text) = Calls(), OFFENCES[offence]
    with pytest.raises(PlanError, match=f"Own .*{text}") as caught:
        run(secure(Own(**hooks, fraction_evaluate=0)), SIMULATED, quadratic_app(calls))
    assert "in round 2" in str(caught.value)
    assert max(round for _, round in calls.trained) == (1 if "messages" in hooks else 2)


@pytest.mark.slow
@pytest.mark.parametrize("offence", ["drops", "discards", "configs"])
def test_it_is_stopped_under_a_plan_too(offence):
    hooks, text = OFFENCES[offence]
    with pytest.raises(PlanError, match=text):
        run(secure(Own(**hooks, fraction_evaluate=0), weighting="equal"), SIMULATED)


@pytest.mark.parametrize("offence", ["configs", "twice", "models"])
def test_a_subclass_of_gossip_is_stopped_too(offence):
    hooks, text = OFFENCES[offence]

    class Custom(Gossip):
        def configure_train(self, *arguments):
            return hooks["messages"](list(super().configure_train(*arguments)), self)

    assert_refused(Custom(secure=True), SIMULATED, PlanError, f"Custom {text}")


@pytest.mark.slow
def test_a_copy_of_an_older_mean_is_not_trained_again():
    class RollingBack(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            if server_round == 2:
                self.kept = arrays.to_numpy_ndarrays()
            arrays = ArrayRecord(self.kept) if server_round == 4 else arrays
            return super().configure_train(server_round, arrays, config, grid)

    with pytest.raises(PlanError, match="a second time in round 4"):
        Project().start(secure(RollingBack(fraction_evaluate=0)))


@pytest.mark.slow
def test_a_strategy_may_average_equally_if_the_nodes_do():
    result = run(secure(Own(replies=equally), weighting="equal"), SIMULATED)
    np.testing.assert_allclose(to_vector(result.arrays), fedavg([ALL] * 3, lambda n: 1), atol=1e-8)


class Shrinking(old.FedAvg):
    """Averages by hand, and changes the mean at the server."""

    def __init__(self, weight=lambda count: count):
        super().__init__()
        self.weight, self.totals = weight, []

    def aggregate_fit(self, server_round, results, failures):
        self.totals.append(sum(one.num_examples for _, one in results))
        pairs = [
            (parameters_to_ndarrays(one.parameters), self.weight(one.num_examples))
            for _, one in results
        ]
        return ndarrays_to_parameters([0.9 * array for array in aggregate(pairs)]), {}


@pytest.mark.slow
def test_the_old_api_gets_flowers_result_and_may_change_the_mean(caplog):
    expected, history = Project(rounds=3).serve(Shrinking())
    strategy = secure(Shrinking())
    found, own_history = Project(rounds=3).serve(strategy)
    for ours, theirs in zip(found, expected, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-7)
    assert dict(own_history.losses_distributed) == pytest.approx(dict(history.losses_distributed))
    assert strategy.totals == [405] * 3
    (line,) = logged(caplog, "The training returns 'site', which stays at the nodes")
    assert "site_metrics=True" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Shrinking(weight=lambda count: 1), "changes their weights in round 1"),
        (lambda: old.FedAvg(accept_failures=False), "discards the replies in round 2"),
        (lambda: old.FaultTolerantFedAvg(min_completion_rate_fit=0.9), "discards .* in round 2"),
    ],
)
def test_strategies_of_the_old_api_are_stopped_when_they_offend(make, text):
    strategy = make()
    strategy.on_fit_config_fn = lambda round: {"round": round}
    with pytest.raises(PlanError, match=text):
        Project(rounds=3, failures=frozenset({(1, 2)})).serve(secure(strategy))


# ----- stops, resumes and new nodes


MAKERS = {
    "planned": lambda **options: secure(FedAvg(fraction_evaluate=0), **options),
    "ordered": lambda **options: secure(Own(), **options),
    "gossip": lambda **options: Gossip(secure=True, weighting="examples", **options),
}


@pytest.mark.slow
def test_a_run_that_dies_is_resumed_over_restarted_peers(tmp_path):
    def started():
        return tls_peers(3, tmp_path, store=lambda node: Store(tmp_path / f"store-{node}"))

    def die(round, result):
        if round == 3:
            raise KeyboardInterrupt

    saved, app = tmp_path / "saved", failing(lambda round: round == 2)
    with started() as first, pytest.raises(KeyboardInterrupt):
        run(MAKERS["ordered"](checkpoint=saved), first, app, 3, on_round=die)
    with started() as second:
        result = run(MAKERS["ordered"](resume=saved), second, app, 3)
    members = [(0, 1, 2), (), (0, 1, 2)]
    assert_model(result, members)
    assert [one.members for one in result.secure_sums.values()] == members
    assert result.verdict.skipped_rounds == (2,)


@pytest.mark.slow
def test_the_sum_of_a_repeated_round_is_recorded(tmp_path):
    def started():
        return tls_peers(3, tmp_path, store=lambda node: Store(tmp_path / f"store-{node}"))

    calls, saved = Calls(), tmp_path / "saved"
    with (
        started() as first,
        mortal(lambda step: step == "after training 1"),
        pytest.raises(Killed),
    ):
        run(MAKERS["planned"](checkpoint=saved), first, rounds=3)
    with started() as second:
        result = run(MAKERS["planned"](resume=saved), second, quadratic_app(calls), 3)
    assert {round for _, round in calls.trained} == {1, 2, 3}
    assert_model(result, [(0, 1, 2)] * 3)
    assert [one.members for one in result.secure_sums.values()] == [(0, 1, 2)] * 3


@pytest.mark.slow
def test_a_sum_that_only_some_sites_have_finished_is_repeated(hosts, tmp_path):
    publish = Exchange.publish

    def publish_or_die(exchange, slot, round, *rest):
        if round == 2 and slot > 0:
            raise Crash("the machine is off")
        return publish(exchange, slot, round, *rest)

    with (
        patch.object(Exchange, "publish", publish_or_die),
        mortal(lambda step: step == "after training 2"),
        pytest.raises(Killed),
    ):
        run(MAKERS["planned"](checkpoint=tmp_path), hosts[:3])
    result = run(MAKERS["planned"](resume=tmp_path), hosts[:3])
    assert_model(result, [range(3)] * 3)
    assert not (result.failures or result.missing_models)


@pytest.mark.slow
def test_a_resume_cannot_change_what_is_hidden(tmp_path):
    run(secure(checkpoint=tmp_path), SIMULATED, rounds=1)
    with pytest.raises(CheckpointError, match=r"secure is False, .* a run with True"):
        run(serverless(FedAvg(), resume=tmp_path), SIMULATED)
    with pytest.raises(CheckpointError, match=r"site_metrics is True, .* a run with False"):
        run(secure(resume=tmp_path, site_metrics=True), SIMULATED)


@pytest.mark.slow
def test_should_stop_ends_it_and_the_sites_save_the_model(tmp_path):
    with tls_peers(3, tmp_path, save_models=lambda node: str(tmp_path / f"site-{node}")) as own:
        strategy = MAKERS["ordered"]()
        result = run(strategy, own, rounds=9, should_stop=lambda round, result: round == 1)
    assert_model(result, [range(3)])
    assert result.secure_evaluations[1].members == (0, 1, 2)
    assert 1 in result.evaluate_metrics_clientapp
    assert len(list(tmp_path.glob("site-*/**/*.safetensors"))) == 3
    assert not result.failures


@pytest.mark.slow
def test_a_stop_does_not_wait_for_rounds_per_message(hosts, tmp_path):
    def stop(node, round):
        if round == 2:
            (tmp_path / "run" / "stop").touch()

    strategy = MAKERS["gossip"](folder=tmp_path / "run", rounds_per_message=20, evaluate_every=20)
    result = run(strategy, hosts[:3], quadratic_app(before_train=stop), rounds=20)
    assert result.plan.num_rounds <= 4
    assert_model(result, [range(3)] * result.plan.num_rounds)
    assert not (result.failures or result.missing_models or str(result.verdict))


@pytest.mark.slow
def test_a_new_node_joins_unless_it_has_the_key_of_a_member(tmp_path, caplog):
    calls = Calls()

    class Late(InProcessGrid):
        def get_node_ids(self):
            return list(super().get_node_ids())[: 5 if calls.trained else 3]

    with ExitStack() as stack:
        own = stack.enter_context(tls_peers(NODES, tmp_path))
        shutil.copytree(tmp_path / "key-0", tmp_path / "copy" / "key-0")
        own += stack.enter_context(tls_peers(1, tmp_path / "copy"))

        def config(node):
            return {"gossip-peer": own[node].local_address, "num-partitions": max(3, node + 1)}

        grid = stack.enter_context(Late(quadratic_app(calls), 5, max_workers=5, node_config=config))
        strategy = MAKERS["planned"](admit_new_nodes=True, rounds_per_message=1)
        result = strategy.start(grid, X0, 4)
    members = [one.members for one in result.secure_sums.values()]
    assert (members[0], members[-1]) == ((0, 1, 2), ALL)
    assert_model(result, members)
    assert logged(caplog, "have the same certificate")
