"""A run outlives the network of its coordinator, and that of a site: on real peers.

The other cases are scripts of events, in ``test_outage_scripts.py``.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from threading import Barrier, Event
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from flwr_gossip.clients import gossip_mod, last_model
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.exchange.offers import Offers
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.peers.orders import service
from flwr_gossip.server_free.peers.types import Kind, Missing
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.strategies import Gossip, GossipResult, serverless
from flwr_gossip.strategies.control import leases
from flwr_gossip.strategies.control.grid import Stopwatch, patch_of
from flwr_gossip.strategies.control.machine import failure_detector
from flwr_gossip.strategies.control.machine import lease_config as terms
from flwr_gossip.strategies.control.machine.control import Control
from flwr_gossip.strategies.runtimes.deployment import Deployment
from support.apps import TIMEOUT_S, Calls, first_of, initial, play, quadratic_app, to_vector
from support.message_fields import fields_of
from support.patience import wait_until
from support.superlink import SuperLink, hurry, superlink

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "idle_clock")]

X0, ROUNDS = initial("float64"), 4
JOIN, LEASE = "join request", "lease request"


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    hurry(monkeypatch)
    caplog.set_level("INFO", "flwr")


def counting(msg: Message, ctxt: Context, call_next: Any) -> Message:
    """Let a model depend on the number of its node's trainings, which is in ``Context.state``."""
    reply = call_next(msg, ctxt)
    if "arrays" in reply.content:
        state = ctxt.state.setdefault("calls", MetricRecord({"n": 0}))
        state["n"] += 1
        reply.content["metrics"]["num-examples"] += state["n"]
    return reply


def app_for(calls: Calls | None = None, **options: Any) -> Any:
    return quadratic_app(calls, mods=[gossip_mod, counting], **options)


def ordered(grid: Any, timeout: float = TIMEOUT_S, **options: Any) -> GossipResult:
    random.seed(0)
    strategy = serverless(FedAvg(), **options)
    return strategy.start(grid, X0, ROUNDS, timeout, evaluate_fn=first_of)


def planned(grid: Any, timeout: float = TIMEOUT_S, **options: Any) -> GossipResult:
    options = {"rounds_per_message": ROUNDS, **options}
    return Gossip("complete", weighting="examples", **options).start(grid, X0, ROUNDS, timeout)


def assert_unbroken(result: GossipResult, calls: Calls, num_nodes: int, *fractions: float) -> None:
    """Compare with Flower's own FedAvg."""
    expected = Calls()
    random.seed(0)
    app = quadratic_app(expected, mods=[counting])
    plain = play(FedAvg(*fractions), app, num_nodes, ROUNDS, X0)
    assert (result.failures, result.missing_models) == ({}, [])
    assert sorted(calls.trained) == sorted(expected.trained)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(plain.arrays), rtol=1e-12)


@contextmanager
def outage(grid: SuperLink, *conditions: Callable[[], Any], **how: Any) -> Iterator[Any]:
    """Yield a function that cuts the coordinator off, once, until all ``conditions`` have held."""
    has_begun = Event()

    def mend() -> None:
        try:
            wait_until(lambda: is_in_outage(grid))
            for condition in conditions:
                wait_until(condition)
        finally:
            grid.mend()

    def cut() -> None:
        if not has_begun.is_set():
            has_begun.set()
            grid.cut(**how)
            mending.append(pool.submit(mend))

    mending: list[Any] = []
    with ThreadPoolExecutor(1) as pool:
        yield cut
    mending[0].result()


def is_in_outage(grid: SuperLink) -> bool:
    return Stopwatch(grid).is_stopped


def is_long_offline(grid: SuperLink) -> Callable[[], bool]:
    """Return a condition: the ServerApp has had time to ask Flower for the replies."""
    return lambda: all(
        time.monotonic() > one.cut_at + failure_detector.LATEST_S + 0.7 for one in grid.nodes
    )


def cut_at_order(monkeypatch: Any, cut: Any, is_it: Callable[[dict[str, Any]], Any]) -> None:
    """Call ``cut`` just before the first order whose fields satisfy ``is_it`` is sent."""
    send = leases.Leases._send

    def sending(self: Any, message: Message) -> str:
        if is_it(fields_of(message.content)):
            cut()
        return send(self, message)

    monkeypatch.setattr(leases.Leases, "_send", sending)


@pytest.mark.parametrize(
    ("run", "ends_leases"), [(ordered, True), (planned, False), (planned, True)]
)
def test_an_outage_in_a_training_costs_nothing(
    run: Any, ends_leases: bool, monkeypatch: Any, caplog: Any, tmp_path: Path
) -> None:
    calls, meanwhile = Calls(), []
    monkeypatch.setattr(terms.LeaseConfig, "silence_s", 1.5 if ends_leases else TIMEOUT_S)

    def has_trained_on() -> bool:
        meanwhile.append(list(grid.get_node_ids()))
        return len(calls.trained) == 3 * (ROUNDS if run is planned else 2)

    def are_leases_over() -> bool:
        return not (ends_leases and any(node.is_busy for node in grid.nodes))

    all_have_orders = Barrier(3, lambda: cut(), TIMEOUT_S)
    app = app_for(calls, before_train=lambda node, round: round == 2 and all_have_orders.wait())
    with (
        superlink(app, 3) as grid,
        outage(grid, is_long_offline(grid), has_trained_on, are_leases_over) as cut,
    ):
        result = run(grid, folder=tmp_path)
    assert_unbroken(result, calls, 3)
    assert meanwhile[0] == grid.ids
    assert [one.carried[LEASE] for one in grid.nodes] == [1 + ends_leases] * 3
    assert all(one.carried.keys() == {JOIN, LEASE} for one in grid.nodes)
    assert caplog.text.count("Outage: the ServerApp hears ") == 1
    assert caplog.text.count("The outage is over after ") == 1
    (event,) = (one for one in read_run(tmp_path).events if one.kind != "start")
    assert (event.kind, event.nodes) == ("outage", ())
    assert event.ended - event.began > failure_detector.LATEST_S


@pytest.mark.parametrize(
    ("is_it", "fraction_evaluate"),
    [
        (lambda order: order["kind"] == "evaluation" and order["round"] == 2, 1.0),
        (lambda order: order.get("collect") and order["kind"] == "segment", 0.0),
    ],
    ids=["evaluation", "mean"],
)
def test_an_order_waits_for_the_end_of_an_outage(
    is_it: Any, fraction_evaluate: float, monkeypatch: Any
) -> None:
    """The outage is longer than the strategy's timeout, and Flower makes no errors."""
    calls = Calls()

    def is_overdue() -> bool:
        return time.monotonic() > grid.nodes[0].cut_at + 12.5

    monkeypatch.setattr(terms.LeaseConfig, "silence_s", 1.5)
    with superlink(app_for(calls), 3) as grid, outage(grid, is_overdue) as cut:
        grid.makes_errors = False
        cut_at_order(monkeypatch, cut, is_it)
        random.seed(0)
        strategy = serverless(FedAvg(0.67, fraction_evaluate))
        result = strategy.start(grid, X0, ROUNDS, 12.0, evaluate_fn=first_of)
    assert_unbroken(result, calls, 3, 0.67, fraction_evaluate)
    assert list(result.evaluate_metrics_serverapp) == list(range(ROUNDS + 1))


def test_flower_loses_the_reply_of_a_lease_in_an_outage(monkeypatch: Any, caplog: Any) -> None:
    calls, expire_all = Calls(), Control._expire_all

    def expiring(self: Control, **options: object) -> None:
        cut()
        expire_all(self, **options)

    def lose() -> bool:
        grid.nodes[0].swallows = 1
        return True

    monkeypatch.setattr(Control, "_expire_all", expiring)
    with superlink(app_for(calls), 2) as grid, outage(grid, is_long_offline(grid), lose) as cut:
        result = planned(grid, rounds_per_message=2)
    assert_unbroken(result, calls, 2)
    assert all(one.carried.keys() == {JOIN, LEASE} for one in grid.nodes)
    assert "cannot call the peer" not in caplog.text


def test_sites_that_are_lost_between_two_orders_are_not_waited_for(monkeypatch: Any) -> None:
    """The others still reach their peers, and would give their clients two minutes to start."""

    def cut(round: int, result: GossipResult) -> bool:
        if round == 2:
            grid.cut(2, 3)
            wait_until(lambda: len(grid.get_node_ids()) == 2)
        return False

    calls = Calls()
    monkeypatch.setattr(terms.LeaseConfig, "silence_s", 1.5)
    with superlink(quadratic_app(calls), 4) as grid:
        strategy = Gossip("complete", evaluate_every=1)
        result = strategy.start(grid, X0, ROUNDS, TIMEOUT_S, should_stop=cut)
    assert sorted(result.failures) == [2, 3]
    assert {one.kind for one in result.missing_models} == {"known"}
    assert sorted(node for node, round in calls.trained if round > 2) == [0, 0, 1, 1]


def test_leases_return_after_their_connections_were_closed(caplog: Any) -> None:
    """As when the relay is killed: Flower works all the time, and the clients end their leases."""
    calls = Calls()

    def has_tried_twice() -> bool:
        return all(node.carried[LEASE] >= 3 for node in grid.nodes)

    app = app_for(calls, before_train=lambda node, round: round == 2 and cut())
    with superlink(app, 2) as grid, outage(grid, has_tried_twice, lines="cut", flower=False) as cut:
        result = ordered(grid)
    assert_unbroken(result, calls, 2)
    assert all(one.carried.keys() == {JOIN, LEASE} for one in grid.nodes)
    assert "the ServerApp has been silent for 2 s" in caplog.text


def test_an_outage_without_an_end_names_the_way_to_resume(monkeypatch: Any, tmp_path: Path) -> None:
    monkeypatch.setattr(outages, "OUTAGE_S", 1.5)
    monkeypatch.setattr(leases, "_END_S", 0.1)
    app = app_for(before_train=lambda node, round: round == 3 and grid.cut())
    with superlink(app, 2) as grid, pytest.raises(NoNodesLeft) as raised:
        ordered(grid, checkpoint=tmp_path)
    assert str(raised.value).startswith("the ServerApp has not heard node 0 (partition-id 0) and")
    assert f"after round 2 when the nodes are back, give the strategy resume='{tmp_path}'" in str(
        raised.value
    )


def test_a_stop_ends_an_outage_with_the_model_of_those_who_are_heard(
    monkeypatch: Any, tmp_path: Path
) -> None:
    monkeypatch.setattr("flwr_gossip.strategies.control.machine.outage.STOP_S", 0.0)
    monkeypatch.setattr(leases, "_END_S", 0.1)

    def stop() -> None:
        wait_until(lambda: is_in_outage(grid))
        (tmp_path / "stop").touch()

    app = quadratic_app(before_train=lambda node, round: (node, round) == (0, 2) and stop())
    with superlink(app, 3) as grid:
        cut_at_order(monkeypatch, lambda: grid.cut(1, 2), lambda order: order.get("first") == 2)
        strategy = Gossip("alone", folder=tmp_path, rounds_per_message=1, fraction_evaluate=0.0)
        result = strategy.start(grid, X0, ROUNDS, TIMEOUT_S)
    assert (result.plan.num_rounds, result.served_round, result.failures.keys()) == (2, 2, {1, 2})


@pytest.mark.parametrize("how", ["refused", "goodbye"])
def test_nodes_that_have_ended_are_not_waited_for(how: str, monkeypatch: Any, caplog: Any) -> None:
    monkeypatch.setattr(leases, "_END_S", 0.1)

    def end() -> None:
        for node in grid.nodes:
            node.has_left = how == "goodbye"
            grid._network.run(node.line.stop() if how == "refused" else node.line.set_mode("mute"))

    with superlink(app_for(), 2) as grid, pytest.raises(NoNodesLeft, match="has no checkpoint"):
        cut_at_order(monkeypatch, end, lambda order: order.get("first") == 2)
        ordered(grid)
    assert "Outage" not in caplog.text


def test_the_wait_for_the_minimum_stands_still_in_an_outage(monkeypatch: Any) -> None:
    monkeypatch.setattr(leases, "_END_S", 0.1)
    keep, looks, wait_s = Deployment.keep_leases, [], 3.0

    def look(deployment: Deployment) -> None:
        keep(deployment)
        looks.append(is_in_outage(grid))
        if len(looks) == 1:
            until = time.monotonic() + wait_s
            grid.cut(0, 1)
            wait_until(lambda: is_in_outage(grid) and time.monotonic() > until)
        elif len(looks) == 2:
            grid.mend()

    def cut(node: int, round: int) -> None:
        if (node, round) == (2, 2):
            grid.cut(2)
        assert round < 3 or len(looks) > 1

    monkeypatch.setattr(Deployment, "keep_leases", look)
    strategy = serverless(FedAvg(min_available_nodes=3), join_timeout=wait_s)
    with superlink(quadratic_app(before_train=cut), 3) as grid:
        result = strategy.start(grid, X0, 3, TIMEOUT_S, evaluate_fn=first_of)
    assert looks[:2] == [False, True]
    assert list(result.failures) == [2]


def test_sites_that_are_back_under_new_node_ids_end_an_outage(monkeypatch: Any) -> None:
    """Two of three sites restart together. The spare nodes of the grid are their new SuperNodes."""
    monkeypatch.setattr(leases, "_END_S", 0.1)
    monkeypatch.setattr("flwr_gossip.strategies.nodes.arrivals._POLL_S", 0.1)

    def restart() -> None:
        if grid.nodes[3].has_left:
            grid.cut(1, 2)
            for node in grid.nodes[3:]:
                node.has_left = False

    with superlink(quadratic_app(), 5) as grid:
        config = grid._node_config
        numbers = [0, 1, 2, 1, 2]
        grid._node_config = lambda n: config(n) | {"partition-id": numbers[n], "num-partitions": 3}
        for node in grid.nodes[3:]:
            node.has_left = True
        cut_at_order(monkeypatch, restart, lambda order: order["kind"] == "evaluation")
        result = ordered(grid)
    assert result.failures.keys() == {1, 2}
    assert result.plan.active(ROUNDS) == (0, 1, 2)


@pytest.mark.parametrize(
    ("is_ordered", "is_rebooted"), [(True, False), (True, True), (False, True)]
)
def test_the_others_go_on_without_a_site_until_it_is_back(
    is_ordered: bool, is_rebooted: bool, monkeypatch: Any, caplog: Any
) -> None:
    """Flower never misses a site that is only cut off, and is no help when it returns."""
    if not is_rebooted:
        monkeypatch.setattr("support.superlink.OFFLINE_S", TIMEOUT_S)
    monkeypatch.setattr("flwr_gossip.strategies.control.machine.control.REPEAT_S", TIMEOUT_S)
    monkeypatch.setattr(terms.LeaseConfig, "silence_s", 1.5 if is_rebooted else TIMEOUT_S)
    monkeypatch.setattr(service, "LINGER_S", 0.0)
    calls, back_in, switchboards = Calls(), [], []
    end = service.InboxRegistry._end
    monkeypatch.setattr(
        service.InboxRegistry, "_end", lambda *a: switchboards.append(a[0]) or end(*a)
    )

    def before_train(node: int, round: int) -> None:
        if (node, round) == (2, 3):
            grid.cut(2)

    def on_round(round: int, result: GossipResult) -> None:
        if round >= 5 and not back_in:
            if is_rebooted:
                wait_until(lambda: not grid.nodes[2].is_busy)
                grid.nodes[2].swallows = 1
                wait_until(lambda: not switchboards[0]._inboxes)
                grid._network.run(grid.nodes[2].line.set_mode("cut"))  # drops what is on its way
            grid.mend(flower=is_rebooted)
            wait_until(lambda: grid.ids[2] in grid.get_node_ids())
            back_in.append(round)

    def is_back(round: int, result: GossipResult) -> bool:
        on_round(round, result)
        return any(node == 2 and t > 5 for node, t in calls.trained)

    monkeypatch.setattr(leases, "_END_S", 0.1)
    with superlink(quadratic_app(calls, before_train=before_train), 3) as grid:
        strategy = serverless(FedAvg()) if is_ordered else Gossip("complete", evaluate_every=1)
        result = strategy.start(grid, X0, 500, TIMEOUT_S, should_stop=is_back)
    assert list(result.failures) == [2]
    assert result.failures[2][0].startswith("the ServerApp has lost its connection to it (")
    assert "Outage" not in caplog.text
    assert len(calls.trained) == len(set(calls.trained))
    assert all(2 not in result.plan.active(round) for round in (4, 5))
    assert 2 in result.plan.active(result.plan.num_rounds)
    assert grid.nodes[2].carried == {JOIN: 1 + is_rebooted, LEASE: 1 + is_rebooted}


@pytest.mark.parametrize("returns", [False, True])
def test_sites_that_get_to_the_end_alone_save_the_final_model(
    returns: bool, monkeypatch: Any, tmp_path: Path
) -> None:
    saved_alone: list[Any] = []

    def have_saved() -> bool:
        saved_alone[:] = list_models(tmp_path).items()
        if len(saved_alone) == 3 and not returns:
            monkeypatch.setattr(outages, "OUTAGE_S", 0.0)
            wait_until(lambda: patch_of(grid) is None)
        return len(saved_alone) == 3

    monkeypatch.setattr(leases, "_END_S", 0.1)
    app = app_for(before_train=lambda node, round: round == 2 and cut())
    with (
        superlink(app, 3, save_models=str(tmp_path)) as grid,
        outage(grid, have_saved) as cut,
        nullcontext() if returns else pytest.raises(NoNodesLeft),
    ):
        result = planned(grid)
    plain = play(FedAvg(), quadratic_app(mods=[counting]), 3, ROUNDS, X0)
    models = list_models(tmp_path)
    assert len(models) == 3
    for path, info in models.items():
        saved = load_file(path)
        vector = np.concatenate([saved[name].ravel() for name in X0])
        np.testing.assert_allclose(vector, to_vector(plain.arrays), rtol=1e-12)
        assert (info.strategy, info.round, bool(info.metrics)) == ("Gossip", ROUNDS, returns)
    assert len(list(tmp_path.glob("*.awaited"))) == (0 if returns else 3)
    if returns:
        assert {info.digest for _, info in saved_alone} == {result.digest}


def save_alone_only_in_outage(monkeypatch: Any, grid: Callable[[], SuperLink]) -> None:
    save = last_model._save_mean

    def save_later(*arguments: Any) -> None:
        wait_until(lambda: is_in_outage(grid()))
        save(*arguments)

    monkeypatch.setattr(last_model, "_save_mean", save_later)


def test_a_site_saves_nothing_alone_without_the_mean(
    monkeypatch: Any, tmp_path: Path, caplog: Any
) -> None:
    def have_given_up() -> bool:
        if caplog.text.count("gossip: no global model from node 0") < 2:
            return False
        assert not list_models(tmp_path)
        may_have_it.set()  # the ServerApp's order can arrive before it calls the outage over
        return True

    def fetch(self: Any, id: Any, *timeouts: Any) -> Any:
        is_withheld = id.kind == Kind.MEAN and is_in_outage(grid) and not may_have_it.is_set()
        return Missing(id, "dropped", "gone") if is_withheld else real(self, id, *timeouts)

    may_have_it, real = Event(), Fetcher.fetch
    monkeypatch.setattr(Fetcher, "fetch", fetch)
    save_alone_only_in_outage(monkeypatch, lambda: grid)
    app = app_for(before_train=lambda node, round: round == 2 and cut())
    with superlink(app, 2, save_models=str(tmp_path)) as grid, outage(grid, have_given_up) as cut:
        result = planned(grid)
    assert [info.digest for info in list_models(tmp_path).values()] == [result.digest] * 2


def test_the_mean_of_half_of_the_sites_is_not_saved_alone(
    monkeypatch: Any, tmp_path: Path, caplog: Any
) -> None:
    def have_given_up() -> bool:
        if caplog.text.count("it lacks at least half of the nodes' models") < 2:
            return False
        assert not list_models(tmp_path)
        return True

    def only_the_first(self: Any, *arguments: Any, **options: Any) -> Any:
        for answer in real(self, *arguments, **options):
            is_withheld = answer.id.kind == Kind.MIXED and answer.id.slot == 1
            yield Missing(answer.id, "dropped", "gone") if is_withheld else answer

    real = Offers.fetch
    monkeypatch.setattr(Offers, "fetch", only_the_first)
    save_alone_only_in_outage(monkeypatch, lambda: grid)
    app = app_for(before_train=lambda node, round: round == 2 and cut())
    with superlink(app, 2, save_models=str(tmp_path)) as grid, outage(grid, have_given_up) as cut:
        result = planned(grid)
    assert [info.digest for info in list_models(tmp_path).values()] == [result.digest] * 2
