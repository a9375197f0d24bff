"""Run cases with the app in ``app/``, and compare their results with the dense reference."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from safetensors.numpy import load_file

from flwr_gossip.server_free.algorithms import get_algorithm
from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.searches import Search
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.topologies import from_spec
from integration.app.gossip_cases.task import PROBE, initial, local_update, to_vector
from support.apps import over_grpc, peers
from support.local_flower import RunOutput, SuperLink, run_app
from support.reference import Train, dense, evaluated, with_algorithm

APP = Path(__file__).parent / "app"
ONE_ACTOR = {"init-args-num-cpus": 1}
"""For simulations whose clients need not run at the same time. Each actor imports the whole app."""

SHARED_NODES = 3  # of the fixture ``deployment``
CLOSE = {"rtol": 1e-5, "atol": 1e-5}

Vector = NDArray[np.float64]
Missing = Collection[tuple[int, int, int]]


@dataclass(frozen=True, slots=True)
class Case:
    """One strategy that trains for ``rounds`` rounds from ``initial(size)``.

    ``serve``: an ``evaluate_fn`` gets the mean model. ``config`` is the train config. Its "faults"
    are ``FAULT:NODE:ROUND``, separated by spaces, and its "pause" is the seconds that each training
    sleeps. A training waits while its folder "holds" has the file ``NODE-ROUND``.

    ``hidden``: ids of the Flower nodes that this case must not see. ``last``: an error of
    this case ends the run. ``until``: (failed, nodes) ends the case early, once at least ``failed``
    nodes have failed and at least ``nodes`` nodes train again. ``plain``: (Flower node id,
    size) lets a hidden node train another model meanwhile, by an ordinary message.
    """

    name: str
    strategy: str
    options: dict[str, Any] = field(default_factory=dict)
    rounds: int = 6
    size: int = PROBE
    serve: bool = False
    config: dict[str, Any] = field(default_factory=dict)
    timeout: float = 240.0
    hidden: tuple[int, ...] = ()
    last: bool = False
    until: tuple[int, int] | None = None
    plain: tuple[int, int] | None = None

    def plan(self, num_nodes: int) -> Plan:
        """Return the expected plan, created with public names only, as a user would."""
        algorithm = get_algorithm(self.options.get("algorithm", "d-sgd"))
        if self.strategy == "gossip":
            topology = from_spec(self.options["topology"], num_nodes=num_nodes)
            return Plan(topology, AllActive(num_nodes), self.rounds, algorithm=algorithm)
        active, seed = self.options["num_active"], self.options["seed"]
        topology = from_spec(self.options["topology"], num_nodes=active)
        return Plan(
            topology, Teleport(num_nodes, active, seed=seed), self.rounds, algorithm=algorithm
        )


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of a case.

    ``given`` and ``evaluated`` map (node, round) to the probe of the model that the train or
    evaluate function received.
    """

    models: dict[str, Vector]
    given: dict[tuple[int, int], Vector]
    evaluated: dict[tuple[int, int], Vector]
    missing_models: list[MissingModel]
    failures: dict[int, list[str]]
    raw: dict[str, Any]
    folder: Path

    @property
    def arrays(self) -> Vector:
        """The final model."""
        return self.models["arrays"]

    @property
    def plan(self) -> Plan:
        """The plan of the run, including which nodes were live."""
        return Plan.from_json(self.raw["plan"])

    @property
    def missing(self) -> set[tuple[int, int, int]]:
        """The missing models as ``reference.dense`` takes them."""
        return {(one.reader_slot, one.round, one.slot) for one in self.missing_models}


@dataclass(frozen=True, slots=True)
class Played:
    """A run of the app: the outcomes of the cases that finished, and the errors of the others."""

    run: RunOutput
    outcomes: dict[str, Outcome]
    errors: dict[str, str]


def play(
    link: SuperLink,
    cases: Sequence[Case],
    *,
    timeout_s: float,
    on_line: Callable[[str], None] | None = None,
    check: bool = True,
) -> Played:
    """Run all cases in one run of the app."""
    folder = Path(tempfile.mkdtemp(prefix="cases-", dir=link.home))
    (folder / "cases.json").write_text(json.dumps([asdict(case) for case in cases]))
    config = {"folder": str(folder)}
    run = run_app(APP, link, config, timeout_s=timeout_s, on_line=on_line, check=check)
    print(run.text)  # pytest shows it when a test fails
    files = {case.name: folder / f"{case.name}.json" for case in cases}
    raws = {name: json.loads(file.read_text()) for name, file in files.items() if file.exists()}
    return Played(
        run,
        {name: _outcome(folder, name, raw) for name, raw in raws.items() if "error" not in raw},
        {name: raw["error"] for name, raw in raws.items() if "error" in raw},
    )


def play_in_threads(case: Case, num_nodes: int, folder: Path) -> Outcome:
    """Run a case with real peers, but with threads of this process in place of SuperNodes."""
    from gossip_cases import client_app, server_app

    with (
        peers(num_nodes) as hosts,
        InProcessGrid(client_app.app, num_nodes, **over_grpc(hosts)) as grid,
    ):
        raw = server_app.play(asdict(case), grid, folder)
    return _outcome(folder, case.name, json.loads(json.dumps(raw)))


def _outcome(folder: Path, name: str, raw: dict[str, Any]) -> Outcome:
    with np.load(folder / f"{name}.npz") as models:
        arrays = dict(models)
    return Outcome(
        models=arrays,
        given=_probes(raw["trained"]),
        evaluated=_probes(raw["evaluated"]),
        missing_models=[MissingModel(**one) for one in raw.get("missing_models", [])],
        failures={int(node): reasons for node, reasons in raw.get("failures", {}).items()},
        raw=raw,
        folder=folder / f"{name}-run",
    )


def _probes(seen: list[dict[str, Any]]) -> dict[tuple[int, int], Vector]:
    probes = {(one["node"], one["round"]): np.array(one["z"]) for one in seen}
    assert len(probes) == len(seen), "a node did a round twice"
    return probes


def check_numbers(
    case: Case, outcome: Outcome, plan: Plan, missing: Missing = (), train: Train = local_update
) -> None:
    """Compare the final model, and all models that clients received, with the dense reference."""
    x0 = to_vector(initial(case.size))

    @cache
    def reference(size: int, rounds: int) -> Vector:
        return with_algorithm(plan, x0[:size], train, rounds, missing)

    for (node, t), z in outcome.given.items():
        slot = plan.slot(node, t)
        assert slot is not None, f"node {node} is not active in round {t}"
        expected = reference(PROBE, t - 1)[slot]
        np.testing.assert_allclose(z, expected, err_msg=f"given {node=} {t=}", **CLOSE)
    served = list(outcome.raw["served"])
    for (node, t), z in outcome.evaluated.items():
        mixed = reference(PROBE, t)
        expected = evaluated(plan, mixed[served] if t == plan.num_rounds else mixed, node, t)
        np.testing.assert_allclose(z, expected, err_msg=f"evaluated {node=} {t=}", **CLOSE)
    final = reference(x0.size, plan.num_rounds)[served].mean(axis=0)
    np.testing.assert_allclose(outcome.arrays, final, err_msg="the final model", **CLOSE)


def check_folder(case: Case, outcome: Outcome, runtime: str) -> None:
    """Check that the run folder is complete, for a case in which nothing failed."""
    run = read_run(outcome.folder)
    assert (run.config.status, run.config.runtime) == ("finished", runtime)
    assert run.config.flower_run is not None
    assert run.config.plan == outcome.plan
    assert [row.round for row in run.rounds] == list(range(1, case.rounds + 1))
    evaluated = {(node, row.round) for row in run.evaluations for node in row.nodes}
    assert evaluated == outcome.evaluated.keys()
    for row in run.evaluations:
        for node, own in row.nodes.items():
            assert own["z00"] == outcome.evaluated[node, row.round][0]
    fetched = sum(pair[0] for row in run.segments for pair in row.node_bytes.values())
    assert fetched == outcome.raw["traffic"]["bytes_between_clients"] > 0
    assert run.segments[-1].bytes_through_server == outcome.raw["traffic"]["bytes_through_server"]
    size = sum(array.size for array in load_file(str(run.model)).values())
    assert size == run.config.parameters == outcome.arrays.size


def check_search(case: Case, outcome: Outcome, num_nodes: int) -> None:
    """Compare each candidate's value with the reference, and the result with the best candidate."""
    search = Search(num_nodes, case.options["topology"], case.options["seed"])
    x0 = to_vector(initial(case.size))
    known: dict[int, tuple[float, Vector]] = {}
    for one in search.passes(case.rounds):
        z = dense(one.plan, x0, local_update, case.rounds)
        for candidate in one.candidates:
            mean = z[candidate.slots.start : candidate.slots.stop].mean(axis=0)
            known[candidate.num_active] = (float(mean[0]), mean)
    values = {int(k): value for k, value in outcome.raw["values"].items()}
    assert values == pytest.approx({k: value for k, (value, _) in known.items()}, rel=1e-5)
    best = min(known, key=lambda k: known[k][0])
    assert outcome.raw["num_active"] == best
    np.testing.assert_allclose(outcome.arrays, known[best][1], **CLOSE)
    assert not outcome.missing_models
    assert not outcome.failures


def check_whole(case: Case, outcome: Outcome, num_nodes: int) -> None:
    """Check that no model is missing, every node trained, and all numbers match the reference."""
    plan = case.plan(num_nodes)
    assert not outcome.failures
    assert not outcome.missing_models
    assert outcome.plan.to_json() == plan.to_json()
    pairs = {(node, t) for t in range(1, case.rounds + 1) for node in plan.active(t)}
    assert outcome.given.keys() == pairs
    assert list(outcome.raw["served"]) == list(range(plan.num_slots))
    check_numbers(case, outcome, plan)
