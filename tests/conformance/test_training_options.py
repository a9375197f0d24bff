"""Each option that changes the training gives the reference's numbers on every path.

The paths are the kinds of ``Averaging`` and the vectorized simulation; see
``support/averaging_paths.py``. A new option needs a :class:`Case` in ``CASES``, or a place in
``NOT_ABOUT_TRAINING``. A case has to run and match on all paths, unless it says otherwise.
"""

from __future__ import annotations

import ast
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.clientapp.mod import LocalDpMod
from flwr.clientapp.typing import Mod
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Mixer, Round, Teleportation, serverless
from flwr_gossip.clients.exchange.custom_mixer import CustomMixer
from flwr_gossip.clients.exchange.whole_models import WholeModels
from flwr_gossip.server_free.algorithms import Algorithm, State
from flwr_gossip.server_free.algorithms.server_optimizers import FedAvgM
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages import StaleModel
from flwr_gossip.server_free.options import TABLE
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Batches, Teleport
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Settings
from flwr_gossip.strategies.strategy import Decentralized
from own_rules_kit import with_schedule
from support import reference
from support.apps import peers
from support.averaging_paths import (
    ALL_REDUCE,
    AVERAGINGS,
    COLUMNS,
    CUSTOM_MIXER,
    MASKED_PATHS,
    METRICS,
    PATHS,
    RINGS,
    ROUNDS,
    SECURE,
    SHARED_MEAN,
    VECTORIZED,
    WHOLE_COMPLETE,
    WHOLE_RING,
    X0,
    Path,
    Run,
    as_record,
    as_vector,
    local_step,
    run_on,
)
from support.logs import warnings_in
from support.reference import Vector
from support.secure_sites import tls_peers
from support.source_tree import ROOT, source_files

IS_BIAS = np.isin(range(X0.size), range(X0.size)[COLUMNS["b"]])
EXAMPLES = METRICS["num-examples"]


@dataclass
class Reference:
    """Computes a run in numpy, from a plan that has seen neither the strategy nor its options.

    ``starts`` gets the model of each training, as in a :class:`Run`. ``run`` is only there to tell
    which models were late, since real timing cannot be predicted.
    """

    path: Path
    run: Run
    starts: dict[tuple[int, int], Vector] = field(default_factory=dict)

    @property
    def plan(self) -> Plan:
        """The plan of Gossip without any option."""
        size = self.path.num_slots
        return Plan(from_spec(self.path.topology, size), AllActive(size), ROUNDS)

    def train(self, z: Vector, node: int, round: int) -> Vector:
        """Return h, as the clients do."""
        self.starts[node, round] = z
        return local_step(z, node)

    def dense(self, **changes: Any) -> Vector:
        """Return Z by the usual rule, with these fields of the plan changed."""
        plan = replace(self.plan, **changes)
        return reference.dense(plan, X0, self.train, plan.num_rounds)

    def by(self, formula: Callable[..., Vector], **arguments: Any) -> Vector:
        """Return Z by another formula of ``support/reference.py``."""
        return formula(self.plan, X0, self.train, ROUNDS, **arguments)

    def mixing(self, mix: Callable[[Vector, Vector], Any]) -> Vector:
        """Return Z if the mixed models are ``mix(W, H)`` instead of W H."""
        return self.by(reference.with_mixing, mix=mix)


def gossip(path: Path, **options: Any) -> Decentralized:
    return Gossip(path.topology, **options)


@dataclass(frozen=True)
class Case:
    """A value of an option, and what it must do.

    Attributes
    ----------
    expected : callable
        Returns Z, the slots' mixed models after the last round, (k, d).
    without : callable
        The same for a run without the option, from which the run must differ.
    final : callable
        Computes the expected ``result.arrays`` from Z.
    tolerance : float
        The largest error, if the option allows more than the path's rounding.
    refused : collection of Path
        The paths on which the run must raise ``PlanError``.
    ignored : collection of Path
        The paths on which it must warn, and give the numbers of a run without the option.
    rerouted : collection of Path
        The paths on which the class ``rerouted_to`` must compute the averages instead.
    with_options : mapping
        Further options, without which this one would make no difference.
    strategy : callable
        Returns the strategy for a path and the options. If the option is no keyword argument, this
        function applies it, and ``value`` is None.
    topology : str, optional
        Takes the place of each path's own.
    rounds : collection of int
        The rounds in which the path must compute the averages. The last one is left out, since
        other code may do that together with the final mean.
    nodes_per_slot : int
        More than 1 if some nodes are idle.
    mods : sequence of Mod
        The mods of the train function, if the option needs other replies.
    has_straggler : bool
        Whether the last node is late in round 2.
    """

    option: str
    value: Any
    expected: Callable[[Reference], Vector]
    without: Callable[[Reference], Vector] = Reference.dense
    final: Callable[[Vector], Vector] = lambda z: z.mean(axis=0)
    tolerance: float = 0.0
    refused: Collection[Path] = ()
    ignored: Collection[Path] = ()
    rerouted: Collection[Path] = ()
    rerouted_to: type = WholeModels
    with_options: Mapping[str, Any] = field(default_factory=dict)
    strategy: Callable[..., Decentralized] = gossip
    topology: str | None = None
    rounds: Collection[int] = range(1, ROUNDS)
    nodes_per_slot: int = 1
    mods: Sequence[Mod] = ()
    has_straggler: bool = False

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of the strategy."""
        return {**self.with_options, **({} if self.value is None else {self.option: self.value})}


# ----- who trains


def teleportation(path: Path, **options: Any) -> Decentralized:
    return Teleportation(path.num_slots, path.topology, **options)


def teleported(ref: Reference, seed: int = 0) -> Vector:
    schedule, size = Batches if "secure" in ref.path.options else Teleport, ref.path.num_slots
    return ref.dense(schedule=schedule(2 * size, size, seed=seed))


@dataclass(frozen=True)
class Rotation:
    """A schedule in which each slot moves on to the next node, and half of the nodes are idle."""

    num_slots: int

    @property
    def num_nodes(self):
        return 2 * self.num_slots

    def active(self, round, live=None):
        return [(slot + round) % self.num_nodes for slot in range(self.num_slots)]


def rotating(path: Path, **options: Any) -> Decentralized:
    return with_schedule(Rotation(path.num_slots), path.topology, **options)


# ----- a user's own rules


class Lazy(Gossip):
    """Gives half of each row's weight to the node's own model."""

    def configure_round(self, server_round, planned, nodes):
        rows = {
            slot: {source: (weight + (source == slot)) / 2 for source, weight in row.items()}
            for slot, row in planned.weights.items()
        }
        return Round(planned.active, rows)


class Median(Mixer):
    def mix(self, own, others, context):
        models = [model.arrays for model in (own, *others)]
        return {name: np.median([m[name] for m in models], axis=0) for name in own.arrays}, {}


@dataclass(frozen=True)
class Shrinking(Algorithm):
    """Publishes a multiple of the trained model."""

    factor: float

    def after_training(self, trained, kept):
        return State(self.factor * trained)


# ----- weights by a metric


def weighted(ref: Reference, key: str = "num-examples") -> Vector:
    return reference.by_examples(ref.plan, X0, ref.train, METRICS[key])[0]


def weighted_mean(z: Vector, key: str = "num-examples") -> Vector:
    return np.average(z, axis=0, weights=METRICS[key][: len(z)])


# ----- other replies


def with_velocity(message, context, call_next):
    """Add half of the previous update to the trained model, and let the new one travel."""
    z, velocity = as_vector(message.content["arrays"]), message.content.pop("velocity", None)
    reply = call_next(message, context)
    h = as_vector(reply.content["arrays"]) + (0.5 * as_vector(velocity) if velocity else 0.0)
    reply.content["arrays"], reply.content["velocity"] = as_record(h), as_record(h - z)
    return reply


def with_mixed_velocity(ref: Reference) -> Vector:
    def train(state: Vector, node: int, round: int) -> Vector:
        z, velocity = np.split(state, 2)
        h = ref.train(z, node, round) + 0.5 * velocity
        return np.append(h, h - z)

    return reference.dense(ref.plan, np.append(X0, 0 * X0), train, ROUNDS)[:, : X0.size]


def without_bias(message, context, call_next):
    reply = call_next(message, context)
    reply.content["arrays"].pop("b", None)
    return reply


# The noise is far below the tolerance, and no update is clipped. For so little noise, the epsilon
# of T rounds is a little more than T / (2 * NOISE_MULTIPLIER**2).
FAINT_NOISE = LocalDpMod(clipping_norm=100.0, sensitivity=1e-12, epsilon=1.0, delta=1e-5)
NOISE_MULTIPLIER = 1e-12 * np.sqrt(2 * np.log(1.25 / 1e-5)) / (2 * 100.0)
BUDGET_FOR_TWO_ROUNDS = float(f"{2.9 / (2 * NOISE_MULTIPLIER**2):.2g}")

# ----- a straggler


def with_stale_models(ref: Reference) -> Vector:
    """Return Z if the others mix the straggler's first model in round 2."""
    straggler = ref.path.num_slots - 1
    stale = [StaleModel(reader, 2, straggler, used=1, next_round=3) for reader in range(straggler)]
    if ref.path.has_peers:
        stale = ref.run.result.stale_models
    return ref.by(reference.with_stale, stale=stale)


def with_late_updates(ref: Reference) -> Vector:
    """Return Z if the newest update of a late node stands in for it."""
    size, z = ref.path.num_slots, {1: X0}
    for round in range(1, ROUNDS + 1):
        began, arrived, counts = np.full(size, round), np.full(size, round), np.ones(size, bool)
        for late in ref.run.result.late_updates:
            if late.round == round and late.trained:
                began[late.node], arrived[late.node] = late.trained, late.arrived
            elif late.round == round:
                counts[late.node] = False
        nodes, began, arrived = np.flatnonzero(counts), began[counts], arrived[counts]
        starts = np.array([z[first] for first in began])
        trained = np.array(list(map(ref.train, starts, nodes, began)))
        z[round + 1] = reference.late_mean(
            z[round], trained, starts, round - arrived, 1.0, durations=arrived - began + 1
        )
    return np.tile(z[ROUNDS + 1], (size, 1))


# ----- the cases

SERVER_MOMENTUM = FedAvgM(server_learning_rate=1.0, server_momentum=0.6)

CASES = [
    Case("num_active", None, teleported, strategy=teleportation, nodes_per_slot=2),
    Case(
        "seed",
        5,
        lambda ref: teleported(ref, seed=5),
        without=teleported,
        strategy=teleportation,
        nodes_per_slot=2,
    ),
    Case(
        "schedule",
        None,
        lambda ref: ref.dense(schedule=Rotation(ref.path.num_slots)),
        strategy=rotating,
        nodes_per_slot=2,
        refused=SECURE,
    ),
    Case(
        "configure_round",
        None,
        lambda ref: ref.mixing(lambda w, h: (h + w @ h) / 2),
        strategy=lambda path, **options: Lazy(path.topology, **options),
        refused=SECURE | VECTORIZED,
        rerouted={SHARED_MEAN, ALL_REDUCE},
    ),
    Case("weighting", "examples", weighted, final=weighted_mean, refused={CUSTOM_MIXER}),
    Case(
        "weighted_by_key",
        "quality",
        lambda ref: weighted(ref, "quality"),
        without=weighted,
        final=lambda z: weighted_mean(z, "quality"),
        with_options={"weighting": "examples"},
        refused={CUSTOM_MIXER},
        ignored=VECTORIZED,
    ),
    Case(
        "algorithm",
        Shrinking(0.9),
        lambda ref: ref.mixing(lambda w, h: 0.9 * w @ h),
        refused=SECURE,
    ),
    Case(
        "algorithm",
        SERVER_MOMENTUM,
        lambda ref: ref.by(reference.server_momentum, beta=0.6, sizes=EXAMPLES),
        without=weighted,
        with_options={"weighting": "examples"},
        refused=RINGS | VECTORIZED,
    ),
    Case("momentum", 0.6, lambda ref: ref.by(reference.momentum, beta=0.6), refused=SECURE),
    Case("overlap", True, lambda ref: ref.by(reference.overlap), refused=SECURE | {CUSTOM_MIXER}),
    Case(
        "robust",
        1,
        lambda ref: ref.dense(robust=1),
        final=lambda z: np.median(z, axis=0),
        refused=SECURE | RINGS,
        rerouted={SHARED_MEAN, ALL_REDUCE},
    ),
    Case(
        "mixer",
        Median(),
        lambda ref: ref.mixing(lambda w, h: [np.median(h[row > 0], axis=0) for row in w]),
        refused=SECURE | VECTORIZED,
        rerouted={WHOLE_RING, WHOLE_COMPLETE, SHARED_MEAN, ALL_REDUCE},
        rerouted_to=CustomMixer,
    ),
    Case(
        "average_every",
        2,
        lambda ref: ref.dense(average_every=2, also_averaged=(ROUNDS,)),
        topology="ring",
        rounds=[2],
        refused=SECURE | {CUSTOM_MIXER},
    ),
    Case(
        "max_staleness",
        2,
        with_stale_models,
        with_options={"rounds_per_message": ROUNDS},
        topology="complete",
        has_straggler=True,
        rounds=[2],
        refused=SECURE | {CUSTOM_MIXER},
        rerouted={SHARED_MEAN, ALL_REDUCE},
    ),
    Case(
        "wait_for",
        0.75,
        with_late_updates,
        has_straggler=True,
        refused=SECURE | RINGS | VECTORIZED,
        rerouted={SHARED_MEAN},
    ),
    # A codec must stay near the exact numbers, and still differ from them.
    Case("codec", "bf16", Reference.dense, tolerance=0.05, refused=SECURE),
    Case(
        "codec",
        "choco:bf16",
        Reference.dense,
        tolerance=0.05,
        refused=SECURE | VECTORIZED | {CUSTOM_MIXER},
        rerouted={ALL_REDUCE},
    ),
    Case(
        "codec",
        "update:int8",
        weighted,
        without=weighted,
        final=weighted_mean,
        tolerance=0.05,
        with_options={"weighting": "examples"},  # SharedMean takes only weighted updates
        refused=RINGS | VECTORIZED,
    ),
    Case(
        "travelling",
        ["velocity"],
        with_mixed_velocity,
        mods=[with_velocity],
        refused=SECURE | {CUSTOM_MIXER},
        ignored=VECTORIZED,
        rerouted={ALL_REDUCE},
    ),
    Case(
        "private",
        ["b"],
        lambda ref: ref.mixing(lambda w, h: np.where(IS_BIAS, h, w @ h)),
        final=lambda z: np.where(IS_BIAS, X0, z.mean(axis=0)),
        refused=VECTORIZED,
    ),
    Case(
        "unreturned",
        "drop",
        lambda ref: ref.mixing(lambda w, h: np.where(IS_BIAS, np.nan, w @ h)),
        mods=[without_bias],
        ignored=VECTORIZED,
    ),
    Case(
        "roles",
        {"b": "statistics"},
        lambda ref: ref.by(reference.momentum, beta=0.6 * ~IS_BIAS),
        without=lambda ref: ref.by(reference.momentum, beta=0.6),
        with_options={"momentum": 0.6},
        refused=SECURE,
        ignored=VECTORIZED,
    ),
    Case(
        "roles",
        {"b": "statistics"},
        lambda ref: ref.by(reference.server_momentum, beta=0.6 * ~IS_BIAS, sizes=EXAMPLES),
        without=lambda ref: ref.by(reference.server_momentum, beta=0.6, sizes=EXAMPLES),
        with_options={"algorithm": SERVER_MOMENTUM, "weighting": "examples"},
        refused=RINGS | VECTORIZED,
    ),
    Case(
        "max_epsilon",
        BUDGET_FOR_TWO_ROUNDS,
        lambda ref: ref.dense(num_rounds=2),
        mods=[FAINT_NOISE],
        rounds=[1],
        refused={CUSTOM_MIXER},
        ignored=VECTORIZED,
    ),
]

NOT_ABOUT_TRAINING = {
    "only hides the updates; two of the paths have it": ["secure"],
    "matters only if nodes or links come and go, which the tests of failures cover": [
        "min_available_nodes",
        "admit_new_nodes",
        "join_timeout",
        "peer_timeout",
        "unreachable",
    ],
    "changes how messages travel": [
        "rounds_per_message",
        "relay",
        "arrayrecord_key",
        "configrecord_key",
    ],
    "changes what is evaluated or returned": [
        "evaluate_every",
        "fraction_evaluate",
        "fetch_models",
        "final_average",
        "site_metrics",
        "train_metrics_aggr_fn",
        "evaluate_metrics_aggr_fn",
    ],
    "saves or continues the same training": ["folder", "tensorboard", "checkpoint", "resume"],
    "starts another run": ["compare"],
}
"""The reason -> the options that need no case."""

# ----- the tests


def test_every_option_has_a_case_or_a_reason_to_have_none() -> None:
    options = {*TABLE, *(setting.name for setting in fields(Settings))}
    exempt = {option for group in NOT_ABOUT_TRAINING.values() for option in group}
    tested = {case.option for case in CASES}
    assert options == tested | exempt, 'See "Add an option" in CONTRIBUTING.md.'
    assert not tested & exempt


def test_every_kind_of_averaging_has_a_path() -> None:
    assert averagings_in_source() == {averaging.__name__ for averaging in AVERAGINGS}


def test_every_path_runs_a_case_and_every_case_runs_on_a_path() -> None:
    for path in PATHS:
        assert any(path not in {*case.refused, *case.ignored, *case.rerouted} for case in CASES)
    for case in CASES:
        assert set(PATHS) - {*case.refused, *case.ignored}, case.option


def averagings_in_source() -> set[str]:
    """Return the classes that have the protocol's methods, or inherit from one that does."""
    names = {"Averaging", *(averaging.__name__ for averaging in AVERAGINGS)}
    averagings = set()
    for file in source_files():
        text = (ROOT / file).read_text()
        if "def average(" not in text and not any(name in text for name in names):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.ClassDef):
                methods = {getattr(statement, "name", None) for statement in node.body}
                bases = {ast.unparse(base).rpartition(".")[2] for base in node.bases}
                if {"publish", "average"} <= methods or bases & names:
                    averagings.add(node.name)
    return averagings - {"Averaging"}


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[PeerHost]]:
    with peers(ALL_REDUCE.num_slots * max(case.nodes_per_slot for case in CASES)) as started:
        yield started


@pytest.mark.slow
@patch("flwr_gossip.addons.secure.updates._MIN_ROUNDED", 1)  # so that masked sums round too
@pytest.mark.usefixtures("small_parts", "no_small_arrays", "patient_probes")
@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.name)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.option)
def test_an_option_gives_the_numbers_of_the_reference(
    case: Case, path: Path, hosts: list[PeerHost], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "flwr")
    if path in case.refused:
        with pytest.raises(PlanError, match="|".join([case.option, *case.with_options])):
            run_case(case, path, hosts)
        return
    run = run_case(case, path, hosts)
    if path in case.ignored:
        assert any(case.option in line and "no effect" in line for line in warnings_in(caplog))
        assert compare(run, case, path, case.without)[0] <= path.tolerance
        return

    distance, z = compare(run, case, path, case.expected)
    tolerance = max(case.tolerance, path.tolerance)
    assert compare(run, case, path, case.without)[0] > 100 * path.tolerance, "it has no effect"
    assert distance <= tolerance, "the models are not those of the reference"
    if path not in VECTORIZED:
        assert not (run.result.failures or run.result.missing_models)
        final = as_vector(run.result.arrays)
        np.testing.assert_allclose(final, case.final(z), rtol=0, atol=tolerance)
        check_path(run, case, path)


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def masked(path: Path, fraction_evaluate: float, **options: Any) -> Decentralized:
    # Equal weights come from a metric, since weighting="equal" would rule out a directed run.
    key = options.pop("weighted_by_key", "num-examples" if "weighting" in options else "one")
    kind = Directed if path.is_directed else FedAvg
    return serverless(kind(fraction_evaluate=fraction_evaluate, weighted_by_key=key), **options)


MASKED_CASES = [
    pytest.param(case, path, id=f"{case.option}-{path.name}")
    for case in CASES
    if case.strategy is gossip and SECURE.isdisjoint(case.refused)
    for path in MASKED_PATHS
    if not (path.is_directed and "algorithm" in case.options)  # that option needs a plan
]


@pytest.fixture(scope="module")
def tls_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerHost]]:
    with tls_peers(MASKED_PATHS[0].num_slots, tmp_path_factory.mktemp("keys")) as started:
        yield started


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
@pytest.mark.parametrize(("case", "path"), MASKED_CASES)
def test_an_option_that_suits_masks_gives_those_numbers_under_them(
    case: Case, path: Path, tls_hosts: list[PeerHost], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "flwr")
    run = run_case(replace(case, strategy=masked), path, tls_hosts)
    assert "not masked" not in caplog.text
    distance, z = compare(run, case, path, case.expected)
    tolerance = max(case.tolerance, path.tolerance)
    assert distance <= tolerance, "the models are not those of the reference"
    assert not (run.result.failures or run.result.missing_models)
    np.testing.assert_allclose(as_vector(run.result.arrays), case.final(z), rtol=0, atol=tolerance)
    assert run.averaged_by[1][path.averaging]


def run_case(case: Case, path: Path, hosts: list[PeerHost]) -> Run:
    options = {"folder": "", **path.options, **case.options}
    if path not in VECTORIZED:
        options.setdefault("fraction_evaluate", 0.0)
    strategy = case.strategy(with_topology(path, case), **options)
    num_nodes = path.num_slots * case.nodes_per_slot
    return run_on(path, strategy, num_nodes, hosts, case.mods, case.has_straggler)


def with_topology(path: Path, case: Case) -> Path:
    return replace(path, topology=case.topology) if case.topology else path


def compare(
    run: Run, case: Case, path: Path, formula: Callable[[Reference], Vector]
) -> tuple[float, Vector]:
    """Return the largest difference between the models of a run and a formula's, and its Z.

    Of clients, these are the models that they train from. Of the vectorized simulation, it is Z.
    """
    ref = Reference(with_topology(path, case), run)
    z = formula(ref)
    if path in VECTORIZED:
        actual, expected = run.slot_models, z
    elif ref.starts.keys() <= run.starts.keys():
        actual = np.array([run.starts[turn] for turn in ref.starts])
        expected = np.array(list(ref.starts.values()))
    else:
        return np.inf, z
    if (np.isnan(actual) != np.isnan(expected)).any():
        return np.inf, z
    return np.nanmax(np.abs(actual - expected)), z


def check_path(run: Run, case: Case, path: Path) -> None:
    """Check that the path's class has computed the averages, and has not passed them on."""
    averaging, fallbacks = path.averaging, path.fallbacks
    if path in case.rerouted:
        averaging, fallbacks = case.rerouted_to, 0
    for round in case.rounds:
        counts = run.averaged_by[round]
        by_others = counts.total() - counts[averaging]
        assert counts[averaging] and by_others <= fallbacks, f"round {round}: {counts}"
