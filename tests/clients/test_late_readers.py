"""Clients publish each message for all who will read it, so that any of them may come late.

A peer holds its two newest rounds anyway, so a forgotten reader seldom changes a result. These
tests therefore compare who reads a message with those for whom it was published.
"""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import numpy as np
import pytest
from msgspec.structs import replace

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import HalfStep, ModelMetadata
from flwr_gossip.clients.exchange.fallback import report_dead_nodes
from flwr_gossip.clients.session import context_of
from flwr_gossip.server_free.algorithms import GradientTracking, Momentum
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.messages import ExchangeOptions, MeanTeam
from flwr_gossip.server_free.messages.requests import RunAttempt, RunNodes, RunSetup, SegmentRequest
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer, InProcessPeerClient
from flwr_gossip.server_free.peers.server.training_state import TrainingState
from flwr_gossip.server_free.peers.types import Kind, Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan, Source
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Gossip, Teleportation
from support import apps

KEY = b"k" * 32


class Ledger:
    """For whom each message of a round was published, and who has read it."""

    def __init__(self):
        self.named, self.read, self.kept, self.freed = {}, defaultdict(set), set(), set()

    def check(self, *kinds):
        """Check that messages of these kinds were read, and all only by nodes that they awaited."""
        others = {id: nodes - {id.node} for id, nodes in self.read.items() if id not in self.kept}
        assert {id: nodes for id, nodes in others.items() if not nodes <= self.named[id]} == {}
        assert {id.kind for id, nodes in others.items() if nodes} >= set(kinds)

    def unread(self):
        """Return the kinds of the messages that would fill a peer, since a reader never comes."""
        waiting = self.named.keys() - self.kept
        return {id.kind for id in waiting if self.named[id] - self.read[id] - {id.node}}


@pytest.fixture
def ledger(monkeypatch):
    found, put = Ledger(), TrainingState.put

    def noting_put(state, id, model, readers, keep):
        if id.round:
            found.named[id] = set(readers)
            found.kept.update([id] if keep else [])
        put(state, id, model, readers, True)  # so that nothing depends on the order of threads

    def delivered(state, id, reader):
        if id.round:
            found.read[id].add(reader)

    def free(state, ids, new):
        found.freed.update(ids)
        return []

    monkeypatch.setattr(TrainingState, "put", noting_put)
    monkeypatch.setattr(TrainingState, "delivered", delivered)
    monkeypatch.setattr(TrainingState, "free", free)
    return found


def model(slot):
    return {"w": np.random.default_rng(slot).normal(size=600), "steps": np.array(slot)}


SIGNATURE = models.signature(model(0))


def check_mean(found, weights):
    expected = np.average([model(slot)["w"] for slot in range(len(weights))], 0, weights)
    np.testing.assert_allclose(found["w"], expected, rtol=0, atol=1e-14)


def plan_of(topology, slots, idle=0, **fields):
    schedule = Teleport(slots + idle, slots, seed=1) if idle else AllActive(slots)
    return Plan(from_spec(topology, slots), schedule, 9, **fields)


@contextmanager
def segment(plan, last, first=1, stored_rounds=(), checkpoint=-1, **options):
    """Yield the exchange of each node."""
    options = ExchangeOptions(ceiling_s=60.0, **options)
    with InProcessPeer() as host, ExitStack() as stack:
        host.open("t", KEY)
        host.put_initial("t", model(99))
        found = []
        for node in range(plan.num_nodes):
            context = RunContext(
                "t", KEY, node, "s", (host.address,), first, last, checkpoint=checkpoint
            )
            link = stack.enter_context(InProcessPeerClient(host.address, context))
            found.append(open_exchange(plan, link, SIGNATURE, options, stored_rounds=stored_rounds))
        yield found


def on_holders(exchanges, round, work):
    """Call ``work(exchange, slot)`` for all holders of a round at once."""
    holders = [exchanges[node] for node in exchanges[0].plan.active(round)]
    with ThreadPoolExecutor(len(holders)) as pool:
        return list(pool.map(work, holders, range(len(holders))))


def train(exchanges, round, failing=()):
    """Let the holders mix and publish; return the mixed model with which each slot has begun."""

    def work(exchange, slot):
        mixed = exchange.mix(slot, round - 1, trains=True)
        if slot in failing:
            exchange.publish_failure(slot, round, model(slot), "no data")
        else:
            exchange.publish(slot, round, HalfStep(model(slot), examples=slot + 1))
        return mixed.model

    return on_holders(exchanges, round, work)


# ----- whole models, and what travels beside them

RUNS = {
    "gossip": (Gossip, {"algorithm": Momentum(), "travelling": ["extra"]}, []),
    "updates": (Teleportation, {"topology": "complete", "codec": "update:int8"}, [Kind.BASE]),
    "momentum": (Teleportation, {"algorithm": Momentum()}, [Kind.PRIVATE]),
    "tracking": (Teleportation, {"algorithm": GradientTracking()}, [Kind.PRIVATE]),
    "records": (Teleportation, {"travelling": ["extra"]}, []),
}


@pytest.mark.usefixtures("no_small_arrays")
@pytest.mark.parametrize("case", RUNS)
def test_a_run_awaits_all_readers_and_keeps_the_last_round_of_each_segment(ledger, case):
    kind, options, beside = RUNS[case]
    options = {"topology": "ring"} | options | ({"num_active": 4} if kind is Teleportation else {})
    strategy = kind(rounds_per_message=2, fraction_evaluate=0.0, **options)
    app = apps.shifting_app(lambda node, round: 2 * ("travelling" in options))
    result = apps.play(strategy, app, 5, 4, grid={"max_workers": 5})
    assert not result.missing_models
    ledger.check(Kind.HALF_STEP, *beside)
    assert ledger.unread() <= {Kind.BASE}  # a reader may have the same base
    assert ledger.kept == {id for id in ledger.named if id.round in (2, 4)}


@pytest.mark.parametrize("idle", [0, 3])
@pytest.mark.parametrize("topology", ["alone", "exponential", "base-graph:2", "complete"])
def test_a_model_awaits_exactly_its_readers_and_its_next_holder(ledger, topology, idle):
    with segment(plan_of(topology, 5, idle), 3) as exchanges:
        for round in (1, 2, 3):
            train(exchanges, round)
    ledger.check()
    assert not ledger.unread()


@pytest.mark.parametrize("idle", [0, 3])
def test_the_readers_follow_nodes_that_leave_and_return(idle):
    plan = plan_of("ring", 5, idle, average_every=8)
    plan = plan.with_live(3, [0, 1, 3, 4]).with_live(6, range(plan.num_nodes))
    for round in range(1, plan.num_rounds):
        readers = defaultdict(set)
        for node in range(plan.num_nodes):
            if plan.slot(node, round + 1) is not None:
                for source in plan.sources(node, round + 1):
                    readers[source.node].add(node)
        for node in range(plan.num_nodes):
            assert set(plan.readers(node, round)) == readers[node] - {node}


@pytest.mark.parametrize(("checkpoint", "rounds"), [(-1, {2}), (0, {1, 2})])
def test_a_node_stores_its_own_state_whenever_a_new_client_may_need_it(ledger, checkpoint, rounds):
    with segment(plan_of("ring", 3, algorithm=Momentum()), 2, checkpoint=checkpoint) as exchanges:
        train(exchanges, 1)
        train(exchanges, 2)
    assert {id.round for id in ledger.named if id.kind == Kind.PRIVATE} == rounds


@pytest.mark.usefixtures("small_cells")
@pytest.mark.parametrize(("topology", "idle"), [("ring", 0), ("ring", 3), ("complete", 3)])
def test_a_failed_training_leaves_its_notice_and_its_start_for_the_same_nodes(
    ledger, topology, idle
):
    plan = plan_of(topology, 4, idle)
    with segment(plan, 2, in_parts=topology == "complete", weighted_by="n") as exchanges:
        train(exchanges, 1, failing=range(4) if topology == "ring" else [1])
        train(exchanges, 2, failing=[1])
    ledger.check(Kind.HALF_STEP if topology == "ring" else Kind.PART)
    assert ledger.named[ModelId(1, 1, plan.active(1)[1], Kind.PRIVATE)] == {plan.active(2)[1]}
    sums = (Kind.AVERAGE, Kind.NEXT_STEP)
    assert ledger.kept == {id for id in ledger.named if id.round == 2 and id.kind not in sums}


@pytest.mark.parametrize("idle", [0, 3])
def test_a_segment_names_the_readers_of_the_round_before_it_if_they_are_certain(idle):
    plan = plan_of("base-graph:2", 5, idle)
    run = RunSetup(
        training="t",
        attempt=RunAttempt(key=KEY),
        plan_content=PlanContent.of(plan),
        options=ExchangeOptions(),
        nodes=RunNodes(addresses=("site:1",) * plan.num_nodes),
        local="",
        signature=SIGNATURE,
        arrays_key="arrays",
        config_key="config",
    )

    def named(node, **changes):
        fields = {"segment": "s", "first": 3, "last": 4, "digest": ""}
        return context_of(SegmentRequest(run=replace(run, **changes), node=node, **fields)).readers

    for node in plan.active(2):
        readers = {node, *plan.readers(node, 2)}
        assert named(node) == readers
        assert not named(node, local="memory:shared")
        # In Gossip, a node that returns may ask beyond its neighbours.
        with_returns = named(node, nodes=replace(run.nodes, has_returns=True))
        assert with_returns == (readers if idle else set())


def test_a_peer_stops_waiting_only_for_nodes_that_are_down_in_this_segment():
    down = [(kind, 2) for kind in ("unreachable", "silent", "not-started", "late")] + [("gone", 3)]
    answers = [("silent", 3), *down, ("gone", 2), ("dropped", 3), ("refused", 3), ("known", 3)]
    missing = [
        (Source(node, node, 0.1), Missing(ModelId(round, node, node), kind, "why"))
        for node, (kind, round) in enumerate(answers)
    ]
    with segment(plan_of("complete", len(answers)), 4, first=3) as (own, *_):
        report_dead_nodes(own.peer_client, missing)
        assert [answers[node] for node in own.peer_client.known_missing] == down


# ----- averages in parts


@pytest.mark.usefixtures("small_cells")
@pytest.mark.parametrize(("slots", "idle"), [(3, 2), (7, 3), (10, 0)])
def test_parts_and_sums_await_their_readers_and_give_the_weighted_mean(ledger, slots, idle):
    with segment(plan_of("complete", slots, idle), 2, in_parts=True, weighted_by="n") as exchanges:
        train(exchanges, 1)
        mixed = train(exchanges, 2)
        before = set(ledger.named)
        assert ledger.kept == {id for id in before if (id.round, id.kind) == (2, Kind.PART)}
        mixed += on_holders(exchanges, 2, lambda one, slot: one.mix(slot, 2, closes=True).model)
    for one in mixed:
        check_mean(one, range(1, slots + 1))
    ledger.check(Kind.PART, Kind.AVERAGE)
    assert not ledger.unread()
    assert ledger.kept >= ledger.named.keys() - before


@pytest.mark.usefixtures("small_cells")
@pytest.mark.parametrize("failing", [[], [1]])
def test_parts_are_freed_only_when_an_average_shows_that_all_have_trained_again(ledger, failing):
    with segment(plan_of("complete", 6), 3, in_parts=True, weighted_by="n") as exchanges:
        train(exchanges, 1)
        train(exchanges, 2, failing)
        train(exchanges, 3)
    assert {id.round for id in ledger.freed if id.kind == Kind.PART} == (set() if failing else {1})


@pytest.mark.usefixtures("small_cells", "ledger")
@pytest.mark.parametrize("weighted_by", ["", "n"])
def test_only_with_equal_weights_the_own_model_replaces_missing_parts(weighted_by):
    with segment(plan_of("complete", 7), 2, in_parts=True, weighted_by=weighted_by) as exchanges:
        train(exchanges, 1, failing=[1, 5])
        mixed = train(exchanges, 2)
    arrived = np.array([1, 0, 1, 1, 1, 0, 1])
    for slot, one in enumerate(mixed):
        check_mean(one, arrived * (np.arange(1, 8) if weighted_by else 1 + 2 * np.eye(7)[slot]))


# ----- the mixed models and their mean, between two segments


@pytest.mark.usefixtures("small_cells")
@pytest.mark.parametrize(("idle", "in_parts"), [(0, False), (4, False), (4, True)])
@pytest.mark.parametrize("is_start", [False, True])
def test_a_mixed_model_awaits_the_node_that_trains_it_or_else_is_kept(
    ledger, idle, in_parts, is_start
):
    plan, stored = plan_of("complete", 3, idle), (1,) if is_start else ()
    with segment(plan, 1, stored_rounds=stored, mean_in_parts=in_parts) as exchanges:
        for slot, node in enumerate(plan.active(1)):
            if slot:
                exchanges[node].mean.offer(slot, 1, model(0), ModelMetadata())
            else:
                exchanges[node].mean.offer_as_mean(slot, 1, model(0))
        for slot, node in enumerate(plan.active(2)):
            check_mean(exchanges[node].mean.stored(slot, 1).model, [1])
    assert ledger.kept == (set() if is_start else ledger.named.keys())
    for id in ledger.named.keys() - ledger.kept:
        assert ledger.named[id] == {plan.active(2)[plan.slot(id.node, 1)]}


@pytest.mark.usefixtures("small_cells")
@pytest.mark.parametrize(("count", "in_parts"), [(10, True), (7, True), (6, False), (5, False)])
def test_the_weighted_mean_is_kept_and_others_take_it_only_from_a_majority(ledger, count, in_parts):
    team = MeanTeam(slots=list(range(10)), adders=list(range(count)))

    def work(exchange, slot):
        if slot >= count:
            return exchange.peer_client.close("it crashed")
        exchange.mean.offer(slot, 1, model(slot), ModelMetadata(examples=slot + 1.0))
        if slot:
            return exchange.mean.add_up(team, 1, is_common=False)
        return exchange.mean.compute(team, 1, offer=True)

    with segment(plan_of("ring", 10), 1, mean_in_parts=in_parts, weighted_by="n") as exchanges:
        mean, *_ = on_holders(exchanges, 1, work)
        taken = exchanges[1].mean.fetch([0], 1, "", ArrayLayout())
    check_mean(mean.model, range(1, count + 1))
    assert mean.slots == list(range(count))
    assert ModelId(1, 0, 0, Kind.MEAN) in ledger.kept
    assert (taken is not None) == (count > 5)
