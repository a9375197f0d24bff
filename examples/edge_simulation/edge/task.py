"""The model, the data, training and testing; independent of Flower."""

from functools import cache

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import nn

NUM_TEST = 400


def make_net(width):
    """Return a network with one hidden layer: 64 pixels to 10 digits."""
    hidden = [nn.Linear(64, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Dropout(0.1)]
    return nn.Sequential(*hidden, nn.Linear(width, 10))


@cache
def load_tensors():
    """Return scikit-learn's digits in a fixed random order; nothing is downloaded."""
    digits = load_digits()
    order = np.random.default_rng(0).permutation(len(digits.target))
    images = torch.tensor(digits.data[order] / 16, dtype=torch.float32)
    return images, torch.tensor(digits.target[order])


def load_data(device, size, seed):
    """Return the images and labels of a device, mostly of a few digits; devices share images."""
    images, labels = load_tensors()
    rng = np.random.default_rng([seed, device])
    weights = rng.dirichlet(np.full(10, 0.5))[labels[NUM_TEST:].numpy()]
    rows = NUM_TEST + rng.choice(len(weights), size, p=weights / weights.sum())
    return images[rows], labels[rows]


def train(net, images, labels, steps, lr):
    """Train on a device's images; return the last loss."""
    optimizer = torch.optim.SGD(net.parameters(), lr=lr)
    net.train()
    for _ in range(steps):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(net(images), labels)
        loss.backward()
        optimizer.step()
    return loss.item()


@torch.no_grad()
def test(net):
    """Return the accuracy on the images that no device has."""
    images, labels = load_tensors()
    net.eval()
    return (net(images[:NUM_TEST]).argmax(dim=1) == labels[:NUM_TEST]).float().mean().item()
