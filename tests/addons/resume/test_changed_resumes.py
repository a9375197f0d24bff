"""A resume obeys what the user has changed since, and a checkpoint has only the run's changes."""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.addons.resume.own_state import snapshots, state_files
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.simulation import in_process
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import initial, play, quadratic_app
from support.logs import warnings_in


class App:
    def __init__(self, value: Any) -> None:
        self.value = value


def run(folder: Path, value: Any, step: Callable[[Any, int], Any], after: int, last: int) -> Any:
    """Play the rounds ``after + 1`` to ``last`` without nodes; ``step`` may return a new value."""
    app = App(value)
    saved = SimpleNamespace(state=SimpleNamespace(last=after)) if after else None
    checkpoint: Any = SimpleNamespace(folder=folder, saved=saved, round=after)
    with closing(snapshots.OwnState(checkpoint, app, {}, 0)) as state:
        state.begin()
        for round in range(after + 1, last + 1):
            new = step(app.value, round)
            app.value = app.value if new is None else new
            assert state.save(round, False, ())
            checkpoint.round = round
    return app.value


def train(strategy: Any, rounds: int, **start: Any) -> None:
    play(strategy, quadratic_app(), 3, rounds, initial("float64"), **start)


@dataclass
class Config:
    token: str
    steps: int = 0


class Loadable(Config):
    def state_dict(self) -> dict[str, Any]:
        return {"groups": [dict(vars(self))]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state["groups"][0])


def count(value: Any, key: Any = "steps") -> None:
    value[key] += 1


def entries(token: str) -> dict[str, Any]:
    return {"token": token, "steps": 0}


FORMS = {
    "dict": (entries, lambda v, _: count(v)),
    "record": (lambda t: ConfigRecord({"tokens": [t], "steps": 0}), lambda v, _: count(v)),
    "nested": (lambda t: {"a": {"b": entries(t)}}, lambda v, _: count(v["a"]["b"])),
    "list": (lambda t: [t, 0], lambda v, _: count(v, 1)),
    "in a list": (lambda t: [entries(t)], lambda v, _: count(v[0])),
    "new dict": (entries, lambda v, _: v | {"steps": v["steps"] + 1}),
    "new object": (Config, lambda v, _: replace(v, steps=v.steps + 1)),
    "namespace": (lambda t: SimpleNamespace(**entries(t)), lambda v, _: count(vars(v))),
    "state_dict": (Loadable, lambda v, _: count(vars(v))),
    "second name": (
        lambda t: {"log": [], "config": entries(t)},
        lambda v, _: v["log"].append(v["config"]) or count(v["config"]),
    ),
    "array": (lambda t: {"a": np.array([t]), "b": t.encode(), "steps": 0}, lambda v, _: count(v)),
    "other keys": (lambda t: {"steps": 0, t[-1]: [t]}, lambda v, _: count(v)),
    "deleted key": (lambda t: entries(t) | {1: 0}, lambda v, _: v.pop(1, 0) or count(v)),
}


@pytest.mark.parametrize("form", FORMS)
def test_what_the_run_has_not_changed_is_the_apps(form: str, tmp_path: Path, caplog) -> None:
    make, step = FORMS[form]
    for after, token in enumerate(["secret-a", "secret-b", "secret-b", "secret-c"]):
        found = run(tmp_path, make(token), step, after, after + 1)
        wanted = make(token)
        for round in range(after + 1):
            wanted = step(wanted, round) or wanted
        assert found == wanted
        stored = "".join(path.read_text() for path in tmp_path.glob("state/*"))
        assert "secret" not in stored
        assert "inline" not in stored
    assert "other start values" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "step", "read"),
    [
        (float, lambda v, _: v / 2, float),
        (np.float32, lambda v, _: v / 2, float),
        (lambda r: {"lr": r}, lambda v, _: v.update(lr=v["lr"] / 2), lambda v: v["lr"]),
        (lambda r: [r], lambda v, _: v.append(v[-1] / 2), lambda v: v[-1]),
    ],
)
def test_a_new_start_value_wins_once(make, step, read, tmp_path: Path, caplog) -> None:
    starts = [16, 16, 24, 24, 16]
    rates = [read(run(tmp_path, make(one), step, at, at + 1)) for at, one in enumerate(starts)]
    assert rates == [8, 4, 12, 6, 8]
    assert caplog.text.count("other start values to strategy.value") == 2


def test_a_queue_that_begins_in_another_order_keeps_each_item(tmp_path: Path, caplog) -> None:
    def rotate(queue: Any, _: int) -> None:
        queue.append(queue.pop(0))

    run(tmp_path, list("abcd"), rotate, 0, 1)
    snapshots._ENDED.clear()  # as in a new process
    assert run(tmp_path, list("acbd"), rotate, 1, 2) == list("cbda")
    assert "other start values to strategy.value" in caplog.text


@pytest.mark.slow
def test_a_resume_with_the_same_optimizer_does_not_warn(tmp_path: Path, caplog) -> None:
    strategy = FedAdam()
    train(serverless(strategy, checkpoint=tmp_path), 1)
    train(serverless(strategy, resume=tmp_path), 2)
    assert not warnings_in(caplog)


def test_a_random_model_and_generator_go_on(tmp_path: Path, caplog) -> None:
    def step(model: Any, _: int) -> None:
        model["layers"][0] += 1  # the second layer is frozen

    first = run(tmp_path, {"layers": [np.zeros(1), np.ones(1)]}, step, 0, 2)
    assert run(tmp_path, {"layers": [np.ones(1), np.zeros(1)]}, step, 2, 2) == first
    assert "overrules the app's values of strategy.value['layers']" in caplog.text
    rng = run(tmp_path, np.random.default_rng(), lambda v, _: v.shuffle([1, 2]), 0, 1)
    assert run(tmp_path, np.random.default_rng(), step, 1, 1).random() == rng.random()


def test_a_new_site_leaves_the_others_their_state(tmp_path: Path) -> None:
    def step(sites: Any, _: int) -> None:
        for site in sites:
            count(site)

    run(tmp_path, list(map(entries, "ab")), step, 0, 2)
    sites = run(tmp_path, list(map(entries, "cba")), step, 2, 3)
    assert [tuple(site.values()) for site in sites] == [("c", 1), ("b", 3), ("a", 3)]


def test_what_a_dead_run_left_in_the_same_objects_is_no_change(tmp_path: Path, caplog) -> None:
    def step(value: Any, round: int) -> None:
        count(value)
        value["log"].append({"round": round})
        if round == 3 and value["token"] == "a":
            value["half done"] = True
            raise KeyboardInterrupt

    value = entries("a") | {"log": []}
    with suppress(KeyboardInterrupt):
        run(tmp_path, value, step, 0, 3)
    value["token"] = "b"
    log = [{"round": round} for round in range(1, 6)]
    assert run(tmp_path, value, step, 2, 4) == {"token": "b", "steps": 4, "log": log[:4]}
    found = run(tmp_path, entries("b") | {"log": []}, step, 4, 5)
    assert found == {"token": "b", "steps": 5, "log": log}
    assert "other start values" not in caplog.text


@pytest.mark.slow
def test_a_new_config_reaches_the_nodes_without_a_warning(tmp_path: Path, caplog) -> None:
    train(serverless(FedAvg(), checkpoint=tmp_path), 1, train_config=ConfigRecord({"rate": 1.0}))
    config = ConfigRecord({"rate": 0.5})
    train(serverless(FedAvg(), resume=tmp_path), 2, train_config=config)
    assert dict(config) == {"rate": 0.5, "server-round": 2}
    assert "other values of train_config['rate']" in caplog.text
    assert not warnings_in(caplog)


@pytest.mark.parametrize(("stored", "wanted"), [(1.0, 0.5), (0.25, 0.25)], ids=["kept", "decayed"])
def test_format_1_takes_a_new_rate_or_names_it(stored, wanted, tmp_path: Path, caplog) -> None:
    name = "strategy.value"
    tree = ["part", name, ["ConfigRecord", [["lr", stored], ["server-round", 2]]]]
    origin = {"paths": {name: 0}, "first": "7e0a9afedec2cb84"}  # it began as {"lr": 1.0}
    state = {"values": {name: {"tree": tree, "origins": {name: origin}}}, "lost": {}, "format": 1}
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "2.json").write_text(json.dumps(state))
    for after in (2, 3):
        found = run(tmp_path, ConfigRecord({"lr": 0.5}), lambda *_: None, after, after + 1)
        assert dict(found) == {"lr": wanted, "server-round": 2}
    assert (f"overrules the app's values of {name}['lr']" in caplog.text) == (stored == wanted)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [Gossip, lambda **k: Teleportation(2, **k), lambda **k: serverless(FedAvg(), **k)]
)
def test_only_a_resume_with_callbacks_warns(make: Any, tmp_path: Path, caplog) -> None:
    def callback(output: str) -> Any:
        rows = []
        return lambda round, _: rows.append((output, round))

    train(make(checkpoint=tmp_path / "plain"), 1)
    train(make(resume=tmp_path / "plain"), 2)
    train(make(checkpoint=tmp_path / "own"), 1, on_round=callback("monday"))
    assert not warnings_in(caplog)
    train(make(resume=tmp_path / "own"), 2, on_round=callback("tuesday"))
    (warning,) = warnings_in(caplog)
    restored, new = warning.split("other values of")
    assert ".rows" in restored
    assert ".output" in new
    assert "state_dict" in new


@pytest.mark.slow
@pytest.mark.parametrize("key", [int, str, np.uint64])
def test_state_by_node_ids_that_are_gone_is_named(key, tmp_path: Path, caplog, monkeypatch) -> None:
    class ByNode(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.round, self.seen = server_round, {key(id): 1 for id in grid.get_node_ids()}
            return super().configure_train(server_round, arrays, config, grid)

    train(serverless(ByNode(), checkpoint=tmp_path), 1)
    train(serverless(ByNode(), resume=tmp_path), 2)
    assert "no node has now" not in caplog.text
    monkeypatch.setattr(in_process, "FIRST_NODE_ID", 7000)
    train(serverless(ByNode(), resume=tmp_path), 3)
    assert "node ids that no node has now, in strategy.seen. " in caplog.text


def row(round: int) -> list[float]:
    return np.random.default_rng(round).random(100).tolist()


HISTORIES = {
    "list": (list, lambda v, t: v.append(row(t))),
    "newest first": (list, lambda v, t: v.insert(0, row(t))),
    "dict": (dict, lambda v, t: v.update({t: row(t)})),
    "nested": (
        lambda: {"a": [], "b": {"c": []}},
        lambda v, t: v["a"].extend(row(t)) or v["b"]["c"].append(t),
    ),
    "arrays": (list, lambda v, t: v.append(np.tile(row(t), 30))),
}


@pytest.mark.parametrize("form", HISTORIES)
@pytest.mark.slow
def test_a_history_is_written_in_linear_space(form: str, tmp_path: Path, monkeypatch) -> None:
    make, step = HISTORIES[form]
    sizes = []

    def write(path: Path, parts: Any, durable: bool) -> None:
        sizes.append(path.write_bytes(b"".join(parts)))

    monkeypatch.setattr(state_files, "write_atomic", write)
    history = run(tmp_path, make(), step, 0, 40)
    size = 40 * (24_000 if form == "arrays" else 2_000)
    assert sum(sizes) < 5 * size  # whole states would take 20 times as much
    np.testing.assert_equal(run(tmp_path, make(), step, 40, 40), history)


@pytest.mark.slow
def test_a_death_before_the_journal_leaves_the_round_before(tmp_path: Path) -> None:
    def step(history: Any, round: int) -> None:
        history += [str(row(round) * 4), np.full(1000, round)]

    for last in range(2, 12):
        shutil.rmtree(tmp_path / "state", ignore_errors=True)
        history = run(tmp_path, [], step, 0, last)
        np.testing.assert_equal(run(tmp_path, [], step, last - 1, last), history)
        np.testing.assert_equal(run(tmp_path, [], step, last - 1, last - 1), history[:-2])


def test_edits_of_a_damaged_file_are_refused(tmp_path: Path) -> None:
    def step(history: Any, round: int) -> None:
        history.append("x" * 20_000)

    run(tmp_path, [], step, 0, 2)
    base = tmp_path / "state" / "1.json"
    base.write_text(base.read_text().replace("xx", "xy"))
    with pytest.raises(CheckpointError, match="its checksum differs"):
        run(tmp_path, [], step, 2, 3)


def test_edits_give_the_new_text() -> None:
    rng = random.Random(0)
    words = ["a" * 40, "ab" * 20, "c", "0123456789" * 7]
    for _ in range(200):
        old, new = ("".join(rng.choices(words, k=rng.randrange(8))) for _ in range(2))
        pieces = state_files._pieces(old, new)
        assert "".join(p if isinstance(p, str) else old[slice(*p)] for p in pieces) == new


@pytest.mark.slow
def test_a_run_warns_when_it_stops_saving_a_variable(tmp_path: Path, caplog) -> None:
    run(tmp_path, list(range(10_000)), lambda *_: None, 0, 1)  # data
    assert not warnings_in(caplog)
    run(tmp_path, [], lambda v, _: v.extend([0] * 60_000), 0, 3)
    (warning,) = warnings_in(caplog)
    assert "From round 2 on, the checkpoint lacks strategy.value (too many items)" in warning
