"""What the project's code remembers at the ServerApp survives a resume, or the log names it."""

# ruff: noqa: NPY002

from __future__ import annotations

import dataclasses
import random
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedProx

from flwr_gossip.addons.resume.own_state import state_files
from flwr_gossip.addons.resume.own_state.values import (
    TooLarge,
    Unstorable,
    ValueReader,
    ValueWriter,
)
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.strategies import Gossip, serverless
from support.apps import initial, play, quadratic_app, to_vector

NODES, ROUNDS, DIES = 3, 5, 4


class Death(Exception):
    """The ServerApp dies."""


@pytest.fixture(autouse=True)
def own_generators() -> Iterator[None]:
    before = random.getstate(), np.random.get_state()
    yield
    random.setstate(before[0])
    np.random.set_state(before[1])


class Phase(Enum):
    EARLY = 1
    LATE = 2


class Point(NamedTuple):
    round: int
    loss: float


@dataclass(slots=True)
class Patience:
    best: float = np.inf
    seen: list[Point] = field(default_factory=list)


class Remembering(FedAvg):
    """Keeps a schedule, the best model and the latest one, and samples with two generators."""

    def __init__(self, rate: float = 1.0) -> None:
        super().__init__(fraction_train=0.5, fraction_evaluate=0.0)
        self.rate, self.phase, self.patience = rate, Phase.EARLY, Patience()
        self.best = self.latest = None
        self.rng = np.random.default_rng(0)
        self.draws: list[Any] = []

    def configure_train(self, server_round, arrays, config, grid):
        config["decay"] = config.get("decay", 1.0) * 0.5
        messages = list(super().configure_train(server_round, arrays, config, grid))
        nodes = [one.metadata.dst_node_id for one in messages]
        self.draws.append((nodes, self.rng.random(), np.random.random(), config["decay"]))
        return messages

    def aggregate_train(self, server_round, replies):
        self.latest, metrics = super().aggregate_train(server_round, replies)
        loss = abs(server_round - 2.0)
        self.patience.seen.append(Point(server_round, loss))
        if loss < self.patience.best:
            self.patience.best, self.best = loss, self.latest
        if server_round == 3:
            self.phase = Phase.LATE
        return self.latest, metrics

    def facts(self) -> Any:
        models = [to_vector(one).tolist() for one in (self.best, self.latest)]
        return self.draws, self.patience, self.phase, models


def dying(at: int | None) -> Callable[[int, Any], None]:
    def on_round(round: int, _: Any) -> None:
        if round == at:
            raise Death

    return on_round


def train(
    strategy: Any, dies: int | None = None, seed: int = 0, nodes: int = NODES, **start: Any
) -> Any:
    random.seed(seed)
    np.random.seed(seed)
    arrays = initial("float64")
    return play(strategy, quadratic_app(), nodes, ROUNDS, arrays, on_round=dying(dies), **start)


def call_in_rounds(evaluate_fn: Any, dies: int | None, **options: Any) -> None:
    """Run the smallest training that calls ``evaluate_fn`` after each round."""
    strategy = serverless(FedAvg(fraction_evaluate=0.0), **options)
    train(strategy, dies, nodes=2, evaluate_fn=evaluate_fn)


@pytest.mark.slow
@pytest.mark.parametrize("dies", [3, DIES, None])
def test_a_strategy_goes_on_as_if_unbroken(tmp_path: Path, dies: int | None, caplog) -> None:
    unbroken, resumed = Remembering(), Remembering(rate=2.0)
    expected = train(serverless(unbroken))
    try:
        train(serverless(Remembering(), checkpoint=tmp_path), dies)
    except Death:
        assert dies
    result = train(serverless(resumed, resume=tmp_path), seed=1)
    assert resumed.facts() == unbroken.facts()
    assert to_vector(result.arrays).tolist() == to_vector(expected.arrays).tolist()
    assert resumed.rate == 2.0  # what the training has not changed stays the user's choice
    assert "strategy.patience.best" in caplog.text
    assert "Not in the checkpoint" not in caplog.text


@pytest.mark.slow
def test_keeping_the_latest_model_does_not_fetch_it(tmp_path: Path, caplog) -> None:
    train(serverless(Remembering()))
    train(serverless(Remembering(), checkpoint=tmp_path))
    without, with_checkpoint = re.findall(r"needed the global model after (\d+)", caplog.text)
    assert with_checkpoint == without
    assert len(list((tmp_path / "state").iterdir())) <= 2


TOTAL = 0.0


def closure() -> tuple[Callable[..., MetricRecord], list[float]]:
    best, history, rows = np.inf, [], iter(range(100))

    def evaluate_fn(round: int, arrays: ArrayRecord, calls: list[int] = []) -> MetricRecord:  # noqa: B006
        nonlocal best
        global TOTAL
        best = min(best, abs(round - 1.5) + float(to_vector(arrays)[0]) / 100)
        TOTAL += best
        history.append(best)
        calls.append(next(rows))
        return MetricRecord({"best": best, "total": TOTAL, "calls": len(calls)})

    return evaluate_fn, history


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Gossip("ring", evaluate_every=1, **options),
        lambda **options: serverless(FedProx(proximal_mu=0.1), **options),
        lambda **options: serverless(FedAvg(), topology="ring", **options),
    ],
)
def test_a_closure_is_restored_or_named(tmp_path: Path, make: Any, caplog) -> None:
    def run(dies: int | None = None, **options: Any) -> Any:
        globals()["TOTAL"] = 0.0
        evaluate_fn, history = closure()
        result = train(make(**options), dies, nodes=2, evaluate_fn=evaluate_fn)
        return history, dict(result.evaluate_metrics_serverapp[ROUNDS])

    expected = run()
    with pytest.raises(Death):
        run(DIES, checkpoint=tmp_path)
    assert run(resume=tmp_path) == expected
    assert "Not in the checkpoint: closure.evaluate_fn.rows (has a range_iterator). " in caplog.text


@pytest.mark.slow
def test_a_dataclass_with_a_factory_is_restored_whole(tmp_path: Path, caplog) -> None:
    @dataclasses.dataclass
    class History:
        rows: list[int] = dataclasses.field(default_factory=list)

        def __call__(self, round: int, arrays: ArrayRecord) -> None:
            self.rows.append(round)

    with pytest.raises(Death):
        train(Gossip(evaluate_every=1, checkpoint=tmp_path), DIES, evaluate_fn=History())
    train(Gossip(evaluate_every=1, resume=tmp_path), None, evaluate_fn=(history := History()))
    assert history.rows == list(range(ROUNDS + 1))
    assert "Not in the checkpoint" not in caplog.text


@pytest.mark.slow
def test_an_object_with_several_names_stays_one(tmp_path: Path, caplog) -> None:
    def run(dies: int | None = None, rate: float = 1.0, **options: Any) -> Any:
        losses, total, patience, config = [], np.zeros(1), Patience(), {"rate": rate}
        state = {"losses": losses, "pair": (total, [patience]), "config": config}
        latest, lists = None, []

        def evaluate_fn(round: int, arrays: ArrayRecord) -> None:
            nonlocal latest
            state["losses"].append(round)
            state["pair"][0][0] += round
            state["pair"][1][0].best = -round
            if round == 1:  # made during the training
                latest = []
                lists.extend([latest, latest])
            if round:
                latest.append(round)

        call_in_rounds(evaluate_fn, dies, **options)
        assert config == {"rate": rate}
        assert state["config"] is config
        return losses, total.tolist(), patience, lists

    expected = run()
    with pytest.raises(Death):
        run(3, checkpoint=tmp_path)
    with pytest.raises(Death):
        run(5, resume=tmp_path)
    assert "The resumed app" not in caplog.text
    assert run(rate=2.0, resume=tmp_path) == expected
    assert re.search(r"other values of .*state\['config'\]\['rate'\]", caplog.text)
    assert "Not in the checkpoint" not in caplog.text


class Site:
    """Can be in a set."""

    def __init__(self, name: str) -> None:
        self.name, self.losses = name, []

    def __getitem__(self, place: int) -> Any:
        return (self.name, self.losses)[place]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("collection", "item"),
    [(list, Site), (list, lambda name: (name, [])), (set, Site)],
)
def test_items_are_found_again_in_another_order(
    collection: Any, item: Any, tmp_path: Path, caplog
) -> None:
    def run(names: str, dies: int | None = None, **options: Any) -> Any:
        by_name = {name: item(name) for name in names}  # only the app's main has this
        losses = {name: one[1] for name, one in by_name.items()}
        sites = collection(by_name.values())

        def evaluate_fn(round: int, _: Any) -> None:
            for site in sites:
                site[1].append(f"{site[0]}{round}")

        call_in_rounds(evaluate_fn, dies, **options)
        return {name: (one[0], one[1], losses[name]) for name, one in by_name.items()}

    expected = run("abc")
    with pytest.raises(Death):
        run("abc", 3, checkpoint=tmp_path)
    assert run("cab", resume=tmp_path) == expected
    assert "The resumed app" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "anew", "warning"),
    [
        (lambda names: [[] for _ in names], (), r"cannot tell \S*sites\[0\] and \S*sites\[1\] "),
        (lambda names: dict(enumerate(map(list, names))), (0, 1), r"values to \S*sites\[0\] and"),
        (lambda names: [[names], ["same"]], (0,), r"other start values to \S*sites\[0\]\. "),
    ],
    ids=["equal items", "numbered items", "another item"],
)
def test_an_item_that_may_be_mistaken_is_named(
    make: Any, anew: tuple[int, ...], warning: str, tmp_path: Path, caplog
) -> None:
    def run(names: str, dies: int | None = None, **options: Any) -> Any:
        sites = make(names)

        def evaluate_fn(round: int, _: Any) -> None:
            sites[0].append(round)
            sites[1].append(-round)

        call_in_rounds(evaluate_fn, dies, **options)
        return sites

    expected = run("ab")
    for place in anew:
        expected[place] = make("ba")[place] + expected[place][1 + DIES :]
    with pytest.raises(Death):
        run("ab", DIES, checkpoint=tmp_path)
    assert run("ba", resume=tmp_path) == expected
    assert re.search(warning, caplog.text)


@pytest.mark.slow
def test_a_name_for_the_first_item_does_not_mix_up_two(tmp_path: Path, caplog) -> None:
    def run(names: str, dies: int | None = None, **options: Any) -> Any:
        sites = [Site(name) for name in names]
        first = sites[0]

        def evaluate_fn(round: int, _: Any) -> None:
            first.losses.append(round)
            sites[1].losses.append(-round)

        call_in_rounds(evaluate_fn, dies, **options)
        assert first is sites[0]
        return [(site.name, site.losses) for site in sites]

    expected = run("ba")
    with pytest.raises(Death):
        run("ab", DIES, checkpoint=tmp_path)
    assert run("ba", resume=tmp_path) == expected
    assert re.search(r"cannot tell .*\.first", caplog.text)


class Tracker:
    """Refers to itself, and clears its list before it loads one."""

    def __init__(self) -> None:
        self.rounds, self.owner = [], self

    def state_dict(self) -> dict[str, Any]:
        return {"rounds": self.rounds}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.rounds.clear()
        self.rounds.extend(state["rounds"])


@pytest.mark.slow
def test_a_state_dict_is_loaded_from_copies_into_an_edited_app(tmp_path: Path) -> None:
    def run(dies: int | None = None, **options: Any) -> Any:
        tracker, patience = Tracker(), Patience()
        rounds, seen = tracker.rounds, patience.seen

        def evaluate_fn(round: int, _: Any, again: Any = seen if dies else None) -> None:
            assert rounds is tracker.rounds
            rounds.append(round)
            patience.seen.append(round)

        call_in_rounds(evaluate_fn, dies, **options)
        return rounds, seen

    with pytest.raises(Death):
        run(DIES, checkpoint=tmp_path)
    assert run(resume=tmp_path) == (list(range(ROUNDS + 1)),) * 2


@pytest.mark.slow
@pytest.mark.parametrize("first_rounds", [ROUNDS, 2], ids=["stopped", "extended"])
@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Gossip("ring", evaluate_every=1, **options),
        lambda **options: serverless(Remembering(), evaluate_every=1, **options),
    ],
)
def test_should_stop_remembers_each_round_once(
    make: Any, first_rounds: int, tmp_path: Path
) -> None:
    def run(num_rounds: int, **options: Any) -> tuple[int, list[int]]:
        asked: list[int] = []

        def should_stop(round: int, _: Any) -> bool:
            asked.append(round)
            return len(asked) == 3

        app, arrays = quadratic_app(), initial("float64")
        result = play(make(**options), app, NODES, num_rounds, arrays, should_stop=should_stop)
        return max(result.train_metrics_clientapp), asked

    run(first_rounds, checkpoint=tmp_path)
    assert run(ROUNDS, resume=tmp_path) == (3, [1, 2, 3])


@pytest.mark.slow
def test_a_schedule_and_a_model_of_pytorch(tmp_path: Path) -> None:
    import torch

    def run(dies: int | None = None, **options: Any) -> Any:
        weight = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
        optimizer = torch.optim.Adam([weight], lr=0.25)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)

        def evaluate_fn(round: int, arrays: ArrayRecord) -> None:
            weight.grad = weight.detach() * round
            optimizer.step()
            schedule.step()

        call_in_rounds(evaluate_fn, dies, **options)
        return weight.tolist(), schedule.get_last_lr()

    expected = run()
    with pytest.raises(Death):
        run(DIES, checkpoint=tmp_path)
    assert run(resume=tmp_path) == expected


def test_a_round_whose_state_cannot_be_written_is_not_saved(tmp_path: Path, monkeypatch) -> None:
    write = state_files.write_atomic

    def fill_disk(path: Path, *args: Any, **kwargs: Any) -> None:
        if path.name == f"{DIES - 1}.json":
            raise OSError(28, "No space left on device")
        write(path, *args, **kwargs)

    unbroken, resumed = Remembering(), Remembering()
    train(serverless(unbroken))
    with monkeypatch.context() as patch, pytest.raises(Death):
        patch.setattr(state_files, "write_atomic", fill_disk)
        train(serverless(Remembering(), checkpoint=tmp_path), DIES)
    train(serverless(resumed, resume=tmp_path))
    assert resumed.facts() == unbroken.facts()


@pytest.mark.slow
@pytest.mark.parametrize("content", ['{"values": {"a', "[]", '{"format": 99}'])
def test_a_damaged_or_newer_state_is_refused(tmp_path: Path, content: str) -> None:
    with pytest.raises(Death):
        train(serverless(Remembering(), checkpoint=tmp_path), DIES)
    (tmp_path / "state" / f"{DIES - 1}.json").write_text(content)
    with pytest.raises(CheckpointError, match=rf"{DIES - 1}\.json (cannot be read|was written by)"):
        train(serverless(Remembering(), resume=tmp_path))


@pytest.mark.slow
def test_large_values_are_written_once_and_checked(tmp_path: Path) -> None:
    class Keeping(FedAvg):
        def aggregate_train(self, server_round, replies):
            self.table, self.round = np.arange(10_000.0), server_round
            return super().aggregate_train(server_round, replies)

    with pytest.raises(Death):
        train(serverless(Keeping(fraction_evaluate=0.0), checkpoint=tmp_path), DIES)
    (file,) = (tmp_path / "state").glob("*.arrays")
    assert file.stat().st_mode & 0o777 == 0o600
    resumed = Keeping(fraction_evaluate=0.0)
    train(serverless(resumed, resume=tmp_path))
    file.write_bytes(bytes(80_000))
    with pytest.raises(CheckpointError, match="its checksum differs"):
        train(serverless(Keeping(fraction_evaluate=0.0), resume=tmp_path))


@pytest.mark.parametrize(
    "value",
    [
        {(1, "a"): [None, True, 2**80, float("inf")], 3: {4}, "b": b"\xff"},
        defaultdict(list, {1: [np.float32(0.5), np.arange(6).reshape(2, 3).T, np.array(1)]}),
        deque([Point(1, 2.0), Phase.LATE, Patience(1.0), Path("a")], maxlen=5),
        RecordDict({"c": ConfigRecord({"a": [1]}), "m": MetricRecord({"x": 1.0}), "a": initial()}),
    ],
)
def test_values_come_back_with_their_types(value: Any) -> None:
    writer = ValueWriter(None, 1000, 10_000)
    tree = writer.whole(value)
    back = ValueReader(
        None, {digest: bytes(data) for digest, data in writer.buffers.items()}
    ).value(tree)
    assert repr(back) == repr(value)


def test_cycles_data_and_classes_of_libraries_are_refused() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(Unstorable, match="RecursionError"):
        ValueWriter(None, 1000, 10_000).whole(cycle)
    with pytest.raises(TooLarge):
        ValueWriter(None, 1000, 10_000).whole(np.zeros(1000))
    with pytest.raises(Unstorable, match="subprocess:Popen"):
        ValueReader(None, {}).value(["object", "subprocess:Popen", []])
