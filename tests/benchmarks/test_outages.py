"""The oracle and the checks of ``benchmarks/outages.py``. Its events take too long for a test."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, RecordDict
from flwr.serverapp.strategy import FedAvg

import outages
from flwr_gossip.addons.secure.client.transport import Purpose, Transport
from flwr_gossip.addons.secure.protocol import Skipped
from flwr_gossip.server_free.peers.client.grpc_client import GrpcPeerClient
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Kind, Missing
from flwr_gossip.server_free.simulation import InProcessGrid
from outage_lab import usage
from outage_lab.app import stateful_sites as app
from outage_lab.checks import Incident, judge, share_in_training
from outage_lab.ledger import SITES, Ledger, Result, Training, read_result
from outage_lab.oracle import fedavg, recompute
from outage_lab.trials import Report, Trial
from support.apps import over_grpc, peers

ROUNDS = 12
CUT = Incident("cut", 3.7, 6.2, able=6.2, settled=11.7, may_lose=(frozenset({3}),))


def config(folder, strategy="serverless"):
    values = {"strategy": strategy, "relay": "", "num-rounds": 3, "train-seconds": 0.0}
    return values | {"folder": str(folder)}


def made_up(away=(), forgets=False, alone=False, lost=()):
    """Return a run of FedAvg in which round t begins at time t, and site 3 misses some rounds."""
    weights = app.initial()["weights"]
    states = [app.Local.new(app.initial()["norm"])] * len(SITES)
    trainings, counted, evaluated = [], {}, {0: app.digest(weights)}
    for round in range(1, ROUNDS + 1):
        counted[round] = [site for site in SITES if site != 3 or round not in away]
        models = []
        for site in counted[round]:
            entry = (site, round, states[site].round, 1, round, round + 0.5, app.digest(weights))
            trainings.append(Training(*entry))
            model, states[site] = app.step(weights, states[site], site, round)
            models.append(model)
        if round in away and forgets:
            states[3] = app.Local.new(app.initial()["norm"])
        if round in away and alone:
            trainings.append(Training(3, round, states[3].round, 1, round, round + 0.5, [0.0] * 8))
        if round in lost:
            del counted[round]
        else:
            weights = np.average(models, axis=0, weights=[app.EXAMPLES[n] for n in counted[round]])
        evaluated[round] = app.digest(weights)
    return Result("", weights.tolist(), [], [], counted, evaluated, [], list(lost)), trainings


def misses(run, incident=CUT):
    return "; ".join(judge("serverless", ROUNDS, *run, [incident]).misses)


@pytest.mark.slow
def test_the_oracle_is_flowers_fedavg(tmp_path):
    arrays = ArrayRecord({name: Array(array) for name, array in app.initial().items()})
    with InProcessGrid(app.client, len(SITES), run_config=config(tmp_path)) as grid:
        result = FedAvg(fraction_evaluate=0.0).start(grid, arrays, 3)
    expected = recompute(fedavg([SITES] * 3)).weights
    np.testing.assert_allclose(result.arrays["weights"].numpy(), expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["serverless", "gossip"])
def test_a_run_of_the_app_passes_and_another_model_does_not(strategy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    values = config(tmp_path, strategy)
    context = Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=values)
    with InProcessGrid(app.client, len(SITES), run_config=values) as grid:
        app.server(grid, context)
    result, trainings = read_result(tmp_path), Ledger(tmp_path).read()
    judgement = judge(strategy, 3, result, trainings, [])
    assert (judgement.misses, judgement.is_unbroken, len(trainings)) == ([], True, 12)

    wrong = msgspec.structs.replace(result, weights=[result.weights[0] + 1e-6, *result.weights[1:]])
    assert judge(strategy, 3, wrong, trainings, []).misses == [
        "the final model is 1.0e-06 from the reference"
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize(("reader", "holders"), [(0, {3}), (3, {0, 1})])
def test_a_site_that_is_outvoted_leaves_the_run_unbroken(reader, holders, tmp_path, monkeypatch):
    async def fetch_or_lose(client, wanted, timeouts):
        id = wanted.id
        is_trained = id.kind in (Kind.HALF_STEP, Kind.PART)
        if is_trained and (client.context.node, id.round) == (reader, 2) and id.node in holders:
            return Missing(id, "unreachable", "the link is cut")
        return await fetch(client, wanted, timeouts)

    fetch = GrpcPeerClient._fetch
    monkeypatch.setattr(GrpcPeerClient, "_fetch", fetch_or_lose)
    monkeypatch.chdir(tmp_path)
    values = config(tmp_path)
    context = Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=values)
    with (
        peers(len(SITES)) as hosts,
        InProcessGrid(app.client, len(SITES), run_config=values, **over_grpc(hosts)) as grid,
    ):
        app.server(grid, context)
    result = read_result(tmp_path)
    assert f"Models that did not arrive: {len(holders)}" in result.problems
    judgement = judge("serverless", 3, result, Ledger(tmp_path).read(), [])
    assert (judgement.misses, judgement.is_unbroken) == ([], True)


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
def test_the_oracle_follows_a_run_that_loses_a_masked_sum(tmp_path, monkeypatch):
    def run_or_lose(transport, *arguments):
        end = run(transport, *arguments)
        is_lost = (transport.round, transport.purpose) == (2, Purpose.UPDATE)
        return Skipped("the releases were lost") if is_lost else end

    run = Transport.run
    monkeypatch.setattr(Transport, "run", run_or_lose)
    monkeypatch.chdir(tmp_path)
    values = config(tmp_path)
    context = Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=values)
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(own_key=True)) for _ in SITES]
        with InProcessGrid(app.client, len(SITES), run_config=values, **over_grpc(hosts)) as grid:
            app.server(grid, context)
    judgement = judge("serverless", 3, read_result(tmp_path), Ledger(tmp_path).read(), [])
    assert judgement.misses == ["without any event, the masked sum is lost in round 2"]


@pytest.mark.slow
def test_a_site_may_miss_the_rounds_of_its_fault():
    result, trainings = made_up(away=range(4, 9))
    judgement = judge("serverless", ROUNDS, result, trainings, [CUT])
    (effect,) = judgement.effects
    assert (judgement.misses, judgement.is_unbroken) == ([], False)
    assert (effect.left_out, effect.meanwhile, effect.back_rounds) == ({3: 5}, 2, 2)
    assert effect.back_s == pytest.approx(9 - 6.2)


@pytest.mark.slow
def test_a_dropout_may_cost_one_masked_sum():
    run = made_up(away=range(5, 9), lost=[4])
    judgement = judge("serverless", ROUNDS, *run, [CUT])
    assert (judgement.misses, judgement.is_unbroken) == ([], False)
    assert judgement.effects[0].left_out == {3: 4}

    assert misses(made_up(lost=[4, 5])) == "cut: the masked sum is lost in 2 rounds from 4 to 5"
    harmless = replace(CUT, may_lose=())
    assert misses(made_up(lost=[4]), harmless) == "cut: the masked sum is lost in round 4"
    silent = msgspec.structs.replace(run[0], lost=[])
    assert "the result has no metrics of round 4" in misses((silent, run[1]))


@pytest.mark.slow
def test_a_late_return_is_shown_but_passes():
    judgement = judge("serverless", ROUNDS, *made_up(away=range(4, 10)), [CUT])
    report = Report(Trial("cut", "serverless", ROUNDS, 1.0), judgement.misses, judgement)
    row = {column.header: next(column.cells) for column in outages.summary([report]).columns}
    assert (row["until back"], row[""]) == ("3", "passed")


@pytest.mark.slow
def test_each_kind_of_wrong_run_is_a_miss():
    away = range(4, 7)
    assert "site 3 is missing in 3 rounds" in misses(made_up(away), replace(CUT, may_lose=()))
    assert "without any event, site 3 is missing in round 1" in misses(
        made_up([1]), replace(CUT, began=6.0)
    )
    assert "site 3 trained apart in 3 rounds" in misses(made_up(away, alone=True))
    assert misses(made_up(range(4, ROUNDS + 1))) == "cut: site 3 never returned"
    forgetful = misses(made_up(away, forgets=True))
    assert "site 3 had the wrong state in round 7" in forgetful
    assert "from the reference" in forgetful

    result, trainings = made_up(away)
    silent = msgspec.structs.replace(result, counted=made_up()[0].counted)
    assert "from the reference" in misses((silent, trainings))
    assert "evaluate_fn lacks the reference's model in 9 rounds" in misses((silent, trainings))

    result, trainings = made_up()
    again = [msgspec.structs.replace(one, ended=20.0) for one in trainings if one.site == 0]
    assert misses((result, trainings + again[4:5])) == ""
    assert misses((result, trainings + again[4:6])) == "cut: a site trained 2 rounds twice"


@pytest.mark.slow
def test_the_share_of_training_leaves_out_the_faults():
    _, trainings = made_up(away=range(4, 7))
    cut = replace(CUT, began=4.0, ended=7.0)
    assert share_in_training(trainings, [cut], until=13.0) == pytest.approx(0.5)


def test_growth_is_found_and_a_restart_is_none():
    samples = [(10.0 * n, [500, 20, 5, 900 + 10 * n, 5, 12]) for n in range(60)]
    samples[30] = (300.0, [0] * 6)
    assert [text.split(" has ")[0] for text in usage.grown(samples)] == ["sites: memory, MB"]
