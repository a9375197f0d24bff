"""An app with checkpoints of its own is resumed, and ends like a run that was never stopped."""

from __future__ import annotations

import json
from argparse import Namespace
from collections import namedtuple
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, Server, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, gossip_mod, serverless
from flwr_gossip.addons.resume.own_state import snapshots
from flwr_gossip.addons.resume.own_state.first_start import Difference, SecondStart
from flwr_gossip.addons.resume.supervised.training import working_on
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.flower_internals import start_grid
from generated.own_checkpoints import Crashes, Killed, resumed, unbroken
from generated.recipes import Recipe
from generated.runs import TOLERANCE, difference

pytestmark = pytest.mark.usefixtures("no_charts")

ROUNDS = 6
FILES = {number: number for number in range(ROUNDS + 1)}  # each round adds 1 to the model

clients = ClientApp(mods=[gossip_mod])


@clients.train()
def add_one(message: Message, context: Context) -> Message:
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([model + message.content["config"].get("epochs", 1)])
    reply = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(reply), reply_to=message)


class AddOne(NumPyClient):
    def fit(self, parameters, config):
        return [parameters[0] + 1], 1, {}


def files_in(folder: Path) -> dict[int, int]:
    return {int(path.stem): round(np.load(path)[0]) for path in folder.glob("*.npy")}


def newest(folder: Path) -> tuple[int, np.ndarray]:
    done = max(files_in(folder), default=0)
    return done, np.load(folder / f"{done}.npy") if done else np.zeros(2)


def main(folder: Path, strategy: Any, should_stop: Any = None, total: int = ROUNDS) -> Any:
    done, model = newest(folder)

    def save(round: int, arrays: ArrayRecord) -> None:
        np.save(folder / f"{done + round}.npy", arrays["0"].numpy())

    with InProcessGrid(clients, 2) as grid:
        arguments = {"evaluate_fn": save, "should_stop": should_stop}
        return strategy.start(grid, ArrayRecord([model]), total - done, **arguments)


def fedavg(**options: Any) -> Any:
    return serverless(FedAvg(fraction_evaluate=0.0), **options)


def stop_after(last: int) -> Any:
    return lambda round, _: round == last


@pytest.mark.slow
@pytest.mark.parametrize("make", [fedavg, partial(Gossip, fraction_evaluate=0.0)])
def test_two_resumes_by_hand(make: Any, tmp_path: Path) -> None:
    main(tmp_path, make(checkpoint=tmp_path / "saved"), stop_after(2))
    main(tmp_path, make(resume=tmp_path / "saved"), stop_after(4))
    assert max(files_in(tmp_path)) == 4
    for _ in range(2):  # the second time, no round remains
        result = main(tmp_path, make(resume=tmp_path / "saved"))
        assert result.arrays["0"].numpy() == pytest.approx([ROUNDS] * 2)
        assert files_in(tmp_path) == FILES


@pytest.mark.slow
def test_a_resume_asks_about_an_offset_in_a_tuple(tmp_path: Path) -> None:
    def run(should_stop: Any, **options: Any) -> None:
        position = newest(tmp_path)

        def save(round: int, arrays: ArrayRecord) -> None:
            np.save(tmp_path / f"{position[0] + round}.npy", arrays["0"].numpy())

        with InProcessGrid(clients, 2) as grid:
            arguments = {"evaluate_fn": save, "should_stop": should_stop}
            done, model = position
            fedavg(**options).start(grid, ArrayRecord([model]), ROUNDS - done, **arguments)

    run(stop_after(2), checkpoint=tmp_path / "saved")
    with pytest.raises(CheckpointError, match=r"another \S+position\[0\]"):
        run(None, resume=tmp_path / "saved")
    assert files_in(tmp_path) == {0: 0, 1: 1, 2: 2}


@pytest.mark.slow
def test_a_stopped_training_is_continued(tmp_path: Path, monkeypatch) -> None:
    def ask_to_stop(round: int, _: Any) -> bool:
        if round == 4:
            (tmp_path / "gossip" / "trainings" / "one" / "stop").touch()
        return False

    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    with working_on("one"):
        main(tmp_path, fedavg(), Mock(side_effect=ask_to_stop))
    assert 4 <= max(files_in(tmp_path)) < ROUNDS
    with working_on("one"):
        result = main(tmp_path, fedavg(), Mock(return_value=False))
    assert list(result.train_metrics_clientapp) == list(range(1, ROUNDS + 1))
    assert files_in(tmp_path) == FILES


@pytest.mark.slow
def test_a_new_total_beside_the_apps_own_count_is_a_question(tmp_path: Path) -> None:
    main(tmp_path, fedavg(checkpoint=tmp_path / "saved"), stop_after(2))
    journal = (tmp_path / "saved" / "run.jsonl").read_bytes()
    with pytest.raises(CheckpointError, match=r"num_rounds 7 instead of 6, another main.save.done"):
        main(tmp_path, fedavg(resume=tmp_path / "saved"), total=9)
    assert (tmp_path / "saved" / "run.jsonl").read_bytes() == journal


@pytest.mark.slow
def test_a_checkpoint_with_only_digests_has_the_first_start_too(tmp_path: Path) -> None:
    main(tmp_path, fedavg(checkpoint=tmp_path / "saved"), stop_after(4))
    for path in tmp_path.glob("saved/state/*.json"):  # as version 0.15 wrote them
        state = json.loads(path.read_text())
        del state["numbers"], state["num_rounds"]
        path.write_text(json.dumps(state))
    main(tmp_path, fedavg(resume=tmp_path / "saved"))
    assert files_in(tmp_path) == FILES


@pytest.mark.slow
def test_the_app_saves_its_final_model_under_its_own_count(tmp_path: Path) -> None:
    def run(should_stop: Any, **options: Any) -> None:
        done, model = newest(tmp_path)
        rest = ROUNDS - done

        def save(round: int, arrays: ArrayRecord) -> None:
            np.save(tmp_path / f"{done + round}.npy", arrays["0"].numpy())

        with InProcessGrid(clients, 2) as grid:
            arguments = {"evaluate_fn": save, "should_stop": should_stop}
            result = fedavg(**options).start(grid, ArrayRecord([model]), rest, **arguments)
        if should_stop is None:
            save(rest, result.arrays)

    run(stop_after(2), checkpoint=tmp_path / "saved")
    run(None, resume=tmp_path / "saved")
    assert files_in(tmp_path) == FILES


def train_epochs(num_rounds: int, epochs: int, last: int, **options: Any) -> float:
    with InProcessGrid(clients, 2) as grid:
        result = fedavg(**options).start(
            grid,
            ArrayRecord([np.zeros(2)]),
            num_rounds,
            train_config=ConfigRecord({"epochs": epochs}),
            should_stop=Mock(side_effect=stop_after(last)),
        )
    return result.arrays["0"].numpy()[0]


@pytest.mark.slow
def test_half_the_rounds_with_twice_the_epochs_are_edits(tmp_path: Path) -> None:
    train_epochs(10, 5, last=2, checkpoint=tmp_path / "saved")
    assert train_epochs(5, 10, last=5, resume=tmp_path / "saved") == pytest.approx(2 * 5 + 3 * 10)


def old_main(folder: Path, loop: Any, dies_in: int | None, **options: Any) -> None:
    done, model = newest(folder)
    is_fatal = Mock(side_effect=lambda number: number == dies_in)

    def save(round: int, arrays: list[np.ndarray], config: Any) -> None:
        np.save(folder / f"{done + round}.npy", arrays[0])
        if is_fatal(done + round):
            raise Killed

    initial = ndarrays_to_parameters([model])
    strategy = old.FedAvg(fraction_evaluate=0.0, initial_parameters=initial, evaluate_fn=save)
    app = ClientApp(lambda _: AddOne().to_client(), mods=[gossip_mod])
    with InProcessGrid(app, 2) as grid, suppress(Killed):
        loop(grid, serverless(strategy, **options), ServerConfig(ROUNDS - done))


def by_server(grid: Any, strategy: Any, config: ServerConfig, kind: type = Server) -> None:
    server = kind(client_manager=SimpleClientManager(), strategy=strategy)
    start_grid(grid=grid, server=server, config=config)


def by_workflow(grid: Any, strategy: Any, config: ServerConfig) -> None:
    DefaultWorkflow()(grid, LegacyContext(Context(1, 1, {}, RecordDict(), {}), config, strategy))


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock")
@pytest.mark.parametrize("loop", [by_server, by_workflow])
def test_the_loops_of_the_old_api_go_on_to_the_total(loop: Any, tmp_path: Path) -> None:
    old_main(tmp_path, by_server, 4, checkpoint=tmp_path / "saved")
    old_main(tmp_path, loop, None, resume=tmp_path / "saved")
    assert files_in(tmp_path) == FILES


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock")
def test_a_servers_own_loop_is_not_extended(tmp_path: Path) -> None:
    class Own(Server):
        def fit(self, num_rounds, timeout):
            return super().fit(num_rounds, timeout)

    old_main(tmp_path, by_server, 2, checkpoint=tmp_path / "saved")
    with pytest.raises(CheckpointError, match="goes on to round 6, and Own has a fit of its own"):
        old_main(tmp_path, partial(by_server, kind=Own), None, resume=tmp_path / "saved")


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize(
    ("api", "base", "change"),
    [
        ("message", "FedAdam", "none"),
        ("old", "FedYogi", "shrink"),
        ("old", "FedAvgM", "shrink"),
    ],
)
def test_the_app_has_saved_a_round_before_the_run_has(api, base, change, tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    recipe = Recipe(api=api, base=base, change=change, nodes=2, evaluate_fn=True)
    crashes = Crashes(recipe, (1,), is_after_saving=True)
    found, wanted = resumed(crashes, tmp_path / "ours"), unbroken(crashes, tmp_path / "flower")
    assert not difference(found, wanted, TOLERANCE["float64"])


@pytest.mark.slow
def test_a_plan_goes_back_to_the_first_model_too(tmp_path: Path) -> None:
    def planned(**options: Any) -> Any:
        return Gossip("complete", strategy=FedAvg(fraction_evaluate=0.0), **options)

    with pytest.raises(Killed):
        main(tmp_path, planned(checkpoint=tmp_path / "saved"), Mock(side_effect=Killed))
    assert max(files_in(tmp_path)) == 1
    main(tmp_path, planned(resume=tmp_path / "saved"))
    assert files_in(tmp_path) == FILES


# ----- the places in which an app keeps its count


class App:
    def __init__(self, value: Any) -> None:
        self.value = value


def identity(done: int) -> int:
    return done


PLACES = {
    "attribute": (int, int),
    "float": (lambda n: 0.5 ** (n + 1), float),
    "None": (lambda n: n or None, repr),
    "closure": (lambda n: lambda: n, lambda f: f()),
    "default": (lambda n: lambda a=1, b=n: (a, b), lambda f: f()),
    "keyword default": (lambda n: lambda *, b=n: b, lambda f: f()),
    "partial": (lambda n: partial(identity, n), lambda f: f()),
    "partial's keyword": (lambda n: partial(identity, done=n), lambda f: f()),
    "callbacks": (lambda n: [lambda: n], lambda fs: fs[0]()),
    "options": (lambda n: {"function": lambda: n}, lambda options: options["function"]()),
    "inner strategy": (lambda n: old.FedAvg(evaluate_fn=lambda: n), lambda s: s.evaluate_fn()),
    "argparse": (lambda n: Namespace(done=n), vars),
    "nested": (lambda n: {"a": [SimpleNamespace(done=n + 3)]}, repr),
    "beside a function": (lambda n: {"log": print, 7: n, "f": identity}, lambda d: d[7]),
    "empty text": (lambda n: f"{n}.npy" if n else "", str),
}


def own_state(folder: Path, app: App, is_resumed: bool) -> Any:
    saved = SimpleNamespace(state=SimpleNamespace(last=0)) if is_resumed else None
    checkpoint: Any = SimpleNamespace(folder=folder, saved=saved, round=0)
    return closing(snapshots.OwnState(checkpoint, app, {}, 0))


@pytest.mark.parametrize("place", PLACES)
def test_a_variable_gets_its_first_value_back(place: str, tmp_path: Path) -> None:
    make, read = PLACES[place]
    with own_state(tmp_path, App(make(0)), is_resumed=False) as state:
        state.save_start()
    app = App(make(2))
    with own_state(tmp_path, app, is_resumed=True) as state:
        assert state.undo(state.compare_starts()[1])
        assert state.compare_starts()[1] == []
        assert read(app.value) == read(make(0)) != read(make(2))
    assert read(app.value) == read(make(2))


def test_a_variable_that_the_run_has_changed_keeps_that_value(tmp_path: Path) -> None:
    with own_state(tmp_path, App(0), is_resumed=False) as state:
        state.save_start()
    app = App(2)
    with own_state(tmp_path, app, is_resumed=True) as state:
        assert state.undo(state.compare_starts()[1])
        app.value = ROUNDS
    assert app.value == ROUNDS


class Trainer(App):
    def state_dict(self) -> dict[str, Any]:
        return {"done": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["done"]


FIXED_PLACES = {
    "tuple": lambda n: (n, "name"),
    "nested tuple": lambda n: {"position": (n, "name")},
    "named tuple": lambda n: namedtuple("Position", "done name")(n, "name"),
    "range": lambda n: range(n, 13),
    "text": lambda n: f"outputs/2027-01-09/round{n:03}.npy",
    "path": lambda n: Path(f"{n}.npy"),
    "state_dict": Trainer,
    "history": lambda n: ["title", *range(n)],
    "added key": lambda n: {"round": n} if n else {},
}


@pytest.mark.parametrize("is_same_app", [True, False])
@pytest.mark.parametrize("place", FIXED_PLACES)
def test_a_count_that_cannot_go_back_is_not_mixed(place, is_same_app, tmp_path: Path) -> None:
    make = FIXED_PLACES[place]
    with own_state(tmp_path, App(make(0)), is_resumed=False) as state:
        state.save_start()
    with own_state(tmp_path, App(make(4)), is_resumed=True) as state:
        start = second_start(8, 4, state.compare_starts()[1])
        with suppress(CheckpointError):  # the question, which a failed undo also leads to
            assert not state.undo(start.of_own_resume(is_same_app))
    assert "another strategy.value" in str(start.question())


def test_a_dict_with_a_function_is_not_restored_in_part(tmp_path: Path) -> None:
    app = App({"function": identity, "calls": 0})
    with own_state(tmp_path, app, is_resumed=False) as state:
        app.value |= {"calls": 1, 1: 0.5, "accuracy@0.5": 0.9}
        state.save(1, False, [])
    stored = json.loads((tmp_path / "state" / "1.json").read_text())
    assert list(stored["lost"]) == ["strategy.value"]
    assert not [name for name in stored["values"] if name.startswith("strategy")]


def test_secrets_and_times_are_neither_stored_nor_taken_back(tmp_path: Path) -> None:
    first, second = ["token-a", 2**40 + 1, 98765.5], ["token-b", 2**40 + 2, 98766.5]
    with own_state(tmp_path, App(first), is_resumed=False) as state:
        state.save_start()
    stored = (tmp_path / "state" / "0.json").read_text()
    assert not any(str(value) in stored for value in first)
    with own_state(tmp_path, App(second), is_resumed=True) as state:
        start = second_start(8, 4, state.compare_starts()[1])
    assert start.of_own_resume(is_same_app=True) == []


@pytest.mark.parametrize("text", ["outputs/2027-01-04/09-04-04", "run_2027_01_04", "0a4f4-4c1e"])
def test_a_time_or_a_token_is_not_taken_for_the_count(text: str) -> None:
    start = second_start(8, 4, [DONE, Difference("folder", text)])
    assert start.of_own_resume(is_same_app=True) == start.of_own_resume(is_same_app=False) == [DONE]


def test_texts_and_tuples_may_differ_in_an_app_that_has_not_resumed() -> None:
    differences = [Difference("folder", "run_4"), Difference("began", (9, 4))]
    assert second_start(12, None, differences).of_own_resume(is_same_app=True) is None


# ----- telling the app's own resume from an edit, after 4 of 12 rounds


def moved(path: str, first: float, now: float) -> Difference:
    return Difference(path, now, Mock(), first)


DONE, RATE = moved("done", 0, 4), moved("rate", 0.1, 0.05)
EPOCHS = moved("train_config['epochs']", 1, 5)


def second_start(num_rounds: int, loaded: int | None, differences: list[Difference]) -> SecondStart:
    rounds = {"num_rounds": num_rounds, "first_rounds": 12, "last": 4, "furthest": 5}
    return SecondStart(differences=differences, loaded=loaded, **rounds)


@pytest.mark.parametrize(
    ("num_rounds", "loaded", "differences", "undone"),
    [
        (8, 4, [DONE, moved("left", 12, 8)], ["done", "left"]),
        (8, 4, [moved("done", 3, 7)], ["done"]),
        (10, None, [moved("done", 0, 2)], ["done"]),  # it has loaded an older model
        (7, None, [moved("done", 0, 5)], ["done"]),  # or one that the run has not saved yet
        (8, 4, [], []),
        (12, 4, [DONE], ["done"]),
        (8, 4, [DONE, moved("stop", 4, 8), moved("batch", 32, 64)], ["done"]),
        (6, 0, [moved("epochs", 6, 12)], None),
        (6, None, [moved("epochs", 6, 12)], None),
        (10, 0, [moved("epochs", 1, 3)], None),
        (16, 0, [moved("epochs", 1, 7)], None),
        (16, 0, [moved("warmup", 0, 2)], None),
        (12, 0, [RATE, EPOCHS], None),
        (12, 4, [RATE], None),
        (16, 0, [moved("total", 12, 16)], None),
        (6, None, [], None),  # the app cannot have counted six rounds
        (11, 0, [], None),
    ],
)
def test_a_resume_by_hand_keeps_the_edits(num_rounds, loaded, differences, undone) -> None:
    found = second_start(num_rounds, loaded, differences).of_own_resume(is_same_app=False)
    assert (found and [one.path for one in found]) == undone


@pytest.mark.parametrize(
    ("num_rounds", "loaded", "differences"),
    [
        (8, 0, []),
        (10, None, []),
        (12, 0, [DONE]),
        (8, 0, [DONE]),
        (10, 0, [moved("done", 0, 2)]),
        (8, None, [moved("epochs", 1, 5)]),
        (12, None, [moved("done", 0, 2)]),
        (10, None, [moved("epochs", 2, 4)]),
        (8, 4, [DONE, moved("best", 0.0, 0.9)]),
        (8, 4, [DONE, RATE]),
        (8, 4, [DONE, moved("steps", 0, 400)]),
        (10, 4, [DONE]),
    ],
)
def test_only_an_app_that_may_be_edited_is_asked(num_rounds, loaded, differences) -> None:
    start = second_start(num_rounds, loaded, differences)
    assert start.of_own_resume(is_same_app=True) == differences
    with pytest.raises(CheckpointError, match="Has it loaded a checkpoint of its own"):
        start.of_own_resume(is_same_app=False)


@pytest.mark.parametrize(("first", "now"), [(1, 5), (0, 2)])
def test_a_finished_run_is_extended_with_an_edit(first: int, now: int) -> None:
    rounds = {"num_rounds": 6, "first_rounds": 3, "last": 3, "furthest": 3}
    start = SecondStart(differences=[moved("epochs", first, now)], loaded=0, **rounds)
    assert start.of_own_resume(is_same_app=False) is None
