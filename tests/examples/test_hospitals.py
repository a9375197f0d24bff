"""Test the example of 18 hospitals with few patients each."""

from __future__ import annotations

import tomllib
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from flwr_gossip import Gossip
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.sites import GAINED, overall, sites
from flwr_gossip.tools.report.verdicts import remarks, verdict
from hospitals import task
from support.reference import dense, exact_diffusion
from support.simulated_apps import run_app_in_process
from support.source_tree import ROOT

pytestmark = pytest.mark.timeout(900)  # the runs take minutes on a busy machine

EXAMPLE = ROOT / "examples" / "hospitals"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the runs of the comparison, in fewer and larger steps than the README's."""
    folder = tmp_path_factory.mktemp("hospitals")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLWR_GOSSIP_RUNS", str(folder))
        run_app_in_process(EXAMPLE, 18, "secure=false num-server-rounds=70 learning-rate=0.04")
    return folder


@pytest.mark.slow
def test_the_hospitals_gain_on_average(runs: Path) -> None:
    together, alone = read_all(list(runs.iterdir()))
    found = sites(together, alone, "c-index")
    assert sum(site.examples for site in found) == 227
    mean = overall(found, "c-index")
    assert mean is not None and mean.verdict == GAINED
    pair = f"{100 * mean.together.value:.1f} % with Gossip and {100 * mean.alone.value:.1f} % alone"
    assert (mean.together.value, mean.alone.value) == pytest.approx((0.635, 0.55), abs=0.01)
    assert verdict([together, alone], "c-index") == (
        f"On average, the sites gained by training together: the c-index is {pair}."
    )
    assert remarks([together, alone], "c-index") == [
        "Each of the 18 sites had too few test examples for a separate verdict."
    ]


@pytest.mark.slow
def test_the_formulas_give_the_readmes_comparison_with_the_apps_own_settings():
    project = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())
    config = project["tool"]["flwr"]["app"]["config"]
    rounds, shape = config["num-server-rounds"], (task.FOLDS + 1, len(task.FEATURES))
    patients, zeros = [task.load_patients(node) for node in range(18)], np.zeros(shape).ravel()

    def train(z, node, round):
        return task.train(z.reshape(shape), patients[node], config["learning-rate"])[0].ravel()

    def c_index(models):
        pairs = zip(models, patients, strict=True)
        return np.mean([task.test(z.reshape(shape), own)["c-index"] for z, own in pairs])

    plan = Gossip(algorithm="exact-diffusion").plan(18, rounds)
    together = exact_diffusion(plan, zeros, train, rounds, plan.algorithm.keep)
    together[:] = together.mean(axis=0)  # the final average
    alone = dense(Gossip("alone").plan(18, rounds), zeros, train, rounds)
    assert (c_index(together), c_index(alone)) == pytest.approx((0.665, 0.544), abs=0.001)


def mean_of_steps(rounds: int) -> np.ndarray:
    """Return the model if all hospitals average exactly, as a secure run does."""
    model = np.zeros((task.FOLDS + 1, len(task.FEATURES)))
    for _ in range(rounds):
        model = np.mean([task.train(model, task.load_patients(n), 0.02)[0] for n in range(18)], 0)
    return model


def saved_model(runs: Path) -> np.ndarray:
    (model,) = load_file(next(runs.glob("*/model.safetensors"))).values()
    return model


@pytest.mark.slow
def test_hospitals_that_insist_on_secure_sums_get_the_exact_mean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    run_app_in_process(EXAMPLE, 18, "num-server-rounds=2", "--node-config", "gossip-min-group=5")
    np.testing.assert_allclose(saved_model(tmp_path), mean_of_steps(2), atol=1e-8)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Starting with pandas version 4:Warning:lifelines")
def test_the_common_model_is_that_of_a_cox_regression(runs: Path) -> None:
    """The reference has all patients in one table, and the hospitals as strata."""
    import pandas as pd
    from lifelines import CoxPHFitter

    tables = []
    for hospital in range(18):
        patients = task.load_patients(hospital)
        table = pd.DataFrame(patients.features, columns=list(task.FEATURES))
        tables.append(table.assign(days=patients.days, died=patients.died, hospital=hospital))
    data = pd.concat(tables)
    # lifelines divides the likelihood by the number of patients.
    reference = CoxPHFitter(penalizer=18 * task.PENALTY / len(data))
    reference.fit(data, "days", "died", strata=["hospital"])
    secure = mean_of_steps(200)
    for model in (secure, saved_model(runs)):
        np.testing.assert_allclose(model[-1], reference.params_, atol=0.01)
    indices = [task.test(secure, task.load_patients(n))["c-index"] for n in range(18)]
    assert np.mean(indices) == pytest.approx(0.665, abs=0.001)
