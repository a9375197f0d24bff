"""The log says once that each of a mean's two members can work out the other's update."""

import logging

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import serverless
from support.apps import over_grpc, play, quadratic_app

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, ROUNDS = 3, 3


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


class DropsOne(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, list(replies)[1:])


def failing_later(message, context, call_next):
    if context.node_config["partition-id"] == 1 and message.content["config"]["server-round"] > 1:
        raise ValueError("no data")
    return call_next(message, context)


def without_examples(message, context, call_next):
    reply = call_next(message, context)
    if context.node_config["partition-id"] == 1:
        reply.content["metrics"]["num-examples"] = 0
    return reply


@pytest.fixture(params=["deployed", "simulated"])
def notices(request, hosts, caplog):
    def train(strategy, *mods):
        grid = over_grpc(hosts) if request.param == "deployed" else {}
        with caplog.at_level(logging.INFO, "flwr"):
            play(strategy, quadratic_app(train_mods=list(mods)), NODES, ROUNDS, grid=grid)
        return [line for line in caplog.messages if "only two members" in line]

    return train


@pytest.mark.parametrize("kind", [FedAvg, Directed])
@pytest.mark.parametrize(("mod", "round"), [(failing_later, 2), (without_examples, 1)])
def test_a_site_without_a_model_or_a_weight_is_no_member(notices, kind, mod, round):
    assert notices(serverless(kind(), folder=""), mod) == [
        f"A mean of round {round} has only two members, nodes 0 and 2, so each can work out the "
        "other's update, as with a server."
    ]


@pytest.mark.parametrize("strategy", [DropsOne, lambda: FedAvg(fraction_train=0.7)])
def test_a_strategy_may_choose_two(notices, strategy):
    assert len(notices(serverless(strategy(), folder=""))) == 1


@pytest.mark.parametrize("kind", [FedAvg, Directed])
def test_three_members_need_no_such_line(notices, kind):
    assert notices(serverless(kind(), folder="")) == []
