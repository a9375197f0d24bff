"""A simulation keeps what it has trained: the nodes' private layers, and the model at a signal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import Counter

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from flwr_gossip import Gossip, Network, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation.network.availability import OnOff
from support.apps import play

ARRAYS = to_record({"body": np.zeros(3), "head": np.zeros(2)})
OPTIONS = {"private": ["head"], "fraction_evaluate": 0}


def app_of(on_train):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        on_train(context.node_config["partition-id"], message.content["config"]["server-round"])
        model = {name: array + 1 for name, array in from_record(message.content["arrays"]).items()}
        content = {"arrays": to_record(model), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    return app


@pytest.mark.parametrize(
    ("strategy", "grid"),
    [
        (lambda: Gossip(**OPTIONS), {}),
        (lambda: Gossip(checkpoint=True, **OPTIONS), {"max_workers": 6}),
        (lambda: Teleportation(2, **OPTIONS), {}),
        (lambda: Gossip(**OPTIONS), {"network": Network(compute_s=1.0, availability=OnOff(9, 3))}),
        (lambda: serverless(FedAvg(0.5, 0.0), private=["head"]), {}),
    ],
    ids=["gossip", "checkpoint", "teleportation", "network", "serverless"],
)
def test_each_node_saves_only_its_private_layers(strategy, grid, runs):
    trained = []
    play(strategy(), app_of(lambda node, _: trained.append(node)), 6, 3, ARRAYS, grid=grid)
    (folder,) = runs.iterdir()
    for node in range(6):
        saved = load_file(folder / f"private/node-{node}.safetensors")
        assert {k: v.tolist() for k, v in saved.items()} == {"head": [Counter(trained)[node]] * 2}


def test_an_error_of_the_server_keeps_the_private_layers(runs):
    def evaluate(round, arrays):
        if round == 3:
            raise KeyError("a typo")

    with pytest.raises(KeyError, match="a typo"):
        play(Gossip(**OPTIONS), app_of(lambda *_: None), 2, 3, ARRAYS, evaluate_fn=evaluate)
    assert load_file(next(runs.glob("*/private/node-1.safetensors")))["head"].tolist() == [3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["on_round", "evaluate_fn"])
def test_an_error_of_the_server_keeps_the_layers_of_concurrent_nodes(place, runs):
    def fail(round, _):
        if round == 2:
            raise KeyError("a typo")

    trained = []
    app = app_of(lambda node, _: trained.append(node))
    strategy = Gossip(rounds_per_message=6, **OPTIONS)
    with pytest.raises(KeyError, match="a typo"):
        play(strategy, app, 3, 12, ARRAYS, grid={"max_workers": 3}, **{place: fail})
    for node in range(3):
        saved = load_file(next(runs.glob(f"*/private/node-{node}.safetensors")))
        assert saved["head"].tolist() == [trained.count(node)] * 2
        assert 2 <= trained.count(node) <= 6


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_a_repeated_signal_ends_the_run_with_its_model(number, is_ignored, runs, monkeypatch):
    def on_train(node, round):
        if round == 2:
            signal.raise_signal(number)

    monkeypatch.setattr(os, "isatty", lambda _: False)  # pytest's terminal stays
    handler = signal.SIG_IGN if is_ignored else signal.SIG_DFL
    previous = signal.signal(number, handler)
    try:
        play(Gossip(**OPTIONS), app_of(on_train), 2, 8, ARRAYS)
        assert signal.getsignal(number) is handler
    finally:
        signal.signal(number, previous)
    run = read_run(next(runs.iterdir()))
    assert run.model and (run.last_round == 8) == is_ignored
    assert load_file(run.folder / "private/node-1.safetensors")["head"][0] == run.last_round


CLOSING = """
import os, signal, sys
from flwr_gossip.server_free.support.termination import on_termination

signal.signal(signal.SIGHUP, signal.SIG_DFL)
terminal, own_end = os.openpty()
os.dup2(own_end, 1)
with on_termination(lambda: print("stopping", flush=True)):
    os.close(terminal)
    signal.raise_signal(signal.SIGHUP)
    print("the app prints", flush=True)
"""


def test_printing_goes_on_without_the_terminal():
    assert subprocess.run([sys.executable, "-c", CLOSING], check=False).returncode == 0
