"""Gives the app of a recipe checkpoints of its own, and lets it crash and resume."""

import random
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
from flwr.app import Context, RecordDict
from flwr.server import Server, ServerConfig, SimpleClientManager
from flwr.serverapp import ServerApp

from flwr_gossip.addons.resume.own_state import snapshots
from flwr_gossip.addons.resume.supervised.server_app import supervised
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import start_grid
from flwr_gossip.strategies import serverless

from . import message_api, old_api
from .clients import Clients, initial_model
from .decisions import Decisions
from .recipes import OPTIMIZERS, Recipe, draw
from .runs import SuperNodes

# A strategy with a start of its own cannot be resumed, and an early stop is no crash.
_FEATURES = (
    *("api", "shape", "base", "nodes", "dtype", "selection", "evaluation", "empty_rounds"),
    *("own_configs", "extra_records", "actions", "group_ids", "queries", "schedule", "replies"),
    *("mean", "failures", "accept_failures", "discards", "change", "stateful_clients"),
)


class Killed(BaseException):
    """Stands for the end of the process."""


@dataclass(frozen=True)
class Crashes:
    recipe: Recipe
    rounds: tuple[int, ...]
    """The round in which each attempt but the last dies."""
    is_after_saving: bool = False  # then the app's newest model is newer than the checkpoint
    save_every: int = 1  # with more than 1, it may be older
    asks_for_rest: bool = True
    by_hand: bool = False  # with resume=, and not as flwr-gossip run does


def draw_crashes(seed):
    generator = random.Random(f"crashes {seed}")
    drawn = draw(seed)
    features = {name: getattr(drawn, name) for name in _FEATURES}
    if drawn.failures != "evaluate":  # a resume ends if all of its first trainings fail
        del features["failures"]
    recipe = Recipe(seed, rounds=generator.randint(4, 6), evaluate_fn=True, **features)
    rounds = sorted(generator.sample(range(1, recipe.rounds + 1), generator.randint(1, 2)))
    # With checkpoint=, the nodes take an optimizer's steps, which rules out many recipes.
    by_hand = generator.random() < 0.5 and recipe.base not in OPTIMIZERS
    crashes = Crashes(
        recipe,
        tuple(rounds),
        is_after_saving=generator.random() < 0.5,
        save_every=generator.choice([1, 1, 2]),
        asks_for_rest=by_hand or generator.random() < 0.7,  # else a resume by hand may have to ask
        by_hand=by_hand,
    )
    has_saved = rounds[-1] - (not crashes.is_after_saving) >= crashes.save_every
    return crashes if has_saved else replace(crashes, is_after_saving=True, save_every=1)


class Saving(Decisions):
    """Saves the global models, and numbers them onward from ``done``."""

    def __init__(self, crashes, folder, done, may_crash):
        rounds = crashes.recipe.rounds - (done if crashes.asks_for_rest else 0)
        super().__init__(replace(crashes.recipe, rounds=rounds))
        self.folder, self.done, self.every = folder, done, crashes.save_every
        self.may_crash = may_crash

    def central_loss(self, round, model):
        number = self.done + round
        self.may_crash(number, False)
        if number % self.every == 0:
            np.savez(self.folder / f"{number}.npz", *model)
        self.may_crash(number, True)
        return super().central_loss(round, model)


def saved_models(folder):
    return {int(path.stem): list(np.load(path).values()) for path in sorted(folder.glob("*.npz"))}


def _main(crashes, folder, may_crash, adapt, grid):
    """Go on from the newest of the app's own models, and return the result."""
    recipe, files = crashes.recipe, saved_models(folder)
    done = max(files, default=0)
    decisions = Saving(crashes, folder, done, may_crash)
    api = old_api if recipe.api == "old" else message_api
    random.seed(recipe.seed)
    with patch.object(
        api, "initial_model", lambda _: files[done] if done else initial_model(recipe)
    ):
        if api is message_api:
            return api.run(decisions, grid, adapt)
        strategy = adapt(api._strategy(decisions))
    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    history = start_grid(grid=grid, server=server, config=ServerConfig(decisions.recipe.rounds))
    return {"model": api.model_of(server.parameters), "history": vars(history)}


def _attempt(crashes, folder, dies_in, adapt, is_supervised):
    """Return the app's result, or None if it has died."""

    def may_crash(round, has_saved):
        if (round, has_saved) == (dies_in, crashes.is_after_saving):
            raise Killed

    results = []
    app = ServerApp()
    hidden = Mock(side_effect=may_crash)  # no checkpoint may restore the round of the crash
    app.main()(lambda grid, _: results.append(_main(crashes, folder, hidden, adapt, grid)))
    clients = Clients(crashes.recipe).app([gossip_mod] if adapt is not _plain else [])
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(snapshots._ENDED.clear)  # as in a new process
        if is_supervised:
            sys.modules["generated_app"] = SimpleNamespace(app=app)
            stack.callback(sys.modules.pop, "generated_app")
            app = supervised("generated_app:app", "generated")
        grid = stack.enter_context(SuperNodes(clients, crashes.recipe.nodes))
        with suppress(Killed):
            app(grid, Context(1, 1, {}, RecordDict(), {}))
    return results[0] if results else None


def _plain(strategy):
    return strategy


def unbroken(crashes, folder):
    """Return the result and the files of the app with plain Flower, without a crash."""
    folder.mkdir()
    result = _attempt(crashes, folder, None, _plain, is_supervised=False)
    return {"result": result, "files": saved_models(folder)}


def resumed(crashes, folder):
    """Return the result and the files of the app without a server, after its crashes."""
    folder.mkdir()
    option = "checkpoint"
    for dies_in in (*crashes.rounds, None):
        options = {option: folder / "checkpoint"} if crashes.by_hand else {}
        adapt = partial(serverless, **options)
        result = _attempt(crashes, folder, dies_in, adapt, is_supervised=not crashes.by_hand)
        assert (result is None) == (dies_in is not None)
        option = "resume"
    return {"result": result, "files": saved_models(folder)}
