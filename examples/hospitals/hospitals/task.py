"""Survival analysis at one hospital: Cox regression with cross-validation, in numpy.

The model is a matrix with a row of coefficients for each of the five folds, which was trained
without the patients of that fold, and a last row, which was trained with all patients. So one run
yields the final model and an honest test: every patient is judged by a row that never saw them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

FOLDS = 5
FEATURES = {  # name -> typical value and spread, agreed on beforehand
    "age": (62, 9),
    "sex": (1.4, 0.5),
    "ph.ecog": (1, 0.7),
    "ph.karno": (80, 12),
    "pat.karno": (80, 15),
    "wt.loss": (10, 13),
    "meal.cal": (930, 400),
}
PENALTY = 0.5  # keeps the coefficients small where there are few patients


@dataclass(frozen=True, slots=True)
class Patients:
    """The patients of a hospital.

    ``features`` has a row for each patient, ``days`` the time until death or the last contact, and
    ``died`` tells which of them it was.
    """

    features: Floats
    days: Floats
    died: NDArray[np.bool_]

    def __len__(self) -> int:
        return len(self.days)

    def select(self, rows: NDArray[np.bool_]) -> Patients:
        """Return some of the patients."""
        return Patients(self.features[rows], self.days[rows], self.died[rows])


@cache
def load_patients(hospital: int) -> Patients:
    """Return the patients of one of the 18 hospitals. Replace this to use your own data."""
    from lifelines.datasets import load_lung

    table = load_lung()
    institutions = sorted(table["inst"].dropna().unique())
    if hospital >= len(institutions):
        raise ValueError(f"there are data of {len(institutions)} hospitals: use as many nodes")
    rows = table[table["inst"] == institutions[hospital]]
    columns = [(rows[name] - typical) / spread for name, (typical, spread) in FEATURES.items()]
    features = np.column_stack(columns)
    return Patients(
        np.nan_to_num(features, nan=0.0),  # what is missing counts as typical
        rows["time"].to_numpy(float),
        rows["status"].to_numpy() == 1,
    )


def train(model: Floats, patients: Patients, learning_rate: float) -> tuple[Floats, float]:
    """Make a step of gradient descent; return the model and the loss of its last row."""
    folds, rows, loss = _folds(patients), model.copy(), 0.0
    for fold, coefficients in enumerate(rows):
        loss, gradient = _cox(coefficients, patients.select(folds != fold))
        coefficients -= learning_rate * gradient
    return rows, loss


def _folds(patients: Patients) -> NDArray[np.int64]:
    """Return the fold of each patient. The model's last row has fold ``FOLDS``, which is empty."""
    return np.arange(len(patients)) % FOLDS


def _cox(coefficients: Floats, patients: Patients) -> tuple[float, Floats]:
    """Return the penalized negative log partial likelihood (Cox 1972), and its gradient.

    Patients are only compared within their hospital, so the hospitals are strata.
    """
    scores = patients.features @ coefficients
    at_risk = patients.days >= patients.days[:, None]  # who was still there when somebody died
    hazards = at_risk * np.exp(scores)
    totals = hazards.sum(axis=1)
    expected = hazards @ patients.features / totals[:, None]
    loss = (np.log(totals) - scores)[
        patients.died
    ].sum() + PENALTY / 2 * coefficients @ coefficients
    gradient = (expected - patients.features)[patients.died].sum(axis=0) + PENALTY * coefficients
    return float(loss), gradient


def test(model: Floats, patients: Patients) -> dict[str, float]:
    """Return the concordance index, from 0 to 1; 0.5 is no better than a guess.

    It is the share of pairs of patients whose order of death the model predicts. A pair counts if
    it is known who lived longer. Without any such pair, there is no index.
    """
    scores = (patients.features * model[_folds(patients)]).sum(axis=1)
    # First index: the patient who died first, and should have the higher score.
    comparable = (patients.days[:, None] < patients.days) & patients.died[:, None]
    concordant = 0.5 + 0.5 * np.sign(scores[:, None] - scores)
    return {"c-index": float(concordant[comparable].mean())} if comparable.any() else {}
