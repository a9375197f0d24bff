"""The log says once if a choice of the user lets the sites see each other's models."""

import logging

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_gossip import Gossip, Mixer, serverless
from flwr_gossip.server_free.simulation import Network
from support.apps import deployed, initial, peers, play, quadratic_app

NODES, ROUNDS = 4, 2


class Median(Mixer):
    def mix(self, own, others, context):
        models = [model.arrays for model in (own, *others)]
        return {name: np.median([m[name] for m in models], axis=0) for name in own.arrays}, {}


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


CHOICES = {
    "secure=False": {"secure": False},
    "the topology 'ring'": {"topology": "ring"},
    "the option robust": {"robust": 1},
    "the option mixer": {"mixer": Median()},
    "the option max_staleness": {"max_staleness": 1},
    "the option wait_for": {"wait_for": 0.75},
    "the option overlap": {"overlap": True},
    "the option momentum": {"momentum": 0.5},
    "the option algorithm": {"algorithm": "exact-diffusion", "weighting": "equal"},
    "the codec 'bf16'": {"codec": "bf16"},
    "the codec 'auto'": {"codec": "auto"},
    "the option travelling": {"travelling": ["extra"]},
    "the option compare": {"compare": "alone"},
    "unreachable='report'": {"unreachable": "report"},
}


@pytest.fixture
def notices(caplog):
    caplog.set_level(logging.INFO, "flwr")
    return lambda: [line for line in caplog.messages if "see each other's models" in line]


def notice(cause):
    return f"With {cause}, the updates are not masked, so sites see each other's models."


def with_extra_record(message, context, call_next):
    reply = call_next(message, context)
    reply.content["extra"] = initial()
    return reply


def simulate(strategy, mods=()):
    app = quadratic_app(train_mods=list(mods))
    play(strategy, app, NODES, ROUNDS, grid={"network": Network(compute_s=1.0)})


@pytest.mark.parametrize("cause", CHOICES)
def test_the_log_names_the_choice_once(cause, notices):
    mods = [with_extra_record] if "travelling" in cause else []
    simulate(serverless(FedAvg(), folder="", **CHOICES[cause]), mods)
    assert notices() == [notice(cause)]


def test_several_choices_in_a_directed_run_give_one_line(notices):
    simulate(serverless(Directed(), folder="", codec="bf16", secure=False))
    assert len(notices()) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
def test_peers_without_tls_are_such_a_choice(notices):
    with peers(3) as hosts:
        deployed(serverless(FedAvg(), folder=""), hosts, None, ROUNDS)
    assert notices() == [notice("--insecure")]


@pytest.mark.parametrize(
    "strategy",
    [
        lambda: serverless(FedAvg()),
        lambda: serverless(FedAvgM(server_momentum=0.5), codec="update:int8"),
        lambda: serverless(Directed(fraction_train=0.75)),
        lambda: serverless(FedAvg(), secure=True),
        lambda: Gossip("ring"),
    ],
    ids=["default", "optimizer and codec", "directed", "secure", "Gossip"],
)
def test_other_runs_have_no_such_line(strategy, notices):
    simulate(strategy())
    assert notices() == []
