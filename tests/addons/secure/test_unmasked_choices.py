"""An option that lets the sites see each other's models needs ``secure=False`` on real peers."""

import logging

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_gossip import Gossip, Mixer, serverless
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import Network
from support.apps import Calls, deployed, initial, over_grpc, peers, play, quadratic_app

NODES, ROUNDS = 4, 2
LATER = " A deployment will need secure=False to accept that."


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


def start(strategy, hosts, **arguments):
    return play(strategy, quadratic_app(), NODES, ROUNDS, grid=over_grpc(hosts), **arguments)


@pytest.mark.parametrize("cause", CHOICES)
def test_a_simulation_goes_on_and_names_the_choice_once(cause, notices):
    mods = [with_extra_record] if "travelling" in cause else []
    simulate(serverless(FedAvg(), folder="", **CHOICES[cause]), mods)
    assert notices() == [notice(cause) + ("" if cause == "secure=False" else LATER)]


def test_several_choices_in_a_directed_run_give_one_line(notices):
    simulate(serverless(Directed(), folder="", codec="bf16", secure=False))
    assert len(notices()) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("cause", ["--insecure", "the codec 'bf16'"])
def test_peers_without_tls_need_no_option(cause, notices):
    with peers(3) as hosts:
        deployed(serverless(FedAvg(), folder="", **CHOICES.get(cause, {})), hosts, None, ROUNDS)
    assert notices() == [notice(cause)]


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("cause", list(CHOICES)[1:])
def test_a_deployment_stops_before_any_training(hosts, cause):
    calls = Calls()
    strategy = serverless(FedAvg(), folder="", **CHOICES[cause])
    with pytest.raises(PlanError, match=rf"with {cause}, .*secure=False.*Gossip\(strategy="):
        deployed(strategy, hosts, calls, ROUNDS)
    assert not calls.trained


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("last", [0, 1])
def test_a_run_without_masks_is_resumed_as_it_is(hosts, last, tmp_path, notices):
    def interrupt(round, arrays):
        if round == last + bool(last):
            raise InterruptedError

    strategy = serverless(Directed(), folder="", codec="bf16", secure=False, checkpoint=tmp_path)
    with pytest.raises(InterruptedError):
        start(strategy, hosts, evaluate_fn=interrupt)
    result = start(serverless(Directed(), folder="", codec="bf16", resume=tmp_path), hosts)
    assert ROUNDS in result.train_metrics_clientapp
    assert notices() == [notice("secure=False"), notice("the codec 'bf16'")]


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
def test_a_masked_run_does_not_lose_its_masks_if_it_is_resumed_before_round_1(hosts, tmp_path):
    def interrupt(round, arrays):
        raise InterruptedError

    with pytest.raises(InterruptedError):
        start(serverless(Directed(), folder="", checkpoint=tmp_path), hosts, evaluate_fn=interrupt)
    options = {"folder": "", "unreachable": "report", "resume": tmp_path}
    with pytest.raises(PlanError, match="add secure=False"):
        start(serverless(Directed(), **options), hosts)
    start(serverless(Directed(), secure=False, **options), hosts)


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
