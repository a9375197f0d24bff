"""Nodes that join a run, return with another address, or are removed; over real peers."""

from __future__ import annotations

import random
import re
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg
from msgspec.structs import replace
from typer.testing import CliRunner

from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.requests import read_request
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.reader import read_config, read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.strategies.nodes.arrivals import Arrivals
from flwr_gossip.strategies.nodes.joining import Member, assemble, read_join_reply
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.tools.cli.app import app as cli
from support import reference
from support.apps import Calls, initial, local_update, quadratic_app, to_vector

pytestmark = pytest.mark.usefixtures("whole_segments")

X0 = initial("float64")
ONE_PEER = "one-peer-exponential"
ADMIT = {"rounds_per_message": 4, "evaluate_every": 100}
ADMIT_SOON = ADMIT | {"rounds_per_message": 2}


class Sites(InProcessGrid):
    """Site i connects while round ``arrives[i]`` is trained; each has a thread and a peer."""

    def __init__(self, hosts, arrives, config=None, before_train=lambda node, round: None):
        self.calls, self.hosts, self.arrives, self.round = Calls(), hosts, arrives, 0
        self.requests = {}  # node -> its newest one

        def before(node, round):
            self.round = max(self.round, round)
            before_train(node, round)

        def node_config(node):
            # Each site knows only of those that came before it.
            count = max(node + 1, len(hosts) - len(arrives))
            own = {"gossip-peer": hosts[node].local_address, "num-partitions": count}
            return own | (config or {}).get(node, {})

        app = quadratic_app(self.calls, before_train=before)
        app.on_message = self.note
        super().__init__(app, len(hosts), max_workers=len(hosts), node_config=node_config)

    def note(self, message):
        if "run" in (record := message.content.get(RECORD, {})):
            request = read_request(dict(record.items()))
            self.requests[request.node] = request

    def get_node_ids(self):
        ids = enumerate(super().get_node_ids())
        return [one for node, one in ids if self.arrives.get(node, 0) <= self.round]


@contextmanager
def sites(count, arrives, own_key=False, **options):
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(own_key=own_key)) for _ in range(count)]
        yield stack.enter_context(Sites(hosts, arrives, **options))


def assert_dense(result, grid, lost=None):
    """Each node has trained the model that the reference gives it, and the mean is the same."""
    plan = Plan.from_json(result.plan.to_json())
    expected = {}

    def train(z, node, round):
        expected[node, round] = z
        return local_update(z, node, round)

    missing = [(one.reader_slot, one.round, one.slot) for one in result.missing_models]
    assert {(one.holder, one.round) for one in result.missing_models} <= {lost}
    z = reference.dense(plan, to_vector(X0), train, plan.num_rounds, missing)
    assert grid.calls.given.keys() == expected.keys()
    for key, given in grid.calls.given.items():
        np.testing.assert_allclose(given, expected[key], atol=1e-12, err_msg=str(key))
    held = np.array(plan.active(plan.num_rounds)) >= 0
    np.testing.assert_allclose(to_vector(result.arrays), z[held].mean(axis=0), atol=1e-12)


@pytest.mark.slow
def test_newcomers_get_the_base_of_the_updates():
    with sites(5, {3: 1, 4: 3}) as grid:
        result = Gossip("complete", codec="update:int8", **ADMIT_SOON).start(
            grid, X0, 6, timeout=60
        )
    assert result.plan.joined == (3, 5)
    assert not result.missing_models
    z = reference.dense(result.plan, to_vector(X0), local_update, 6)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=0.01)
    for (_, round), given in grid.calls.given.items():
        np.testing.assert_array_equal(given, grid.calls.given[0, round])


@pytest.mark.parametrize("spec", ["one-peer-exponential", "ring", "base-graph:2", "complete"])
@pytest.mark.slow
def test_newcomers_change_no_earlier_round(spec):
    plan = Gossip(spec).plan(5, 30).with_live(3, [0, 1, 3]).with_live(6, range(5))
    grown = plan.with_newcomers([11] * 4).with_live(11, range(9))
    again = grown.with_newcomers([20]).with_live(20, range(10))
    for before, after, last in ((plan, grown, 10), (grown, again, 19)):
        for round in range(1, last + 1):
            w = reference.weights(after, round)
            for slot in range(after.num_slots):
                row = {one.slot: one.weight for one in after.row(slot, round)}
                assert [row.get(s, 0.0) for s in range(len(w))] == pytest.approx(w[slot])
                if slot < before.num_slots:
                    old = {one.slot: one.weight for one in before.row(slot, round)}
                    assert row == pytest.approx(old, abs=1e-15)
                else:
                    assert sum(row.values()) == pytest.approx(1.0)


@pytest.mark.slow
@pytest.mark.parametrize("make", [partial(Gossip, ONE_PEER), partial(Teleportation, 2, ONE_PEER)])
@pytest.mark.usefixtures("no_charts")
def test_newcomers_join_at_the_next_segment(make, tmp_path, monkeypatch):
    # With spare nodes, Teleportation would first start their ClientApps, which takes rounds.
    monkeypatch.setattr(Arrivals, "_live_nodes_wait", lambda self: True)
    with sites(6, {3: 1, 4: 3, 5: 4}, own_key=make is not Gossip) as grid:
        result = make(folder=tmp_path / "run", **ADMIT_SOON).start(grid, X0, 8, timeout=60)
    assert result.plan.joined == (3, 5, 5)
    assert_dense(result, grid)
    assert result.verdict.left_out == ()
    for node in range(6):
        np.testing.assert_allclose(grid.calls.evaluated[node, 8], to_vector(result.arrays))
    config = read_config(tmp_path / "run")
    assert (config.num_nodes, config.nodes[5]) == (6, "partition-id 5")
    assert config.plan.joined == (3, 5, 5)
    report = CliRunner().invoke(
        cli, ["report", str(tmp_path / "run"), "--out", f"{tmp_path}/r.html"]
    )
    assert report.exit_code == 0, report.output


@pytest.mark.slow
def test_serverless_admits_as_flower_does():
    options = {"min_available_nodes": 3, "fraction_evaluate": 0.0}
    with sites(4, {3: 2}) as grid:
        theirs = FedAdam(**options).start(grid, X0, 5)
    with sites(4, {3: 2}) as grid:
        ours = serverless(FedAdam(**options), rounds_per_message=2).start(grid, X0, 5, timeout=60)
    assert ours.plan.joined == (3,)
    np.testing.assert_allclose(to_vector(ours.arrays), to_vector(theirs.arrays), atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "admits"),
    [({}, True), ({"admit_new_nodes": False}, False), ({"topology": "alone"}, False)],
)
def test_the_folder_says_whether_serverless_admits(options, admits, tmp_path):
    with InProcessGrid(quadratic_app(), 3) as grid:
        serverless(FedAvg(), folder=tmp_path / "run", **options).start(grid, X0, 1)
    assert read_config(tmp_path / "run").strategy["settings"]["admit_new_nodes"] is admits


@pytest.mark.slow
def test_a_strategy_samples_its_fraction_of_the_new_nodes_too():
    random.seed(0)
    strategy = serverless(FedAvg(fraction_train=0.5, min_available_nodes=4))
    with sites(6, {4: 2, 5: 2}) as grid:
        result = strategy.start(grid, X0, 12, timeout=60)
    assert (result.plan.num_nodes, result.plan.num_slots) == (6, 3)
    assert {node for node, _ in grid.calls.trained} & {4, 5}


@pytest.mark.slow
def test_a_strategy_samples_once_there_are_more_nodes_than_its_minimum():
    with sites(6, dict.fromkeys(range(2, 6), 2)) as grid:
        result = serverless(FedAvg(fraction_train=0.5)).start(grid, X0, 5, timeout=60)
    assert Counter(round for _, round in grid.calls.trained) == {1: 2, 2: 2, 3: 3, 4: 3, 5: 3}
    assert sorted(result.evaluate_metrics_clientapp) == [1, 2, 3, 4, 5]


@pytest.mark.slow
def test_a_closed_newcomer_on_another_machine_needs_a_relay(monkeypatch, caplog):
    def elsewhere(reply):
        member = read_join_reply(reply)
        return Member(member.node_id, replace(member.join_reply, host="elsewhere"))

    monkeypatch.setattr("flwr_gossip.strategies.nodes.arrivals.read_join_reply", elsewhere)
    with sites(3, {2: 1}, own_key=True) as grid:
        result = Gossip(**ADMIT_SOON, unreachable="report").start(grid, X0, 4, timeout=60)
    assert (result.plan.num_nodes, result.failures) == (2, {})
    assert re.search(r'Ignored partition-id 2: .* no public port.* relay="HOST:PORT"', caplog.text)


def test_two_sites_may_swap_their_flower_node_ids():
    with sites(2, {}) as grid:
        roster = Roster(grid, members := assemble(grid, 2, 60))
    first, second = members
    roster.enter(0, Member(second.node_id, first.join_reply))
    roster.enter(1, Member(first.node_id, second.join_reply))
    assert (roster.node_of(second.node_id), roster.node_of(first.node_id)) == (0, 1)


@pytest.mark.parametrize(
    ("options", "config", "text"),
    [
        ({"admit_new_nodes": False}, {}, "because of its option admit_new_nodes=False"),
        ({}, {"gossip-peer": ""}, "have a gossip-peer"),
        ({}, {"peer-name": "x"}, "no peer-name"),
        ({}, {"partition-id": 0}, "claims partition-id 0"),
    ],
)
@pytest.mark.slow
def test_a_node_that_cannot_join_is_named_once(options, config, text, caplog):
    with sites(3, {2: 1}, config={2: config}) as grid:
        result = Gossip(**{"topology": ONE_PEER, **ADMIT_SOON, **options}).start(
            grid, X0, 6, timeout=60
        )
    assert (result.plan.num_nodes, result.failures) == (2, {})
    assert_dense(result, grid)
    assert len({id(one) for one in caplog.records if text in one.getMessage()}) == 1


@pytest.mark.parametrize(
    "options",
    [{"topology": spec} for spec in ("hypercube", "torus:2x2", "alone")]
    + [{"algorithm": "push-sum"}],
)
def test_what_cannot_grow_refuses_the_option(options):
    with pytest.raises(PlanError, match="admit_new_nodes is True and"):
        Gossip(admit_new_nodes=True, **options).plan(4, 3)


def last_model_for(node, grid):
    """Let a node ask for node 0's model of round 6, with all that it was last told."""
    run = grid.requests[node].run
    context = RunContext(
        run.training, run.attempt.key, node, "", run.nodes.addresses, members=run.nodes.members
    )
    with connect(grid.hosts[node].local_address, context) as link:
        return link.fetch([ModelId(6, 0, 0)], FetchTimeouts(10, 5, 10))[0]


def remover(folder, site, when):
    def before_train(node, round):
        if (node, round) == (0, when):
            assert CliRunner().invoke(cli, ["remove", "17", str(folder)]).exit_code != 0
            assert CliRunner().invoke(cli, ["remove", str(site), str(folder)]).exit_code == 0

    return before_train


@pytest.mark.parametrize(("when", "own_key"), [(1, True), (5, False)])
@pytest.mark.slow
def test_a_removed_site_is_out_for_good(when, own_key, tmp_path):
    with sites(4, {}, own_key, before_train=remover(tmp_path / "run", 2, when)) as grid:
        result = Gossip(ONE_PEER, folder=tmp_path / "run", **ADMIT_SOON).start(
            grid, X0, 6, timeout=60
        )
        assert not isinstance(last_model_for(1, grid), Missing)
        answer = last_model_for(2, grid)
    assert isinstance(answer, Missing)
    assert own_key or "node 2 was removed" in answer.reason  # else the handshake fails
    assert max(t for node, t in grid.calls.trained if node == 2) == (2 if when == 1 else 6)
    assert {node for node, _ in grid.calls.evaluated} == {0, 1, 3}
    assert_dense(result, grid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "evaluates"), [(4, False), (12, False), (12, True)], ids=["end", "stop", "pause"]
)
def test_the_final_model_does_not_come_from_a_removed_site(rounds, evaluates, tmp_path):
    remove = remover(tmp_path / "run", 0, 2)

    def before_train(node, round):
        remove(node, round)
        if round == 4:  # earlier, it would shorten the segment
            (tmp_path / "run" / "stop").touch()

    options = {"evaluate_every": 4, "rounds_per_message": 4, "folder": tmp_path / "run"}
    evaluate_fn = (lambda round, arrays: None) if evaluates else None
    with sites(4, {}, True, before_train=before_train) as grid:
        result = Gossip(ONE_PEER, **options).start(
            grid, X0, rounds, timeout=60, evaluate_fn=evaluate_fn
        )
    assert result.plan.num_rounds == 4
    assert {grid.requests[node].holders[-1] for node in (1, 2, 3)} == {1}
    if rounds > 4 and not evaluates:  # otherwise it was asked before it was removed
        assert not grid.requests[0].mix.average
    assert_dense(result, grid)


@pytest.mark.slow
@pytest.mark.parametrize("weighting", ["examples", "equal"], ids=["ordered", "planned"])
def test_the_mean_does_not_wait_for_a_site_that_was_just_removed(tmp_path, weighting):
    means = []

    class Reading(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            if server_round == 3:
                means.append(to_vector(arrays))
            return super().configure_train(server_round, arrays, config, grid)

    strategy = serverless(
        Reading(fraction_evaluate=0.0), weighting=weighting, folder=tmp_path / "run"
    )
    with sites(3, {}, before_train=remover(tmp_path / "run", 0, 2)) as grid:
        result = strategy.start(grid, X0, 4, timeout=20)
    assert result.plan.live == ((1, (0, 1, 2)), (3, (1, 2)))
    if weighting == "equal":
        assert "no part in the global" in result.failures[0][-1]
        assert 0 in grid.requests[1].run.nodes.lost  # so nobody waits for it
    else:  # the strategy has averaged its last reply, and the order does not ask it for more
        assert not result.missing_models
    np.testing.assert_allclose(means[0], grid.calls.given[1, 3])


@pytest.mark.slow
def test_a_newcomer_without_any_model_does_not_train_the_initial_arrays(monkeypatch):
    accept = Fetcher.accept

    def lose(self, id, answer, oldest=0):
        is_lost = self.node == 2 and id.round == 4
        return Missing(id, "damaged", "lost") if is_lost else accept(self, id, answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", lose)
    with sites(3, {2: 2}) as grid:
        result = Gossip("complete", **ADMIT).start(grid, X0, 20, timeout=60)
    assert "got no model of round 4" in result.failures[2][0]
    assert (2, 5) not in grid.calls.given
    np.testing.assert_allclose(grid.calls.given[2, 20], grid.calls.given[0, 20])


@pytest.mark.slow
@pytest.mark.parametrize("dies_after", [2, 4])
def test_a_resumed_run_keeps_its_newcomers_and_removals(dies_after, tmp_path):
    class Dying(Gossip):
        def aggregate_train(self, server_round, replies):
            if server_round == dies_after + 1 and not self.settings.resume:
                raise InterruptedError
            return super().aggregate_train(server_round, replies)

    saved = tmp_path / "checkpoint"
    with sites(5, {4: 1}, before_train=remover(tmp_path / "run", 1, 2)) as grid:
        with pytest.raises(InterruptedError):
            Dying(ONE_PEER, folder=tmp_path / "run", checkpoint=saved, **ADMIT_SOON).start(
                grid, X0, 7
            )
        resumed = Dying(ONE_PEER, folder=tmp_path / "next", resume=saved, **ADMIT_SOON)
        result = resumed.start(grid, X0, 7, timeout=60)
    events = [(one.kind, one.round, one.nodes) for one in read_run(tmp_path / "next").events]
    assert events[1:4] == [("removal", 3, (1,)), ("join", 3, (4,)), ("resume", dies_after + 1, ())]
    assert result.plan.live == ((1, (0, 1, 2, 3)), (3, (0, 2, 3, 4)))
    assert_dense(result, grid, lost=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize("own_key", [False, True])
@pytest.mark.usefixtures("running_clock", "patient_probes", "patient_fetches")
def test_a_site_that_moves_between_two_segments_is_found(own_key):
    with ExitStack() as stack:
        grid = stack.enter_context(sites(3, {}, own_key))
        former = grid.hosts[1].info.certificate

        def move(round, result):
            if round == 4:
                grid.hosts[1].__exit__(None, None, None)
                grid.hosts[1] = stack.enter_context(PeerHost(own_key=own_key))

        strategy = Gossip("complete", rounds_per_message=4, evaluate_every=100, peer_timeout=5.0)
        result = strategy.start(grid, X0, 24, timeout=60, on_round=move)
        trusted = set().union(*(host.mailbox.trainings.certificates() for host in grid.hosts))
    assert former not in trusted
    assert len(trusted) == (3 if own_key else 0)
    assert ("another key" if own_key else "another address") in result.failures[1][0]
    assert result.plan.active(24) == (0, 1, 2)
    assert max(one.round for one in result.missing_models) < 20
    np.testing.assert_allclose(grid.calls.given[1, 24], grid.calls.given[0, 24])
