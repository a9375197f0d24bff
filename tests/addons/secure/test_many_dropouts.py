"""A masked sum goes on with the sites that are left, however many drop out."""

from dataclasses import replace
from math import inf

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Network, gossip_mod, serverless
from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.masks import Vector
from flwr_gossip.addons.secure.messages import PASS
from flwr_gossip.addons.secure.protocol import (
    ATTEMPTS,
    Member,
    Opened,
    Skipped,
    Step,
    StepMessages,
    SumParams,
)
from flwr_gossip.server_free.simulation import LogNormal, OnlineTrace
from support.apps import deployed, play, to_vector
from support.secure_sites import fedavg
from support.secure_stage import Death, dying, own_peers

BYTES = 200_000


def ends_of(params, arrives):
    """Add up ``1 << node``; ``arrives(sender, reader, position)`` decides on each message."""
    params, nodes = replace(params, label=bytes(32)), sorted(params.planned)
    inputs = [Vector((1 << node,), (np.ones(8, np.uint8),)) for node in nodes]
    members = [Member(n, params, True, b"", lambda _, n=n: inputs[n]) for n in nodes]
    turns = [member.begin() for member in members]
    for position in range(ATTEMPTS * len(Step)):
        if not any(isinstance(turn, StepMessages) for turn in turns):
            break
        now = {
            node: turn
            for node, turn in enumerate(turns)
            if isinstance(turn, StepMessages) and turn[:2] == divmod(position, len(Step))
        }
        for reader, turn in now.items():
            heard = {node: PASS for node in turn.senders if arrives(node, reader, position)}
            for node in heard.keys() & now.keys():
                heard[node] = now[node].to_all or (now[node].to_each or {}).get(reader, PASS)
            turns[reader] = members[reader].receive(heard)
    return turns


EIGHT = frozenset(range(8))


@pytest.mark.parametrize("step", [Step.PARTS, Step.SUMS, Step.ACK])
@pytest.mark.parametrize(
    ("params", "left"),
    [
        (SumParams.of_mean(EIGHT), 3),
        (SumParams.of_training(EIGHT), 5),
    ],
)
def test_a_member_drops_out_of_each_attempt(params, left, step):
    def end_with(left):
        def arrives(sender, reader, position):
            return sender < left or position < (7 - sender) * len(Step) + step

        return ends_of(params, arrives)[0]

    assert end_with(left).total.head == (2**left - 1,)
    assert isinstance(end_with(left - 1), Skipped)


@pytest.mark.slow
def test_a_large_sum_outlasts_more_than_32_attempts():
    def arrives(sender, reader, position):
        return sender < 3 or position < (35 - sender) * len(Step) + Step.PARTS

    assert ends_of(SumParams.of_mean(frozenset(range(36))), arrives)[0].total.head == (7,)


def test_a_sum_that_loses_no_member_ends_after_three_attempts(monkeypatch):
    monkeypatch.setattr(Member, "_notes", lambda *_: {})  # all answer, but with no valid part
    ends = ends_of(SumParams.of_mean(EIGHT), lambda *_: True)
    assert set(ends) == {Skipped("messages were missing in all 3 attempts")}


@pytest.mark.parametrize("since", range(len(Step)))
def test_no_input_is_in_two_results_of_a_split_network(since):
    def arrives(sender, reader, position):
        return position < since or (sender < 3) == (reader < 3)

    ends = ends_of(SumParams.of_mean(EIGHT), arrives)
    totals = {end.total.head[0] for end in ends if isinstance(end, Opened)}
    assert totals in ({0b11111000}, {0b11111000, 0b111}, {0b11111111}, set())
    assert since or totals == {0b11111000}


def counted(nodes, network, secure=None, **options):
    """Return the nodes whose updates are in the model after one round."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        weights = weights + (np.arange(weights.size) == context.node_config["partition-id"])
        content = {"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    strategy = serverless(FedAvg(fraction_evaluate=0, **options), secure=secure)
    start = ArrayRecord([np.ones(BYTES // 4, np.float32)])
    result = play(strategy, app, nodes, 1, start, grid={"network": network}, timeout=3600)
    changes = result.arrays["0"].numpy()[:nodes] - 1
    assert changes.sum() == pytest.approx(1, abs=1e-4)
    return set(np.flatnonzero(changes > 1e-4).tolist())


kinds = pytest.mark.parametrize(
    "kind", [{}, {"train_metrics_aggr_fn": lambda *_: MetricRecord()}], ids=["planned", "ordered"]
)


@pytest.mark.slow
@kinds
def test_a_simulated_sum_goes_on_with_a_minority(kind):
    # An attempt takes over 130 s, so each of these five nodes ends one.
    ends = [inf] * 3 + [40 + 110 * index for index in range(5)]
    trace = OnlineTrace({node: [(0, end)] for node, end in enumerate(ends)})
    network = Network(server_bytes_per_s=inf, upload_bytes_per_s=BYTES / 100, availability=trace)
    assert counted(8, network, **kind) == {0, 1, 2}


@pytest.mark.slow
@kinds
def test_a_round_counts_although_phones_drop_out_all_the_time(kind):
    slower = 20e6 / BYTES  # as if the model had 20 MB
    network = Network.mobile(
        upload_bytes_per_s=LogNormal(1.25e6 / slower, 0.7),
        download_bytes_per_s=LogNormal(5e6 / slower, 0.7),
        server_bytes_per_s=inf,
    )
    assert len(counted(100, network, **kind)) > 10  # each dropout repeats the masked sum
    assert len(counted(100, network, secure=False, **kind)) > 40


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@kinds
def test_half_of_the_real_sites_finish_a_sum_in_its_fourth_attempt(kind):
    steps = {3: Step.PARTS, 4: Step.SUMS, 5: Step.ACK}
    deaths = [Death(node, 1, Purpose.UPDATE, step, has_sent=False) for node, step in steps.items()]
    with own_peers(6) as hosts, dying(deaths, hosts) as pending:
        result = deployed(serverless(FedAvg(**kind), folder=""), hosts, None, 1)
    assert not pending
    np.testing.assert_allclose(to_vector(result.arrays), fedavg([(0, 1, 2)]), atol=1e-9)
