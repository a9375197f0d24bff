"""The strategies that each release has pickled behave like new ones."""

import pickle
import random
from copy import copy
from dataclasses import fields
from functools import cache

import pytest
from flwr.app import MetricRecord

from compatibility.pickled_strategies import PICKLES, STRATEGIES
from compatibility.small_programs import RESULTS, run
from flwr_gossip import Gossip, gossip_mod
from flwr_gossip.strategies import GossipResult
from support.apps import play, quadratic_app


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


@pytest.mark.slow
@pytest.mark.parametrize("file", sorted(PICKLES.iterdir()), ids=lambda file: file.stem)
def test_the_pickled_search_of_a_release_maximizes_an_accuracy(file):
    search = pickle.loads(file.read_bytes())["search"]  # noqa: S301
    result = play(search, quadratic_app(mods=[gossip_mod, as_accuracy]), 3, 2)
    worse, better = sorted(result.trials, key=lambda trial: trial.value)
    assert worse.value < better.value
    assert (result.metric, result.num_active) == ("accuracy", better.num_active)


def as_accuracy(message, context, call_next):
    reply = call_next(message, context)
    if message.metadata.message_type == "evaluate":
        first = reply.content["metrics"]["first"]
        reply.content["metrics"] = MetricRecord({"accuracy": first, "num-examples": 1})
    return reply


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


def test_the_attributes_of_a_result_are_its_fields():
    result = run(Gossip("ring", folder=""))
    for one in (result, pickle.loads(pickle.dumps(result)), copy(result)):  # noqa: S301
        assert vars(one).keys() == {field.name for field in fields(GossipResult)}
        assert GossipResult(**vars(one)).digest == result.digest
