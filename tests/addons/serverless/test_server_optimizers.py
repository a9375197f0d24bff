"""Without a server, Flower's four server optimizers give the numbers that they give with one."""

import logging
import random
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_gossip import InProcessGrid, gossip_mod
from flwr_gossip.addons.serverless.server.model_store import ModelStore
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.session import Session
from flwr_gossip.server_free.algorithms import server_optimizers
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support import flower_projects
from support.apps import Crash, CrashingApp
from support.flower_projects import INITIAL, Project, assert_close
from support.secure_sites import tls_peers

SETTINGS = {
    "FedAvgM": {"server_learning_rate": 0.7, "server_momentum": 0.6},
    "FedAdam": {"eta": 0.2, "tau": 1e-3},
    "FedYogi": {"eta": 0.2, "tau": 1e-3},
    "FedAdagrad": {"eta": 0.2, "tau": 1e-3},
}
SLOW = pytest.mark.slow
FRACTIONS = pytest.mark.parametrize("fraction", [1.0, 0.6], ids=["all", "sampled"])
STEP = server_optimizers.FedAvgM(0.7, 0.6)


def make(name="FedAdam", **options):
    return getattr(new, name)(**{"fraction_evaluate": 0.0, **SETTINGS[name], **options})


@dataclass
class Faulty(Project):
    """``given`` has the arrays from which each (node, round) has trained to the end."""

    num_nodes: int = 5
    rounds: int = 8
    crashes: frozenset = frozenset()
    given: dict = field(default_factory=dict)

    def train(self, arrays, node, round, config):
        if (node, round) in self.crashes:
            raise Crash("the power is off")
        trained = super().train(arrays, node, round, config)
        self.given[node, round] = arrays
        return trained

    def _grid(self, stack, app):
        app.__class__ = CrashingApp
        return super()._grid(stack, app)

    def with_server(self, strategy):
        """Return Flower's result if the same nodes deliver models, after comparing each round."""
        every = {(node, t) for node in range(self.num_nodes) for t in range(1, self.rounds + 1)}
        failures = frozenset(every - self.given.keys())
        other = Faulty(self.num_nodes, self.rounds, failures)
        means = {0: ArrayRecord(flower_projects.INITIAL)}
        other.start(strategy, evaluate_fn=lambda round, arrays: means.update({round: arrays}))
        return means


def assert_like_flower(project, result, name="FedAdam"):
    means = project.with_server(make(name))
    for (_, round), arrays in project.given.items():
        assert_close(arrays, means[round - 1])
    assert_close(result.arrays, means[project.rounds])


@pytest.fixture
def place():
    return "simulated"


@pytest.fixture
def project(place, monkeypatch, early_parts):
    if place == "parts":
        monkeypatch.setattr(flower_projects, "INITIAL", [np.linspace(-1, 1, 12_000), np.zeros(2)])
    return Faulty(over_peers=place != "simulated")


@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.slow
def test_the_message_api_trains_evaluates_and_ends_as_with_a_server(name):
    def run(wrap):
        return Project(2).start(
            wrap(make(name, fraction_evaluate=1.0)),
            evaluate_fn=lambda _, arrays: MetricRecord({"sum": float(arrays["0"].numpy().sum())}),
        )

    ours, theirs = run(serverless), run(lambda one: one)
    assert_close(ours.arrays, theirs.arrays)
    for kind in ("evaluate_metrics_clientapp", "evaluate_metrics_serverapp"):
        wanted = {t: pytest.approx(dict(one)) for t, one in getattr(theirs, kind).items()}
        assert {t: dict(one) for t, one in getattr(ours, kind).items()} == wanted


@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.slow
def test_the_old_api_ends_as_with_a_server(name):
    def run(wrap):
        initial = ndarrays_to_parameters(INITIAL)
        strategy = getattr(old, name)(initial_parameters=initial, **SETTINGS[name])
        return Project(2, rounds=3).serve(wrap(strategy))[0]

    assert_close(run(serverless), run(lambda one: one))


def schedule(strategy, round):
    """Change each setting of an optimizer. The momentum of FedAvgM pauses for round 3."""
    if hasattr(strategy, "eta"):
        strategy.eta *= 0.7
        strategy.tau *= 2
        strategy.beta_1 *= 0.9
    else:
        strategy.server_learning_rate *= 0.7
        strategy.server_momentum = 0.0 if round == 2 else 0.5


def model_in(strategy):
    """Return the arrays of the model that an optimizer of either API keeps."""
    if hasattr(strategy, "current_weights"):
        return strategy.current_weights
    if hasattr(strategy, "initial_parameters"):
        return parameters_to_ndarrays(strategy.initial_parameters)
    arrays = strategy.current_arrays
    return arrays.to_numpy_ndarrays() if isinstance(arrays, ArrayRecord) else [*arrays.values()]


@SLOW
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize(
    ("name", "callback", "place", "options"),
    [
        *((name, "evaluate_fn", "simulated", {}) for name in SETTINGS),
        ("FedAdam", "on_round", "simulated", {}),
        ("FedAdam", "metrics", "simulated", {}),
        ("FedAvgM", "evaluate_fn", "simulated", {"secure": True}),
        ("FedAdam", "evaluate_fn", "peers", {}),
        ("FedAdam", "evaluate_fn", "masked", {}),
        ("FedAdam", "metrics", "masked", {}),
    ],
)
def test_a_callback_changes_the_settings(name, callback, place, options, tmp_path):
    def run(wrap, project, callback):
        strategy, rounds = make(name), count(1)
        if callback == "metrics":
            strategy.train_metrics_aggr_fn = lambda *_: schedule(strategy, next(rounds))
            return project.start(wrap(strategy))
        return project.start(
            wrap(strategy), **{callback: lambda t, _: schedule(strategy, t) if t else None}
        )

    expected = run(lambda one: one, Project(3, 4), callback.replace("on_round", "evaluate_fn"))
    with tls_peers(3, tmp_path) if place == "masked" else nullcontext() as hosts:
        project = Project(3, 4, over_peers=place != "simulated", hosts=hosts)
        with patch.object(ModelStore, "_upload_order", side_effect=AssertionError):
            found = run(partial(serverless, **options), project, callback)
    assert_close(found.arrays, expected.arrays)


@SLOW
@pytest.mark.parametrize("name", ["FedAvgM", "FedAdam"])
@pytest.mark.parametrize("api", [old, new], ids=["old", "new"])
def test_a_callback_reads_the_model_of_the_optimizer(api, name):
    def run(wrap):
        seen = []

        def evaluate(round, *_):
            schedule(strategy, round)
            if round in (1, 3):
                seen.append(model_in(strategy))

        if api is new:
            strategy = make(name)
            return Project(2, 4).start(wrap(strategy), evaluate_fn=evaluate).arrays, *seen
        strategy = getattr(old, name)(
            initial_parameters=ndarrays_to_parameters(INITIAL),
            evaluate_fn=evaluate,
            fit_metrics_aggregation_fn=lambda _: schedule(strategy, 0) or {},
            **SETTINGS[name],
        )
        return Project(2, 4).serve(wrap(strategy))[0], *seen

    for found, expected in zip(run(serverless), run(lambda one: one), strict=True):
        assert_close(found, expected)


@SLOW
@pytest.mark.parametrize("name", ["FedAvgM", "FedAdam"])
def test_a_resumed_run_goes_on_with_the_schedule_and_the_kept_models(name, tmp_path):
    def run(wrap, rounds):
        strategy, kept = make(name), {}

        def evaluate(round, arrays):
            schedule(strategy, round)
            if round == 2:
                kept["model"] = strategy.current_arrays

        result = Project(2, rounds).start(wrap(strategy), evaluate_fn=evaluate)
        return result.arrays, model_in(SimpleNamespace(current_arrays=kept["model"]))

    run(partial(serverless, checkpoint=tmp_path), 2)
    resumed = run(partial(serverless, resume=tmp_path), 4)
    for found, expected in zip(resumed, run(lambda one: one, 4), strict=True):
        assert_close(found, expected)


def test_an_unread_model_of_the_optimizer_stays_at_the_nodes():
    with patch.object(ModelStore, "record", autospec=True, side_effect=ModelStore.record) as record:
        Project(2, 3).start(serverless(make()), evaluate_fn=lambda *_: None)
    assert len({call.args[1] for call in record.call_args_list}) == 1  # the final model


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda strategy: setattr(strategy, "m_t", None), "m_t"),
        (lambda strategy: strategy.current_weights[0].fill(0), "current_weights"),
    ],
)
@SLOW
def test_a_callback_cannot_change_the_state_of_the_optimizer(change, name):
    strategy = old.FedAdam(
        initial_parameters=ndarrays_to_parameters(INITIAL),
        evaluate_fn=lambda round, *_: change(strategy) if round else None,
    )
    with pytest.raises(PlanError, match=f"changes its optimizer's {name} in round 2"):
        Project(2, 3).serve(serverless(strategy))


def test_an_order_with_unknown_settings_is_refused():
    with pytest.raises(PlanError, match=r"settings of FedAvgM must be .*got \['eta'\]"):
        STEP.with_settings({"eta": 1.0})


@pytest.mark.parametrize(
    ("place", "fraction"), [("simulated", 1.0), ("simulated", 0.6), ("parts", 0.6)]
)
@pytest.mark.slow
def test_trainings_that_fail_here_and_there_or_everywhere(project, fraction):
    everywhere = {(node, round) for node in range(5) for round in (2, 5, 8)}
    project.failures = frozenset({(0, 1), (0, 3), (3, 6), *everywhere})
    result = project.start(serverless(make(fraction_train=fraction), rounds_per_message=5))
    assert {round for _, round in project.given} == {1, 3, 4, 6, 7}
    assert_like_flower(project, result)


@SLOW
@FRACTIONS
def test_many_simulated_nodes(fraction):
    everywhere = {(node, 4) for node in range(16)}
    failures = frozenset({(0, 2), (1, 2), (3, 5), *everywhere})
    project = Faulty(16, 7, failures, crashes=frozenset({(0, 3), (5, 2)}))
    assert_like_flower(project, project.start(serverless(make(fraction_train=fraction))))


@pytest.mark.parametrize(("place", "fraction"), [("simulated", 0.6), ("peers", 1.0)])
@pytest.mark.slow
def test_a_node_that_crashes_returns_to_the_current_moments(project, fraction):
    project.rounds = 10
    node = Teleportation(3).plan(5, 10).active(3)[0]
    project.crashes = frozenset({(node, 3)})
    strategy = make("FedYogi", fraction_train=fraction)
    result = project.start(serverless(strategy, rounds_per_message=2))
    assert any(one == node and round > 3 for one, round in project.given)
    assert_like_flower(project, result, "FedYogi")


@pytest.mark.slow
@pytest.mark.parametrize(
    "turns", [[3, 3, 1, 0, 2, 1], [3, 3, 0, 0, 2, 1], [3, 3, 0, 0]], ids=["new", "holder", "last"]
)
def test_the_state_outlives_the_only_node_of_a_round(project, turns):
    drawn = iter(turns)
    project.rounds, project.crashes = len(turns), frozenset({(0, 4)})
    strategy = make(fraction_train=0.2, min_train_nodes=1)
    with patch("random.sample", lambda ids, count: [sorted(ids)[next(drawn)]]):
        result = project.start(serverless(strategy))
    assert sorted(round for _, round in project.given) == [1, 2, 3, 5, 6][: len(turns) - 1]
    assert_like_flower(project, result)


@pytest.mark.slow
def test_nodes_without_examples(project, monkeypatch):
    monkeypatch.setattr(flower_projects, "SIZES", [0, 30, 0, 7, 5, 0])
    project.rounds = 5
    project.failures = frozenset({(1, 3), (3, 3), (4, 3)})
    # Flower's own code would divide by zero in that round.
    result = project.start(Gossip(algorithm=STEP, weighting="examples", fraction_evaluate=0.0))
    project.given = {key: one for key, one in project.given.items() if key[1] != 3}
    assert_like_flower(project, result, "FedAvgM")


class Choosing(new.FedAdam):
    def configure_train(self, server_round, arrays, config, grid):
        messages = super().configure_train(server_round, arrays, config, grid)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return ordered[server_round % 2 :: 2]


@pytest.mark.slow
def test_nodes_that_the_strategy_leaves_out(project):
    result = project.start(serverless(Choosing(fraction_evaluate=0.0, **SETTINGS["FedAdam"])))
    assert len(project.given) == 20
    assert_like_flower(project, result)


@FRACTIONS
@pytest.mark.slow
def test_a_resumed_run_has_the_moments(project, fraction, tmp_path):
    project.rounds = 5
    with ExitStack() as stack:
        grid = project._grid(stack, project._message_app())
        for option, rounds in (("checkpoint", 3), ("resume", 5)):
            strategy = serverless(make(fraction_train=fraction), **{option: tmp_path / "saved"})
            result = strategy.start(grid, ArrayRecord(flower_projects.INITIAL), rounds)
    assert_like_flower(project, result)


@FRACTIONS
@pytest.mark.slow
def test_only_nodes_that_lack_the_state_fetch_it(project, fraction, monkeypatch):
    fetched, kept_by = [], Fetcher.private_arrays_of

    def noting(self, slot, round, mixed):
        if self.plan.active(round)[slot] != self.node:
            fetched.append(self.plan.slot(self.node, round))
        return kept_by(self, slot, round, mixed)

    monkeypatch.setattr(Fetcher, "private_arrays_of", noting)
    project.rounds = 4
    result = project.start(serverless(make("FedAvgM", fraction_train=fraction), seed=0))
    assert set(fetched) == (set() if fraction == 1 else {None})
    assert_like_flower(project, result, "FedAvgM")


@pytest.mark.slow
def test_nodes_agree_again_after_a_model_was_lost_on_one_link(project, monkeypatch):
    accept = Fetcher.accept

    def losing(self, id, answer, oldest=0):
        is_lost = (self.node, id.node, id.round) == (0, 1, 3)
        return accept(self, id, Missing(id, "damaged", "a bad line") if is_lost else answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", losing)
    result = project.start(serverless(make("FedAdagrad"), secure=False))
    assert [(one.reader_slot, one.slot) for one in result.missing_models] == [(0, 1)]
    starts = [{project.given[node, t][0].tobytes() for node in range(5)} for t in range(1, 9)]
    assert [len(one) for one in starts] == [1, 1, 1, 2, 1, 1, 1, 1]


ORDERED = {"evaluate_fn": lambda round, arrays: None}
IN_PARTS = pytest.mark.parametrize("place", ["parts"])


def num_starts(project):
    """Return for each round from how many different models its nodes have trained."""
    starts = [set() for _ in range(project.rounds)]
    for (_, round), arrays in project.given.items():
        starts[round - 1].add(b"".join(one.tobytes() for one in arrays))
    return [len(one) for one in starts]


def assert_near_flower(project, result, name, share):
    """Check that the model is off by less than a share of the way that Flower's has moved."""
    wanted = project.with_server(make(name))[project.rounds]["0"].numpy()
    error = np.linalg.norm(result.arrays["0"].numpy() - wanted)
    assert 1e-9 < error < share * np.linalg.norm(wanted - project.initial[0])


@SLOW
@IN_PARTS
@pytest.mark.parametrize(
    ("name", "codec", "fraction", "arguments", "share"),
    [
        ("FedAvgM", "update:int4", 1.0, {}, 0.1),
        ("FedAdam", "update:int8", 1.0, ORDERED, 0.01),
        ("FedYogi", "update:int8", 0.8, ORDERED, 0.01),
    ],
)
def test_with_updates_all_nodes_begin_each_round_with_the_same_bits(
    project, name, codec, fraction, arguments, share, caplog
):
    random.seed(0)
    project.rounds, project.failures = 4, frozenset({(1, 2)})
    result = project.start(
        serverless(make(name, fraction_train=fraction), codec=codec), **arguments
    )
    assert num_starts(project) == [1] * 4
    assert_near_flower(project, result, name, share)
    assert "rounding errors may add up" not in caplog.text


@SLOW
@IN_PARTS
@pytest.mark.usefixtures("equal_lines")
@pytest.mark.parametrize("arguments", [{}, ORDERED], ids=["planned", "ordered"])
def test_with_updates_a_resumed_run_has_the_same_bits(project, arguments, tmp_path):
    def start(rounds, **options):
        strategy = serverless(make(), codec="update:int4", **options)
        return strategy.start(grid, ArrayRecord(project.initial), rounds, **arguments)

    project.num_nodes, project.rounds = 4, 4
    with ExitStack() as stack:
        grid = project._grid(stack, project._message_app())
        straight = start(4)
        start(2, checkpoint=tmp_path / "saved")
        resumed = start(4, resume=tmp_path / "saved")
    assert num_starts(project) == [1] * 4
    assert resumed.digest == straight.digest


@SLOW
@IN_PARTS
@pytest.mark.parametrize(
    ("arguments", "starts"),
    # Within a planned segment, the node learns of the others' state only from their next models.
    [({}, [1, 1, 2, 1, 1]), (ORDERED, [1, 1, 1, 1, 1])],
    ids=["planned", "ordered"],
)
@pytest.mark.usefixtures("equal_lines")
def test_with_updates_nodes_agree_after_a_lost_link(project, arguments, starts, monkeypatch):
    fetch_parts = Fetcher.fetch_parts

    def losing(self, asked, round):
        for (source, _), answer in zip(asked, fetch_parts(self, asked, round), strict=True):
            is_lost = (self.node, source.node, round) == (0, 1, 2)
            yield Missing(answer.id, "damaged", "a bad line") if is_lost else answer

    monkeypatch.setattr(Fetcher, "fetch_parts", losing)
    project.rounds = 5
    result = project.start(serverless(make(), codec="update:int8"), **arguments)
    assert {(one.round, one.holder) for one in result.missing_models} == {(2, 1)}
    assert num_starts(project) == starts
    assert_near_flower(project, result, "FedAdam", 0.05)


@SLOW
@IN_PARTS
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("name", ["FedAdam", "FedAvgM"])
def test_secure_sums_take_updates(project, name, tmp_path):
    project.num_nodes, project.rounds = 3, 3
    with tls_peers(3, tmp_path) as project.hosts:
        result = project.start(serverless(make(name), secure=True, codec="update:int8"))
    assert num_starts(project) == [1] * 3
    assert_near_flower(project, result, name, 0.01)


@SLOW
def test_with_a_checkpoint_a_subclass_that_only_saves_sends_only_updates(tmp_path, caplog):
    class Saving(new.FedAvgM):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            np.savez(tmp_path / "latest", *arrays.to_numpy_ndarrays())
            return arrays, metrics

    def sent(kind, **options):
        strategy = kind(fraction_evaluate=0.0, **SETTINGS["FedAvgM"])
        project = Project(rounds=3, initial=[np.linspace(-1, 1, 2048)])
        result = project.start(serverless(strategy, codec="update:int8", **options), **ORDERED)
        return result.traffic.bytes_between_clients

    caplog.set_level(logging.INFO, "flwr")
    plain = sent(new.FedAvgM)
    assert sent(Saving, checkpoint=tmp_path / "saved") == plain
    assert "add checkpoint=True" not in caplog.text
    assert sent(Saving) > plain
    assert caplog.text.count("add checkpoint=True") == 1


@pytest.mark.slow
def test_a_state_that_nobody_delivers_is_reported(monkeypatch):
    monkeypatch.setattr(Fetcher, "private_arrays_of", lambda *_: {})
    result = Project(rounds=3).start(serverless(make()))
    assert {one.used for one in result.missing_models} == {"no step, and moments of zero"}


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-5), ("float16", 3e-2)])
def test_arrays_keep_their_dtype(dtype, tolerance, monkeypatch):
    wanted = Project().start(make()).arrays.to_numpy_ndarrays()
    monkeypatch.setattr(flower_projects, "INITIAL", [one.astype(dtype) for one in INITIAL])
    found = Project().start(serverless(make())).arrays.to_numpy_ndarrays()
    for ours, theirs in zip(found, wanted, strict=True):
        assert ours.dtype == dtype
        np.testing.assert_allclose(ours, theirs, atol=tolerance)


@pytest.mark.slow
def test_statistics_are_only_averaged_and_constants_stay(monkeypatch):
    class Partly(Project):
        def train(self, arrays, *others):
            return [*super().train(arrays[:2], *others), arrays[2]]

    constant = np.array([-0.0, 0.1, 1 / 3])
    monkeypatch.setattr(flower_projects, "INITIAL", [*INITIAL, constant])
    found = (
        Partly(3, rounds=3)
        .start(serverless(make(), roles={"1": "statistics"}))
        .arrays.to_numpy_ndarrays()
    )
    assert_close(found[:1], Partly(3, rounds=3).start(make()).arrays.to_numpy_ndarrays()[:1])
    assert_close(
        found[1:2], Partly(3, rounds=3).start(new.FedAvg()).arrays.to_numpy_ndarrays()[1:2]
    )
    assert found[2].tobytes() == constant.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"topology": "ring"},
        {"topology": "ring", "fraction": 0.6},
        {"codec": "bf16"},
        {"codec": "auto"},
        {"robust": 1},
        {"robust": 1, "weighting": "equal"},
        {"max_staleness": 1},
        {"weighting": "equal"},
    ],
    ids=str,
)
def test_inexact_averages_are_refused(options):
    project, options = Project(num_nodes=5), dict(options)
    strategy = make(fraction_train=options.pop("fraction", 1.0))
    with pytest.raises(PlanError, match="|".join(options)):
        project.start(serverless(strategy, **options))
    assert project.calls == []


@pytest.mark.slow
def test_fedavgm_that_only_averages_works_on_any_topology():
    wanted = Project(rounds=3).start(serverless(new.FedAvg(), topology="ring")).arrays
    assert_close(Project(rounds=3).start(serverless(new.FedAvgM(), topology="ring")).arrays, wanted)


def in_three_starts(project, strategy, wrap):
    """Start from the result, and then from other arrays, each time with a new wrapper."""
    first = project.start(wrap(strategy)).arrays.to_numpy_ndarrays()
    second = replace(project, initial=first).start(wrap(strategy)).arrays.to_numpy_ndarrays()
    third = replace(project, initial=[a / 2 for a in second]).start(wrap(strategy)).arrays
    return [*second, *third.to_numpy_ndarrays()]


@pytest.mark.parametrize("name", SETTINGS)
def test_the_optimizer_keeps_its_state_from_one_start_to_the_next(name):
    project = Project(2, rounds=2)
    found = in_three_starts(project, make(name), serverless)
    assert_close(found, in_three_starts(project, make(name), lambda one: one))


@SLOW
@pytest.mark.parametrize("place", ["simulated", "parts"])
@FRACTIONS
def test_the_state_comes_from_planned_and_directed_runs(project, fraction):
    project.initial, project.rounds = flower_projects.INITIAL, 3

    def first_run(project, wrap):
        strategy = make(fraction_train=fraction, fraction_evaluate=1.0)
        project.start(wrap(strategy))
        return strategy

    ours = first_run(project, serverless)
    idle = {(node, t) for node in range(5) for t in (1, 2, 3)} - project.given.keys()
    fraction = 1.0
    theirs = first_run(Project(5, 3, frozenset(idle), initial=project.initial), lambda one: one)
    for name in ("current_arrays", "m_t", "v_t"):
        assert list(getattr(ours, name)) == list(getattr(theirs, name))
    for name in ("m_t", "v_t"):
        assert_close([*getattr(ours, name).values()], [*getattr(theirs, name).values()])


@SLOW
@pytest.mark.parametrize(
    ("options", "tolerance"), [({"codec": "update:int8"}, 0.02), ({"secure": True}, 1e-4)]
)
def test_so_it_does_with_a_codec_and_with_secure_sums(options, tolerance):
    project = Project(4, rounds=2, initial=[np.linspace(-1, 1, 2000)])
    found = in_three_starts(project, make("FedAvgM"), partial(serverless, **options))
    right = in_three_starts(project, make("FedAvgM"), lambda one: one)
    np.testing.assert_allclose(found, right, atol=tolerance)


@SLOW
@pytest.mark.parametrize("name", SETTINGS)
def test_so_it_does_in_the_old_api(name):
    def run(wrap):
        initial = ndarrays_to_parameters(INITIAL)
        strategy = wrap(getattr(old, name)(initial_parameters=initial, **SETTINGS[name]))
        return [array for _ in range(2) for array in Project(2, rounds=2).serve(strategy)[0]]

    assert_close(run(serverless), run(lambda one: one))


@pytest.mark.parametrize("name", ["FedAvgM", "FedYogi"])
def test_the_start_of_an_old_strategy_goes_on_from_the_model_of_its_optimizer(name):
    def make_old():
        initial = ndarrays_to_parameters(INITIAL)
        return getattr(old, name)(initial_parameters=initial, fraction_evaluate=0, **SETTINGS[name])

    project, ours, theirs = Project(2, rounds=2), serverless(make_old()), make_old()
    with InProcessGrid(ClientApp(project._client, mods=[gossip_mod]), 2) as grid:
        ours.start(grid, num_rounds=2)
        found = ours.start(grid, num_rounds=2).arrays
    first, _ = project.serve(theirs)
    assert_close(found, replace(project, initial=first).serve(theirs)[0])


def test_a_further_run_with_a_checkpoint_is_refused(tmp_path):
    strategy, project = make(), Project(2, rounds=1)
    Project(2, rounds=1).start(serverless(strategy))
    with pytest.raises(PlanError, match=r"optimizer of this FedAdam .* with a checkpoint"):
        project.start(serverless(strategy, checkpoint=tmp_path))
    assert project.calls == []


@pytest.mark.parametrize("cause", ["error", "no moments", "invalid moments"])
def test_a_further_run_is_refused_if_the_state_was_lost(cause, monkeypatch):
    def evaluate(round, arrays):
        if round == 2 and cause == "error":
            raise OSError("the disk is full")

    invalid = {name: {"0": np.zeros(1)} for name in server_optimizers.FedAdam.own}
    monkeypatch.setattr(Session, "moments", lambda *_: {} if cause == "no moments" else invalid)
    strategy = serverless(make())
    with pytest.raises(OSError) if cause == "error" else nullcontext():
        Project(2, rounds=2).start(strategy, evaluate_fn=evaluate)
    with pytest.raises(PlanError, match="state of its optimizer was left at the nodes"):
        Project(2, rounds=2).start(strategy)


@pytest.mark.slow
def test_the_option_algorithm_gives_the_same_or_is_refused():
    found = Project(rounds=3).start(Gossip(algorithm=STEP, weighting="examples", compare="alone"))
    assert_close(found.arrays, Project(rounds=3).start(make("FedAvgM")).arrays)
    with pytest.raises(PlanError, match="only with weighting='examples'"):
        Project(rounds=3).start(Gossip("complete", algorithm=STEP))
    with pytest.raises(PlanError, match="a search takes no steps"):
        Teleportation("auto", algorithm=STEP, weighting="examples")


@SLOW
def test_the_vectorized_simulation_refuses_it():
    import torch

    from flwr_gossip.server_free.simulation import simulate

    data = [(torch.zeros(4, 2), torch.zeros(4, 1))] * 3
    strategy = Gossip(algorithm=STEP, weighting="examples")
    for given in (strategy, strategy.plan(3, 2)):
        with pytest.raises(PlanError, match=r"vectorized simulation takes no steps"):
            simulate(
                torch.nn.Linear(2, 1),
                torch.nn.functional.mse_loss,
                data,
                given,
                num_rounds=2,
                learning_rate=0.1,
            )
