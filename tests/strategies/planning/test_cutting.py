"""Exact averages follow the arrays that travel and the lines: over real peers, and on the clock."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.models import signature as signature_of
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages.reports import Measured, ModelFacts, Report, TrafficFacts
from flwr_gossip.server_free.peers.client.fetch import Fetch, TrafficMeter
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.strategies.nodes.link_speeds import LinkSpeeds
from flwr_gossip.strategies.planning.partitioning import next_cutting
from flwr_gossip.strategies.runtimes import deployment
from support.apps import over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")

NODES, LAYERS, LAYER_BYTES = 4, 24, 100_000
IN_PARTS, WHOLE = 2 * (NODES - 1) / NODES, NODES - 1
"""The models that a node sends for an exact average."""

Model = dict[str, np.ndarray]
Trained = Callable[[int], int]
"""Returns how many of the last layers are trained in a round."""

STRATEGIES: dict[str, Callable[..., Any]] = {
    "planned": lambda **options: Gossip("complete", rounds_per_message=2, **options),
    "ordered": lambda **options: serverless(Own(fraction_evaluate=0.0), secure=False, **options),
}


class Own(FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        return super().aggregate_train(server_round, replies)


def layers(count: int = LAYERS) -> Model:
    rng = np.random.default_rng(0)
    return {f"w{number}": rng.normal(size=LAYER_BYTES // 8) for number in range(count)}


def step(model: Model, node: int, count: int) -> Model:
    return model | {name: 0.9 * model[name] + node for name in list(model)[-count:]}


def run(strategy: Any, model: Model, trained: Trained, rounds: int, grid: Any) -> Any:
    """Train, and check the result against a loop."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        h = step(dict(from_record(message.content["arrays"])), node, trained(round))
        content = {"arrays": to_record(h), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    result = play(strategy, app, NODES, rounds, to_record(model), grid=grid)
    for round in range(1, rounds + 1):
        model = step(model, (NODES - 1) / 2, trained(round))
    for name, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, model[name], rtol=1e-12, atol=1e-12)
    assert not result.missing_models
    return result


class Sent(dict[int, Counter[int]]):
    """Round -> node -> the bytes that it has sent for the average of that round's models."""

    def layers(self, round: int) -> list[float]:
        return [self[round][node] / LAYER_BYTES for node in range(NODES)]


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    found, receive = Sent(), Fetch._receive

    async def counted(self: Fetch, line: Any, call: Any, header: Any, *rest: Any) -> Any:
        model, id = await receive(self, line, call, header, *rest), self.deadline.id
        is_exchange = id.kind in (Kind.HALF_STEP, Kind.PART, Kind.AVERAGE)
        if model is not None and is_exchange and not self.shared.context.is_own(id):
            round = id.round - (id.kind == Kind.AVERAGE and id.slot % 2 == 0)
            found.setdefault(round, Counter())[id.node] += header.nbytes
        return model

    monkeypatch.setattr(Fetch, "_receive", counted)
    return found


@pytest.fixture
def grid() -> Iterator[dict[str, Any]]:
    with peers(NODES) as hosts:
        yield over_grpc(hosts)


def about(layers: float) -> Any:
    return pytest.approx([layers] * NODES, rel=0.02)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_all_nodes_share_the_work_on_a_trained_head(grid, sent) -> None:
    run(STRATEGIES["ordered"](), layers(), lambda round: 4, 3, grid)
    assert sent.layers(2) == about(4 * IN_PARTS)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_tied_arrays_do_not_count(grid, sent) -> None:
    model = layers(4) | {f"tied {name}": array for name, array in layers(4).items()}
    run(STRATEGIES["planned"](), model, lambda round: 8, 4, grid)
    assert sent.layers(3) == about(4 * IN_PARTS)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_a_small_head_travels_whole_until_the_backbone_thaws(grid, sent, tmp_path) -> None:
    def trained(round: int) -> int:
        return 1 if round < 4 else 8

    run(STRATEGIES["planned"](checkpoint=tmp_path), layers(8), trained, 4, grid)
    assert sent.layers(3) == about(WHOLE)
    # The resumed run reads the whole models of round 4, and cuts its own.
    run(STRATEGIES["planned"](resume=tmp_path), layers(8), trained, 6, grid)
    assert sent.layers(5) == about(8 * IN_PARTS)


@pytest.mark.parametrize(("rate", "models"), [(2.5e6, IN_PARTS), (125e6, WHOLE)])
@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_small_models_travel_whole_only_on_fast_lines(rate, models, grid, sent, monkeypatch):
    time_request = TrafficMeter.time_request

    def at_rate(meter: TrafficMeter, node: int, nbytes: int, seconds: float) -> None:
        time_request(meter, node, nbytes, nbytes / (rate if node == 2 else 125e6))

    monkeypatch.setattr(TrafficMeter, "time_request", at_rate)
    monkeypatch.setattr(deployment, "is_on_loopback", lambda address: False)
    run(STRATEGIES["planned"](), layers(1), lambda round: 1, 4, grid)
    assert sent.layers(1) == about(WHOLE)
    assert sent.layers(3) == about(models)


@pytest.mark.slow
def test_a_node_whose_parts_arrive_slowly_gets_no_work(grid, sent, monkeypatch) -> None:
    time_part, turns = TrafficMeter.time_part, itertools.count()

    def at_rate(meter: TrafficMeter, node: int, nbytes: int, since: float, until: float) -> None:
        since = 1000.0 * next(turns)  # long after the part before
        time_part(meter, node, nbytes, since, since + nbytes / (1e4 if node == 2 else 1e5))

    monkeypatch.setattr(TrafficMeter, "time_part", at_rate)
    run(STRATEGIES["planned"](), layers(12), lambda round: 12, 4, grid)
    assert sent.layers(1)[2] == pytest.approx(12, rel=0.02)  # the initial model has shown that
    assert sent.layers(3)[2] == pytest.approx(12, rel=0.02)  # only its own model


def test_the_line_of_a_closed_site_counts_although_its_address_is_on_loopback() -> None:
    lines = LinkSpeeds()
    lines.add({0: Report(measured=Measured(peak_rates={1: 1e4, 2: 1e9}))})
    assert lines.slowest(range(3), on_loopback={1, 2}) is None
    lines.add(
        {
            1: Report(
                measured=Measured(peak_rates={0: 1e8, 2: 1e6}), traffic=TrafficFacts(relayed={2: 1})
            )
        }
    )
    assert lines.slowest(range(3), on_loopback={1, 2}) == 1e6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "count", "preset", "models"),
    [
        ("planned", 1, Network.home, IN_PARTS),
        ("planned", LAYERS, Network.lan, WHOLE),
        ("ordered", 1, Network.lan, WHOLE),
        ("ordered", LAYERS, Network.home, IN_PARTS),
    ],
)
def test_the_clock_follows_the_lines_and_the_arrays(kind, count, preset, models) -> None:
    traffic = [
        run(STRATEGIES[kind](), layers(count), lambda round: 1, rounds, {"network": preset()})
        for rounds in (2, 3)
    ]
    before, after = (one.traffic.bytes_between_clients for one in traffic)
    assert (after - before) / NODES / LAYER_BYTES == pytest.approx(models, rel=0.05)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_a_thaw_changes_the_parts_with_the_next_segment(grid, sent) -> None:
    strategy = Gossip("complete", rounds_per_message=2)
    run(strategy, layers(8), lambda round: 1 if round < 4 else 8, 10, grid)
    assert sent.layers(3) == about(WHOLE)
    assert sent.layers(9) == about(8 * IN_PARTS)


def spec_of(num_arrays):
    signature = signature_of({f"w{i}": np.empty(10_000, "f4") for i in range(num_arrays)})
    sizes = {"signature": signature, "model_bytes": 40_000 * num_arrays}
    return SimpleNamespace(**sizes, one_part_each=False, whole_models=False)


def test_a_slow_node_that_comes_and_goes_leaves_few_cuttings() -> None:
    spec, cuttings = spec_of(2), {}
    for last in range(1, 101):
        rate = 1e5 if last % 2 else 1e8
        cuttings |= next_cutting(spec, cuttings, last, [Report(rounds=[last])], rate)
    assert [one.line_rate for one in cuttings.values()] == [1e5, 1e8] * 4 + [1e5]


@pytest.mark.parametrize("rate", [1e6, 1e9])
def test_arrays_that_are_frozen_later_count_on_any_line(rate) -> None:
    spec, frozen = spec_of(8), [f"w{i}" for i in range(1, 8)]
    cuttings = next_cutting(spec, {}, 1, [Report(rounds=[1])], rate)
    found = next_cutting(
        spec,
        cuttings,
        2,
        [Report(rounds=[2], model=ModelFacts(published=(1, 0), omitted=frozen))],
        rate,
    )
    assert found[3].omitted == set(range(1, 8))
