"""A run says how far its final model can be trusted: in the log, the result and the report."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from msgspec import structs

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.exchange.offers import Offers
from flwr_gossip.server_free.errors import PeerUnreachable
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.runs.verdict import MissingTally, Verdict
from flwr_gossip.strategies import (
    Gossip,
    GossipResult,
    Teleportation,
    TeleportationSearch,
    serverless,
)
from flwr_gossip.strategies.records.provenance import Provenance
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.strategies.values.outcome import NodeChange
from flwr_gossip.tools.report import page, read_all
from flwr_gossip.tools.report.verdicts import headline, outlier_nodes_text, problems
from support.apps import Crash, over_grpc, play, quadratic_app
from support.proxies import free_port

NODES = 6


def marking_app(failing: Collection[int] = (), empty: Collection[int] = ()) -> ClientApp:
    """Return an app in which node i adds to number i, so that a model shows who has trained it."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, w = int(ctxt.node_config["partition-id"]), from_record(msg.content["arrays"])["w"]
        if node in failing:
            raise RuntimeError("no data")
        arrays = ArrayRecord({"w": Array(w + np.eye(len(w))[node])})
        metrics = MetricRecord({"num-examples": int(node not in empty)})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        metrics = MetricRecord({"loss": 1.0, "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def run(
    strategy: Decentralized, rounds: int = 4, nodes: int = NODES, grid: Any = None, **app: Any
) -> GossipResult:
    # The last number is large, so that all models are close to each other in relative terms.
    arrays = ArrayRecord({"w": Array(np.append(np.zeros(nodes), 1e6))})
    return play(strategy, marking_app(**app), nodes, rounds, arrays, grid=grid)


def without_mark(result: GossipResult) -> tuple[int, ...]:
    return tuple(np.flatnonzero(from_record(result.arrays)["w"] == 0).tolist())


def headline_of(folder: Path) -> str:
    return headline(read_all([folder]), "loss")


def cut_links(monkeypatch: pytest.MonkeyPatch, is_cut: Callable[[int, ModelId], bool]) -> None:
    """Let the models of other nodes go missing for which ``is_cut(reader, id)`` is true."""
    accept, fetch = Fetcher.accept, Offers.fetch

    def fetch_some(self: Offers, wanted: Any, waits: bool = True) -> Iterator[Any]:
        reader = self.peer_client.context.node
        for (id, _), answer in zip(wanted, fetch(self, wanted, waits), strict=True):
            is_lost = id.node != reader and is_cut(reader, id)
            yield Missing(id, "damaged", "the link is cut") if is_lost else answer

    def accept_some(self: Fetcher, id: ModelId, answer: Any, oldest: int = 0) -> Any:
        if id.node != self.node and is_cut(self.node, id):
            answer = Missing(id, "damaged", "the link is cut")
        return accept(self, id, answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", accept_some)
    monkeypatch.setattr(Offers, "fetch", fetch_some)


@contextmanager
def three_sites(closed: Collection[int]) -> Iterator[dict[str, Any]]:
    """Yield the options of a grid with real peers; the ``closed`` ones accept no connection."""
    with ExitStack() as stack:
        addresses = [f"127.0.0.1:{free_port()}" if node in closed else None for node in range(3)]
        yield over_grpc([stack.enter_context(PeerHost(advertise=one)) for one in addresses])


@pytest.mark.usefixtures("patient_probes", "running_clock", "patient_fetches")
@pytest.mark.slow
def test_a_run_without_any_exchange_is_an_error(tmp_path: Path) -> None:
    strategy = Gossip(folder=tmp_path / "run", peer_timeout=5.0, unreachable="report")
    with three_sites(closed=range(3)) as grid, pytest.raises(PeerUnreachable) as error:
        run(strategy, nodes=3, grid=grid)
    said = "No model was exchanged, so there is no global model."
    assert str(error.value).startswith(said)
    assert headline_of(tmp_path / "run").startswith(said)
    (reading,) = read_all([tmp_path / "run"])
    assert reading.run.config.status == "failed"
    assert np.isnan(reading.distance) and not reading.has_one_model


@pytest.mark.usefixtures("patient_probes", "running_clock", "patient_fetches", "no_charts")
@pytest.mark.slow
def test_the_log_the_result_and_the_report_name_a_closed_site(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # Nobody waits for that site, so in a longer segment it could fall behind and miss models.
    strategy = Gossip(
        folder=tmp_path / "run", peer_timeout=5.0, rounds_per_message=1, unreachable="report"
    )
    with three_sites(closed=[2]) as grid, caplog.at_level(logging.INFO, logger="flwr"):
        result = run(strategy, nodes=3, grid=grid)
    said = (
        "4 of 4 rounds lacked the models of node 2. "
        "The training of node 2 never reached the final model. "
        "Node 2 has 0 % of the training instead of 33.3 %."
    )
    assert result.verdict.left_out == without_mark(result) == (2,)
    assert caplog.messages[-1] == result.problems()[-1] == repr(result).splitlines()[-1] == said
    assert caplog.messages.count(said) == 1
    shown = said.replace(" %", "\N{NO-BREAK SPACE}%")
    assert f"<h1>{shown} The loss is 1.</h1>" in page(read_all([tmp_path / "run"]))


@pytest.mark.parametrize(
    ("is_cut", "left_out", "without_final_model"),
    [
        (lambda reader, id: 3 in (reader, id.node), (3,), (3,)),
        (lambda reader, id: id.node == 3, (3,), ()),
        (lambda reader, id: reader == 3, (), (3,)),
        (lambda reader, id: (reader < 4) != (id.node < 4), (4, 5), (4, 5)),
        (lambda reader, id: id.node == 3 and id.round > 1, (), ()),
    ],
    ids=["both ways", "not read", "cannot read", "two parts", "after round 1"],
)
@pytest.mark.slow
def test_nodes_that_are_cut_off(
    is_cut: Callable[[int, ModelId], bool],
    left_out: tuple[int, ...],
    without_final_model: tuple[int, ...],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    cut_links(monkeypatch, is_cut)
    result = run(Gossip("ring", folder=tmp_path / "run"))
    assert result.verdict.left_out == without_mark(result) == left_out
    assert result.verdict.without_final_model == without_final_model
    assert read_all([tmp_path / "run"])[0].has_one_model == (not without_final_model)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_with_random_cuts_the_nodes_left_out_are_those_without_a_mark(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = np.random.default_rng(seed).random((NODES, NODES, 6)) < 0.6
    cut_links(monkeypatch, lambda reader, id: id.round < 5 and lost[reader, id.node, id.round])
    options: dict[str, Any] = {"seed": seed, "fraction_evaluate": 0, "fetch_models": 1}
    strategies = [
        Gossip("ring", **options),
        Gossip("one-peer-exponential", **options),
        Teleportation(1, **options),
        Teleportation(3, **options),
    ]
    result = run(strategies[seed % 4], rounds=5)
    assert result.plan is not None
    drawn = {node for round in range(1, 6) for node in result.plan.active(round)}
    assert set(result.verdict.left_out) == drawn.intersection(without_mark(result))


def test_a_model_that_a_failing_node_only_passes_on_is_not_its_training(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    strategy, failing = Teleportation(1, fraction_evaluate=0), set[int]()
    turns = [strategy.plan(3, 12).active(round)[0] for round in range(1, 13)]
    assert turns[1] != turns[0] and turns[0] in turns[2:-1]
    cut_links(monkeypatch, lambda reader, id: id.round == 1)
    arrays = ArrayRecord({"w": Array(np.zeros(3))})
    # The first node trains once, for nobody, and fails from then on.
    result = play(
        strategy, marking_app(failing), 3, 12, arrays, on_round=lambda *_: failing.add(turns[0])
    )
    assert result.verdict.left_out == without_mark(result) == (turns[0],)


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "nodes"), [("ring", NODES), ("star", NODES), ("complete", 2)])
def test_a_node_that_fails_from_the_start(topology: str, nodes: int) -> None:
    result = run(Gossip(topology), rounds=8, nodes=nodes, failing=[0])
    assert result.verdict.left_out == without_mark(result) == (0,)


def test_a_final_model_that_nobody_has_trained(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    result = run(Gossip(weighting="examples", folder=tmp_path / "run"), empty=range(NODES))
    assert result.verdict.is_untrained
    assert caplog.messages[-1] == "The final model is the untrained one."
    assert headline_of(tmp_path / "run") == f"{caplog.messages[-1]} The loss is 1."


@pytest.mark.parametrize(
    ("strategy", "arguments"),
    [
        (lambda: Gossip(), {}),
        (lambda: Gossip("alone"), {}),
        (lambda: Gossip(), {"nodes": 1}),
        (lambda: Gossip(), {"rounds": 0}),
        (lambda: Gossip(compare="cross-site"), {}),
        (lambda: Gossip(weighting="examples"), {"empty": [1]}),
        (lambda: Teleportation(2), {"rounds": 2}),  # some nodes are never drawn
        (lambda: TeleportationSearch(), {"rounds": 2}),
    ],
)
@pytest.mark.slow
def test_a_healthy_run_raises_no_alarm(
    strategy: Callable[[], Decentralized], arguments: dict[str, Any]
) -> None:
    result = run(strategy(), **arguments)
    assert result.problems() == []
    assert result.alone is None or result.alone.problems() == []


@pytest.mark.slow
def test_an_old_checkpoint_accuses_no_node_that_was_never_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:  # as before there were verdicts
        patched.setattr(Provenance, "add_segment", lambda *_: NodeChange())
        play(Teleportation(3, "ring", checkpoint=tmp_path), quadratic_app(), 16, 2)
    result = play(Teleportation(3, "ring", resume=tmp_path), quadratic_app(), 16, 4)
    assert not result.verdict.left_out


@pytest.mark.slow
def test_a_resumed_run_remembers_who_has_trained(tmp_path: Path) -> None:
    first = run(Gossip("one-peer-exponential", checkpoint=tmp_path), rounds=2, failing=[1])
    assert first.verdict.left_out == (1,)
    assert run(Gossip("one-peer-exponential", resume=tmp_path), rounds=2).verdict == first.verdict
    second = run(Gossip("one-peer-exponential", resume=tmp_path), rounds=4, failing=[1, 2])
    assert second.verdict.left_out == without_mark(second) == (1,)
    third = run(Gossip("one-peer-exponential", resume=tmp_path), rounds=6, failing=[2])
    assert str(third.verdict) == (
        "6 of 6 rounds lacked the models of nodes 1 and 2. Node 2 has 2.9 % of the training "
        "instead of 16.7 %, and node 1 has 5.7 % instead of 16.7 %."
    )


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_verdict_counts_the_rounds_in_which_sites_trained_apart(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cut_links(monkeypatch, lambda reader, id: id.node in (1, 2) and 4 <= id.round < 16)
    strategy = Gossip("complete", folder=tmp_path / "run", rounds_per_message=3)
    result = run(strategy, rounds=20, nodes=4)
    gaps = "12 of 20 rounds lacked the models of nodes 1 and 2."
    shares = "Node 1 has 11.2 % of the training instead of 25.0 %, and node 2 has 11.2 % instead of"
    said = f"{gaps} {shares} 25.0 %."
    assert str(result.verdict) == caplog.messages[-1] == said
    (reading,) = read_all([tmp_path / "run"])
    assert headline([reading], "loss") == f"{said} The loss is 1."
    assert problems([reading]) == [
        "The links of nodes 1 and 2 with nodes 0 and 3 lost models in rounds 4 to 15: "
        "the link is cut"
    ]
    assert outlier_nodes_text(reading, "loss") == "none"
    assert ">Yes<" not in page([reading])
    # The same from the rows alone, as for a run of an earlier release or one that was killed.
    assert reading.run.end is not None
    for end in (structs.replace(reading.run.end, verdict=Verdict(num_compared=4)), None):
        assert str(replace(reading, run=replace(reading.run, end=end)).verdict) == gaps


@pytest.mark.slow
def test_a_few_missing_models_are_counted_but_raise_no_alarm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cut_links(monkeypatch, lambda reader, id: id.node == 1 and 2 <= id.round <= 4)
    verdict = run(Gossip("ring"), rounds=8).verdict
    assert (str(verdict), verdict.incomplete_rounds, verdict.missing_nodes) == ("", 3, (1,))


@pytest.mark.slow
def test_missing_rounds_are_counted_across_a_resume(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cut_links(monkeypatch, lambda reader, id: id.node == 1 and id.round in (2, 3, 4, 8, 9))
    run(Gossip("ring", checkpoint=tmp_path / "saved"), rounds=6)
    result = run(Gossip(resume=tmp_path / "saved", folder=tmp_path / "run"), rounds=12)
    assert str(result.verdict) == (
        "5 of 12 rounds lacked the models of node 1. "
        "Node 1 has 10.4 % of the training instead of 16.7 %."
    )
    assert headline_of(tmp_path / "run").startswith(str(result.verdict))


@pytest.mark.slow
def test_rounds_that_are_planned_without_a_failed_node_lack_its_model(tmp_path: Path) -> None:
    result = run(Gossip("ring", folder=tmp_path / "run"), rounds=30, nodes=4, failing=[2])
    assert len({one.round for one in result.missing_models}) < 20
    assert str(result.verdict).startswith("30 of 30 rounds lacked the models of node 2.")
    assert outlier_nodes_text(read_all([tmp_path / "run"])[0], "loss") == "node 2 failed"


@pytest.mark.parametrize("topology", ["complete", "ring"])
@pytest.mark.slow
def test_nodes_that_the_strategy_does_not_select_are_not_missing(
    tmp_path: Path, topology: str
) -> None:
    class Selecting(FedAvg):
        def _construct_messages(self, record: Any, node_ids: Any, message_type: str) -> Any:
            chosen = sorted(node_ids)[record["config"]["server-round"] % 2 :: 2]
            return super()._construct_messages(record, chosen, message_type)

    result = run(serverless(Selecting(), topology=topology, folder=tmp_path / "run"), rounds=6)
    assert not result.missing_models
    assert result.verdict.incomplete_rounds == 0
    (reading,) = read_all([tmp_path / "run"])
    assert (str(reading.verdict), problems([reading])) == ("", [])
    if topology == "ring":
        assert reading.updates == 6 * result.plan.num_nodes / 2


def test_the_verdict_stays_short_with_thousands_of_nodes() -> None:
    tally = MissingTally()
    tally.add(range(0, 5000, 2), rounds=1200)
    tally.add([44, 4000, 8])
    assert str(tally.added_to(Verdict(), 2000)) == (
        "1,201 of 2,000 rounds lacked the models of 2,500 nodes, "
        "most often of nodes 8, 44 and 4000."
    )


@pytest.mark.slow
def test_agreement_is_claimed_only_for_models_that_were_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(Gossip("one-peer-exponential", folder=tmp_path / "all"))
    assert headline_of(tmp_path / "all") == "The loss is 1, and the nodes agree."
    run(Teleportation(1, "one-peer-exponential", folder=tmp_path / "one"))
    assert headline_of(tmp_path / "one") == "The loss is 1."
    run(Gossip("one-peer-exponential", checkpoint=tmp_path / "saved"), rounds=2)
    run(
        Gossip("one-peer-exponential", resume=tmp_path / "saved", folder=tmp_path / "some"),
        rounds=12,
        failing=[4, 5],
    )
    said = (
        "10 of 12 rounds lacked the models of nodes 4 and 5. Node 5 has 2.0 % of the training "
        "instead of 16.7 %, and node 4 has 2.4 % instead of 16.7 %."
    )
    assert headline_of(tmp_path / "some") == f"{said} The loss is 1."
    monkeypatch.setattr(Verdict, "has_gaps", False)  # as if they had been lost only at the end
    monkeypatch.setattr(Verdict, "_shares_text", lambda _: "")

    def crash(node: int, round: int) -> None:
        if node >= 4 and round > 2:
            raise Crash

    app = quadratic_app(update=lambda z, node, round: z + 1, before_train=crash)
    play(Gossip("one-peer-exponential", folder=tmp_path / "lost"), app, NODES, 4)
    text = headline(read_all([tmp_path / "lost"]), "first")
    assert text.endswith("and the 4 nodes that were compared agree.")
