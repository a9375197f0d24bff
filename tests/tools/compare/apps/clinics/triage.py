"""A small MLP that sorts patients into four groups by 48 lab values, and generated patients."""

from functools import cache

import numpy as np

LAB_VALUES = 48
HIDDEN = 192
GROUPS = 4
ALL_PATIENTS = 100_000
MAX_PATIENTS = 500


@cache
def load_patients(clinic, num_clinics):
    """Return a clinic's training set and test set. Only its lab's small bias sets it apart."""
    profiles = np.random.default_rng(40).normal(0, 0.4, (GROUPS, LAB_VALUES))
    rng = np.random.default_rng([41, clinic])
    count = int(min(ALL_PATIENTS / num_clinics, MAX_PATIENTS) * rng.uniform(0.5, 1.5))
    groups = rng.integers(GROUPS, size=count)
    lab_bias = rng.normal(0, 0.05, LAB_VALUES)
    values = rng.normal(profiles[groups] + lab_bias).astype(np.float32)
    split = count * 7 // 10
    return (values[:split], groups[:split]), (values[split:], groups[split:])


def new_model():
    rng = np.random.default_rng(42)
    layers = [
        rng.normal(0, LAB_VALUES**-0.5, (LAB_VALUES, HIDDEN)),
        np.zeros(HIDDEN),
        rng.normal(0, HIDDEN**-0.5, (HIDDEN, GROUPS)),
        np.zeros(GROUPS),
    ]
    return [layer.astype(np.float32) for layer in layers]


def run_model(model, values):
    hidden = np.tanh(values @ model[0] + model[1])
    scores = np.exp(hidden @ model[2] + model[3])
    return hidden, scores / scores.sum(axis=1, keepdims=True)


def gradients(model, values, groups):
    hidden, error = run_model(model, values)
    error[np.arange(len(groups)), groups] -= 1
    error /= len(groups)
    back = (error @ model[2].T) * (1 - hidden**2)
    return [values.T @ back, back.sum(axis=0), hidden.T @ error, error.sum(axis=0)]
