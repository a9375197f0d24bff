"""Flower's central DP strategies without a server: the sites clip, share the noise, and count."""

import logging
import math
from math import inf
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client.mod import fixedclipping_mod as old_clipping_mod
from flwr.clientapp.mod import fixedclipping_mod
from flwr.server import strategy as old
from flwr.serverapp import strategy as new
from flwr.serverapp.strategy import FedAdam, FedAvg, FedProx

from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.masks import Vector, added_up, stream_of
from flwr_gossip.addons.secure.noise import (
    TAIL,
    NoisyBodies,
    gaussian_epsilon,
    gaussians,
    noise_key,
)
from flwr_gossip.addons.secure.protocol import Step
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import CheckpointError, ModError, PlanError, RosterError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.sections.secure_sums import SharedNoise
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.report import page, read_all
from support import flower_projects
from support.apps import CrashingApp, over_grpc, play
from support.flower_projects import Project, with_initial
from support.secure_sites import tls_peers
from support.secure_stage import Death, dying

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES = 4
SIZE = 40_000  # a deviation is then estimated within 0.35 %, and 3 % are over eight such errors
ADD_OR_REMOVE, REPLACE = "adding or removing a site", "replacing a site's data"
BOTH_INFINITE = {ADD_OR_REMOVE: inf, REPLACE: inf}

AT_SERVER = new.DifferentialPrivacyServerSideFixedClipping
AT_CLIENTS = new.DifferentialPrivacyClientSideFixedClipping

MASKED = {"max_workers": NODES}  # simulated clients that run at the same time use masks
EVERYWHERE = pytest.mark.parametrize("grid", [None, MASKED], ids=["in turn", "masked"])


class Sites:
    """An app that trains with ``train(model, node, round)``, and keeps the models that it got."""

    def __init__(self, train=lambda model, node, round: model, mods=(), examples=lambda node: 7):
        self.given = {}
        self.app = CrashingApp(mods=[gossip_mod])

        @self.app.train(mods=list(mods))
        def _train(msg, ctxt):
            node, round = ctxt.node_config["partition-id"], msg.content["config"]["server-round"]
            model = from_record(msg.content["arrays"])
            self.given[round, node] = {name: array.copy() for name, array in model.items()}
            records = {
                "arrays": to_record(train(model, node, round)),
                "metrics": MetricRecord({"num-examples": examples(node), "loss": float(node)}),
                "about": ConfigRecord({"site": node}),
            }
            return Message(RecordDict(records), reply_to=msg)

    def run(self, strategy, rounds, grid=None, model=None, **start):
        first = to_record({"w": np.zeros(SIZE)} if model is None else model)
        return play(strategy, self.app, NODES, rounds, first, grid=grid, **start)

    def changes(self, result):
        """Return the change of "w" in each round, after a check that all nodes had the same."""
        models = {}
        for (round, _), model in sorted(self.given.items()):
            np.testing.assert_array_equal(models.setdefault(round, model["w"]), model["w"])
        return np.diff([*models.values(), result.arrays["w"].numpy()], axis=0)


def private(multiplier=2.0, norm=0.5, inner=None, kind=AT_SERVER, **options):
    inner = inner or FedAvg(fraction_evaluate=0.0)
    return serverless(kind(inner, multiplier, norm, NODES), **{"folder": "", **options})


def deviation(sites):
    """That of the noise in the mean of ``private()``."""
    return 2.0 * 0.5 / math.sqrt(sites * (sites - 1))


def epsilons(rounds):
    """Those of ``private()``."""
    mu = math.sqrt(rounds) / 2.0
    both = {ADD_OR_REMOVE: gaussian_epsilon(mu, 1e-5), REPLACE: gaussian_epsilon(2 * mu, 1e-5)}
    return pytest.approx(both)


def moving(model, node, round):
    """Node 0 stays within the clipping norm, and the others do not."""
    return {"w": model["w"] + 0.1 * (1 + 3 * node) * np.cos(np.arange(5) + node + round) + 0.01}


# ----- the numbers


@pytest.mark.slow
def test_the_draws_are_independent_gaussians():
    from scipy import stats

    draws = gaussians(stream_of(bytes(32)), 200_001)
    assert draws.size == 200_001
    assert stats.kstest(draws, "norm").pvalue > 0.01
    cosines, sines = draws[:100_000], draws[100_001:]
    assert abs(np.corrcoef(cosines, sines)[0, 1]) < 0.01
    assert abs(np.corrcoef(cosines**2, sines**2)[0, 1]) < 0.01


@pytest.mark.parametrize("size", [3, 64])
@pytest.mark.parametrize("multiplier", [0.0, 1.0, 1e6])
def test_the_largest_draws_and_updates_do_not_overflow(monkeypatch, size, multiplier):
    zeros = SimpleNamespace(update=lambda text: text)
    monkeypatch.setattr("flwr_gossip.addons.secure.noise.stream_of", lambda key: zeros)
    largest = gaussians(zeros, 1)[0]
    assert TAIL - 0.01 < largest < TAIL
    noise = SharedNoise(multiplier=multiplier, clipping_norm=2.0)
    bodies = NoisyBodies(StartModel({"w": np.zeros(1)}), noise, size)
    own = Vector((), bodies.body({"w": np.full(1, 1e30)}, noise_key()))
    mean = bodies.mean(added_up([own] * size).body)
    assert mean["w"][0] == pytest.approx(2.0 + largest * bodies.share, rel=1e-6)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e150, 1e308])
def test_no_rounded_update_is_longer_than_the_clipping_norm(scale):
    rng = np.random.default_rng(0)
    base = {"w": np.zeros(70_000), "z": np.zeros(3, complex), "b": np.zeros((), np.float32)}
    trained = {"w": scale * rng.uniform(-1, 1, 70_000), "z": np.full(3, 1j), "b": base["b"] + 1}
    bodies = NoisyBodies(StartModel(base), SharedNoise(multiplier=0.0, clipping_norm=0.3), 4000)
    (integers,) = bodies.body(trained, noise_key())
    norm = np.linalg.norm(integers.view(np.int32) * bodies.step)
    assert norm == 0 if scale == 1e308 else 0.299 < norm <= 0.3


@pytest.mark.parametrize("mu", [0.01, 0.3, 2.0, 15.0, 60.0])
def test_epsilon_is_that_of_googles_accountant(mu):
    exact = pytest.importorskip("dp_accounting").get_epsilon_gaussian(1 / mu, 1e-5)
    assert exact - 1e-9 <= gaussian_epsilon(mu, 1e-5) <= exact * 1.001


# ----- Flower's result


INNER = {
    "FedAvg": lambda: FedAvg(fraction_evaluate=0.0),
    "FedProx": lambda: FedProx(fraction_evaluate=0.0, proximal_mu=0.1),
    "FedAdam": lambda: FedAdam(fraction_evaluate=0.0),
    "subclass": lambda: Halving(fraction_evaluate=0.0),
}


class Halving(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return to_record({"w": arrays["w"].numpy() / 2}), metrics


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "inner", "grid"),
    [
        *((AT_SERVER, name, None) for name in INNER),
        (AT_CLIENTS, "FedAvg", None),
        (AT_CLIENTS, "FedAdam", MASKED),
    ],
)
def test_without_noise_it_is_flowers_result_for_equal_weights(grid, kind, inner):
    mods, model = [fixedclipping_mod] * (kind is AT_CLIENTS), {"w": np.ones(5)}
    expected = Sites(moving, mods).run(kind(INNER[inner](), 0.0, 0.5, NODES), 3, model=model)
    sites = Sites(moving, mods, examples=lambda node: 10 * node)  # node 0 has none
    found = sites.run(private(0.0, inner=INNER[inner](), kind=kind), 3, grid, model)
    np.testing.assert_allclose(found.arrays["w"].numpy(), expected.arrays["w"].numpy(), atol=1e-6)
    assert found.privacy[0].epsilon == BOTH_INFINITE


@pytest.mark.parametrize("side", ["Client", "Server"])
@pytest.mark.slow
def test_the_old_api_gets_flowers_result(monkeypatch, side):
    kind = getattr(old, f"DifferentialPrivacy{side}SideFixedClipping")
    mods = [old_clipping_mod] * (side == "Client")
    app = flower_projects.ClientApp
    monkeypatch.setattr(flower_projects, "SIZES", [10] * 6)
    monkeypatch.setattr(
        flower_projects, "ClientApp", lambda client, **_: app(client, mods=[gossip_mod, *mods])
    )

    def strategy(multiplier):
        return kind(with_initial(old.FedAvg(min_available_clients=NODES)), multiplier, 0.5, NODES)

    expected, _ = Project(rounds=2).serve(strategy(0.0))
    found, _ = Project(rounds=2).serve(serverless(strategy(0.0)))
    for ours, theirs in zip(found, expected, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-7)
    noisy = serverless(strategy(2.0))
    found, _ = Project(rounds=2).serve(noisy)
    assert np.abs(found[0] - expected[0]).max() > 1e-3
    assert noisy.gossip_result.privacy[1].epsilon == epsilons(2)


# ----- the noise and its count


@pytest.mark.slow
@pytest.mark.parametrize(("grid", "ordered"), [(MASKED, False), (None, True)])
def test_the_noise_has_its_variance_also_if_a_training_fails(grid, ordered):
    def train(model, node, round):
        np.random.seed(0)  # noqa: NPY002
        if (node, round) == (1, 2):
            raise RuntimeError("no data")
        return model

    sites, start = Sites(train), {"evaluate_fn": lambda round, arrays: None} if ordered else {}
    result = sites.run(private(), 3, grid, **start)
    changes = sites.changes(result)
    assert changes.std(axis=1) == pytest.approx([deviation(n) for n in (4, 3, 4)], rel=0.03)
    assert abs(np.corrcoef(changes[0], changes[2])[0, 1]) < 0.04
    assert result.privacy[0].epsilon == epsilons(3)
    assert result.privacy[1].epsilon == epsilons(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "has_sent", "members", "counted"),
    [(Step.PARTS, True, 3, 1), (Step.ACK, False, 3, 2), (Step.RELEASE, False, 4, 2)],
)
def test_a_dropout_does_not_thin_the_noise(hosts, step, has_sent, members, counted):
    sites = Sites()
    with dying([Death(3, 2, Purpose.UPDATE, step, has_sent)], hosts) as pending:
        result = sites.run(private(rounds_per_message=1), 3, over_grpc(hosts))
    assert not pending
    assert sites.changes(result)[1].std() == pytest.approx(deviation(members), rel=0.03)
    assert result.privacy[0].epsilon == epsilons(3)  # a second attempt costs nothing
    later = sum(node == 3 and round > 2 for round, node in sites.given)
    assert result.privacy[3].epsilon == epsilons(counted + later if later else 2)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_site_that_is_gone_for_good_is_charged_for_all_that_it_was_asked(tmp_path):
    sites, death = Sites(), Death(3, 2, Purpose.UPDATE, Step.PARTS, False, with_peer=True)
    with tls_peers(NODES, tmp_path) as own, dying([death], own):
        result = sites.run(private(rounds_per_message=1, peer_timeout=5), 3, over_grpc(own))
    expected = [deviation(n) for n in (4, 3, 3)]
    assert sites.changes(result).std(axis=1) == pytest.approx(expected, rel=0.03)
    assert result.privacy[3].epsilon == epsilons(2)


def test_a_sum_that_nobody_could_read_costs_nothing():
    def train(model, node, round):
        if node < 2 and round == 2:
            raise RuntimeError("no data")
        return model

    sites = Sites(train)
    result = sites.run(private(), 3, MASKED)
    assert not sites.changes(result)[1].any()
    assert result.privacy[3].epsilon == epsilons(2)


@pytest.mark.slow
@EVERYWHERE
def test_max_epsilon_ends_the_run_also_after_a_resume(grid, tmp_path):
    limit = gaussian_epsilon(math.sqrt(3.5), 1e-5)
    sites = Sites()
    first = sites.run(private(max_epsilon=limit, checkpoint=tmp_path), 2, grid)
    assert first.privacy[0].epsilon == epsilons(2)
    result = sites.run(private(max_epsilon=limit, resume=tmp_path), 9, grid)
    assert result.without_budget == set(range(NODES))
    assert all(one.epsilon == epsilons(3) for one in result.privacy.values())
    assert sites.changes(result).std(axis=1) == pytest.approx([deviation(4)] * 3, rel=0.03)
    # A second draw for the same sum would cost privacy.
    np.testing.assert_array_equal(sites.given[3, 0]["w"], first.arrays["w"].numpy())


@pytest.mark.slow
def test_a_run_is_resumed_only_with_the_same_noise(tmp_path):
    sites, model = Sites(moving), {"w": np.zeros(5)}
    sites.run(private(checkpoint=tmp_path), 1, model=model)
    inner = FedAvg(fraction_evaluate=0.0)
    plain = serverless(inner, secure=True, site_metrics=True, resume=tmp_path)
    for strategy in (plain, private(1.0, resume=tmp_path)):
        with pytest.raises(CheckpointError, match=r"noise_multiplier.*run with \[2.0, 0.5\]"):
            sites.run(strategy, 2, model=model)


@pytest.mark.slow
def test_sampling_gains_nothing_but_the_rounds_without_a_turn():
    sites = Sites()
    strategy = private(inner=FedAvg(fraction_train=0.5, fraction_evaluate=0.0))
    result = play(strategy, sites.app, 6, 4, to_record({"w": np.zeros(SIZE)}))
    assert sites.changes(result).std(axis=1) == pytest.approx([deviation(3)] * 4, rel=0.03)
    for node, spent in result.privacy.items():
        assert spent.epsilon == epsilons(sum(one == node for _, one in sites.given))


@pytest.mark.slow
@EVERYWHERE
def test_arrays_that_cannot_take_noise_stay_and_variances_stay_positive(grid):
    model = {
        "w": np.zeros(50, np.float32),
        "frozen": np.ones(50),
        "bn.running_mean": np.zeros(50),
        "bn.running_var": np.full(50, 0.01),
        "bn.num_batches_tracked": np.array(3),
        "mask": np.array([0.0, -inf]),
        "backbone": np.ones(50),
    }

    def train(given, node, round):
        return {name: one + (name != "frozen") for name, one in given.items()}

    result = Sites(train).run(private(roles={"backbone": "constants"}), 2, grid, model)
    found = from_record(result.arrays)
    same = {name for name in model if np.array_equal(found[name], model[name])}
    assert same == {"bn.num_batches_tracked", "mask", "backbone"}
    assert found["bn.running_mean"].min() < 0 < found["bn.running_var"].min()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "array", "roles", "warns"),
    [
        ("bias", np.array([0.0, -1e9]), {}, True),
        ("table", np.arange(5), {}, True),
        ("bias", np.array([0.0, -1e9]), {"bias": "constants"}, False),
        ("bn.num_batches_tracked", np.array(3), {}, False),
    ],
)
def test_an_array_that_a_guess_freezes_gets_a_warning(name, array, roles, warns, caplog):
    model = {"w": np.zeros(5), name: array}
    Sites(lambda given, *_: given).run(private(roles=roles), 1, model=model)
    assert (f"{name} will never change" in caplog.text) == warns


class Reading(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.read = [{k: dict(v) for k, v in r.content.items() if k != "arrays"} for r in replies]
        return super().aggregate_train(server_round, replies)


@pytest.mark.slow
@EVERYWHERE
def test_with_secure_train_metrics_leave_the_sites_only_on_request(grid, caplog):
    def read(site_metrics=False, **arguments):
        inner = Reading(fraction_evaluate=0.0, **arguments)
        sites = Sites(moving, examples=lambda node: 2 + 2 * node)
        caplog.clear()
        strategy = private(inner=inner, secure=True, site_metrics=site_metrics)
        sites.run(strategy, 1, grid, {"w": np.zeros(5)})
        return inner.read, "training get no noise" in caplog.text

    assert read() == ([{"metrics": {"num-examples": 1}, "about": {}}] * NODES, False)
    means, warns = read(train_metrics_aggr_fn=lambda records, key: MetricRecord())
    assert warns
    assert sum(one["metrics"]["num-examples"] for one in means) == 20
    # The replies differ by a ten-thousandth on purpose; see pooled_metrics.py.
    assert [one["metrics"]["loss"] for one in means] == pytest.approx([2.0] * NODES, rel=1e-4)
    own, warns = read(site_metrics=True)
    assert warns
    assert sorted(one["metrics"]["loss"] for one in own) == [0, 1, 2, 3]


def by_loss(replies):
    return sorted(replies, key=lambda records: records["metrics"]["loss"])


@pytest.mark.slow
@EVERYWHERE
@pytest.mark.parametrize("kind", [FedAvg, Reading])
def test_by_default_the_metrics_are_those_of_flower(grid, kind):
    def run(wrap, grid):
        inner, sites = kind(), Sites(moving, examples=lambda node: 2 + 2 * node)
        inner.evaluate_metrics_aggr_fn = lambda records, key: MetricRecord(
            {"worst": max(record["metrics"]["errors"] for record in records)}
        )

        @sites.app.evaluate()
        def _evaluate(msg, ctxt):
            metrics = {"num-examples": 5, "errors": 3 * ctxt.node_config["partition-id"]}
            return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=msg)

        result = sites.run(wrap(AT_SERVER(inner, 2.0, 0.5, NODES)), 2, grid, {"w": np.zeros(5)})
        return result, by_loss(getattr(inner, "read", ()))

    expected, expected_replies = run(lambda strategy: strategy, None)
    found, replies = run(serverless, grid)
    assert replies == expected_replies
    assert found.evaluate_metrics_clientapp == expected.evaluate_metrics_clientapp
    loss = expected.train_metrics_clientapp[2]["loss"]
    assert found.train_metrics_clientapp[2]["loss"] == pytest.approx(loss)


@pytest.mark.slow
@pytest.mark.parametrize("first", [{}, {"secure": True}])
def test_a_resumed_run_shows_the_metrics_that_it_began_with(first, tmp_path):
    sites, model = Sites(moving), {"w": np.zeros(5)}
    before, after = Reading(fraction_evaluate=0.0), Reading(fraction_evaluate=0.0)
    sites.run(private(inner=before, checkpoint=tmp_path, **first), 1, model=model)
    sites.run(private(inner=after, resume=tmp_path), 2, model=model)
    assert ["loss" in records["metrics"] for records in after.read] == [not first] * NODES


@pytest.mark.slow
def test_sites_that_insist_need_secure_to_be_written():
    sites, model = Sites(moving), {"w": np.zeros(5)}
    grid = {"node_config": lambda node: {"gossip-min-group": 3}}
    with pytest.raises(RosterError, match="write secure=True in the strategy, also with central"):
        sites.run(private(), 1, grid, model)
    assert not sites.given
    assert sites.run(private(secure=True), 1, grid, model).privacy[0].epsilon == epsilons(1)


@pytest.mark.usefixtures("no_charts")
def test_the_log_and_the_report_name_the_relations_and_the_differences(caplog, tmp_path):
    caplog.set_level(logging.INFO)
    strategy = AT_SERVER(FedAdam(fraction_evaluate=0.0), 2.0, 0.5, 10)
    result = Sites().run(serverless(strategy, folder=tmp_path), 2, model={"w": np.zeros(5)})
    both = f"2.94 ({ADD_OR_REMOVE}), 6.57 ({REPLACE})"
    for text in (both, "same weight", "0.289", "0.1 for num_sampled_clients=10", "FedAdam gets"):
        assert text in caplog.text
    assert "weighting='examples'" not in caplog.text
    assert both in str(result)
    assert f"2.94 ({ADD_OR_REMOVE})" in page(read_all([tmp_path]))


# ----- refusals


class Extended(AT_SERVER):
    pass


def patched():
    strategy = AT_SERVER(FedAvg(), 1.0, 1.0, NODES)
    strategy.aggregate_train = lambda *arguments: None
    return serverless(strategy)


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: private(secure=False), "secure is False.*leave secure out"),
        (lambda: private(codec="update:int8"), "leave codec out"),
        (lambda: private(robust=1), "implies secure=True.*robust"),
        (lambda: private(multiplier=math.nan), "noise_multiplier must be .*, got nan"),
        (lambda: private(kind=Extended), "Extended extends.*Use Flower's class itself"),
        (patched, "has its own aggregate_train"),
        (lambda: private(inner=new.Krum()), "Krum compares"),
        (lambda: private(inner=AT_CLIENTS(FedAvg(), 1.0, 1.0, NODES)), "use one of them"),
        (
            lambda: serverless(new.DifferentialPrivacyClientSideAdaptiveClipping(FedAvg(), 0.1, 9)),
            "adapts its clipping norm.*FixedClipping",
        ),
        (
            lambda: serverless(
                old.DifferentialPrivacyServerSideAdaptiveClipping(old.FedAvg(), 0, 9)
            ),
            "adapts its clipping norm.*FixedClipping",
        ),
    ],
)
def test_what_the_nodes_cannot_do_is_refused_at_once(make, says):
    with pytest.raises(PlanError, match=says):
        make()


def test_an_accountant_that_would_count_nothing_is_refused():
    strategy = AT_SERVER(FedAvg(), 1.0, 1.0, NODES)
    strategy.accountant = object()
    with pytest.raises(PlanError, match=r"has an accountant.*result\.epsilon"):
        serverless(strategy)


def test_a_change_of_the_noise_during_a_run_stops_it():
    strategy = private()

    def lower(round, arrays):
        strategy.noise_multiplier = 2.0 - round

    with pytest.raises(PlanError, match="differential privacy settings in round 2"):
        Sites().run(strategy, 3, model={"w": np.zeros(5)}, evaluate_fn=lower)


def test_the_clipping_mod_needs_the_strategy_that_gives_it_a_norm():
    app = CrashingApp(mods=[gossip_mod, fixedclipping_mod])
    app.train()(lambda msg, ctxt: msg)
    with pytest.raises(ModError, match="ClientSideFixedClipping"):
        play(private(), app, NODES, 1)
