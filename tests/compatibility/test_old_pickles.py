"""The strategies that each release has pickled behave like new ones."""

import pickle
import random
from functools import cache

import pytest

from compatibility.pickled_strategies import PICKLES, STRATEGIES
from compatibility.small_programs import RESULTS, run


@cache
def digest_of_new(name):
    return run(STRATEGIES[name]()).digest


@pytest.mark.slow
@pytest.mark.parametrize("version", sorted(file.stem for file in RESULTS.glob("*.json")))
def test_the_pickled_strategies_of_a_release_load_and_run(version):
    loaded = pickle.loads((PICKLES / f"{version}.pickle").read_bytes())  # noqa: S301
    assert {"gossip", "teleportation", "search"} <= loaded.keys()
    if not version.startswith("0.1.0"):
        assert loaded.pop("serverless, old API").fraction_fit == 0.25
        assert loaded["serverless"].min_train_nodes == 3
        assert loaded["weighted"].plan(33, 1).topology.spec == "base-graph:3"
    loaded.pop("sampled", None)
    for name, strategy in loaded.items():
        if name != "serverless":
            assert strategy.settings == STRATEGIES[name]().settings
        assert run(strategy).digest == digest_of_new(name)


def test_a_pickle_of_version_0_11_still_samples_as_its_strategy_does():
    old = pickle.loads((PICKLES / "0.11.0+910b709.pickle").read_bytes())["sampled"]  # noqa: S301
    schedules = []
    for strategy in (old, STRATEGIES["sampled"]()):
        random.seed(5)
        schedules.append(run(strategy).plan.schedule)
    assert schedules[0] == schedules[1]


@pytest.mark.parametrize("name", ["Plan", "Source", "BoundedCache", "_Members", "_PlanCache"])
def test_the_classes_in_a_pickled_plan_keep_their_import_path(name):
    reference = f"cflwr_gossip.server_free.plans\n{name}\n.".encode()
    assert pickle.loads(reference).__name__ == name  # noqa: S301
