"""A linear classifier of scikit-learn, its conversion from and to arrays, and the data."""

from functools import cache

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import SGDClassifier

DIGITS = np.arange(10)


def initial_arrays():
    """Return coefficients (10, 64) and intercepts (10,), float64."""
    return [np.zeros((10, 64)), np.zeros(10)]


def make_model(arrays, learning_rate=0.01):
    """Return a logistic regression with these coefficients, ready for further training."""
    model = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=learning_rate)
    model.coef_, model.intercept_ = (array.copy() for array in arrays)
    model.classes_ = DIGITS  # including digits that this node has never seen
    return model


@cache
def load_data(partition_id, num_partitions):
    """Return the training images and labels of a node, then the common test images and labels.

    Most nodes train on only two of the ten digits: their part is a slice of all images, sorted by
    label. The first 360 images are for testing.
    """
    digits = load_digits()
    images, labels = digits.data / 16, digits.target
    order = 360 + np.argsort(labels[360:], kind="stable")
    rows = np.array_split(order, num_partitions)[partition_id]
    return images[rows], labels[rows], images[:360], labels[:360]
