"""A loaded client frees models in reference cycles, within a budget of CPU time."""

import gc
import weakref
from itertools import count
from unittest.mock import Mock

import pytest

from flwr_gossip import Gossip
from flwr_gossip.server_free.support import garbage
from support.apps import play, shifting_app


def test_no_earlier_model_is_alive_when_a_training_begins(monkeypatch):
    monkeypatch.setattr(garbage, "perf_counter", count(step=1000).__next__)
    monkeypatch.setattr(garbage.collector, "__dict__", vars(garbage.Collector()))
    models, alive = weakref.WeakSet(), []

    def train(node, round):
        alive.append(len(models))
        models.add(model := Mock())
        model.hooks = [model]
        gc.collect(1)  # as in any real training

    play(Gossip(fraction_evaluate=0.0), shifting_app(train), 2, 1)
    assert alive == [0, 0]


@pytest.mark.parametrize(
    ("call_s", "found", "expected"), [(1, 9, 100), (0.25, 9, 25), (1, 0, 13), (0.01, 9, 1)]
)
def test_only_long_calls_with_garbage_pay_for_many_collections(
    monkeypatch, call_s, found, expected
):
    collect = Mock(return_value=found)
    monkeypatch.setattr(garbage, "gc", Mock(collect=collect))
    monkeypatch.setattr(garbage, "thread_time", count(step=0.1).__next__)
    collector = garbage.Collector()
    for number in range(100):
        collector._collect(number, number + call_s)
    assert collect.call_args_list.count(()) == expected


def test_a_short_evaluation_does_not_repeat_the_collection_of_its_training(monkeypatch):
    collect = Mock(return_value=9)
    monkeypatch.setattr(garbage, "gc", Mock(collect=collect))
    monkeypatch.setattr(garbage, "thread_time", count(step=0.004).__next__)
    collector = garbage.Collector()
    for round in range(10):
        collector._collect(round, round + 0.2)
        collector._collect(round + 0.5, round + 0.501)
    assert collect.call_args_list.count(()) == 10
