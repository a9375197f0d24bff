"""A small version of the comparison in ``benchmarks/slow_links.py``."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest
from rich.console import Console

import slow_links
from flwr_gossip.server_free.arrays import parts


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("no_small_arrays")
def test_methods_get_the_same_time_and_make_as_many_rounds_as_fit(tmp_path, monkeypatch):
    from mnist1d import data

    few = data.get_dataset_args()
    few.num_samples = 500
    monkeypatch.setattr(data, "get_dataset_args", lambda: few)
    monkeypatch.setattr(
        slow_links, "load", cache(slow_links.load.__wrapped__)
    )  # a cache of its own
    monkeypatch.setattr(slow_links, "NUM_NODES", 24)
    for name in ("PARAMETERS", "BYTES_PER_S"):  # a transfer takes the same time
        monkeypatch.setattr(slow_links, name, getattr(slow_links, name) // 5)
    for name in ("MIN_PART_BYTES", "MIN_SAVED_BYTES"):  # a model has as many parts
        monkeypatch.setattr(parts, name, getattr(parts, name) // 5)
    monkeypatch.setattr(slow_links, "train", cache(slow_links.train))
    rows = slow_links.methods("mnist1d")
    rows = {
        name: replace(rows[name], seconds=15.0, learning_rate=0.1) for name in slow_links.QUICK[1:]
    }
    console = Console(record=True, width=140)
    console.print(slow_links.compare(rows, [0.1], 1, tmp_path / "results", workers=1))
    # A round takes 0.1 s of training and, per model, 3.4 s or, with int8, 0.9 s. An average
    # in parts moves 15/8 models, at four fifths of the rate. The last one has no codec.
    rounds = {name: slow_links.train(row).rounds for name, row in rows.items()}
    assert list(rounds.values()) == [4, 4]
    table = console.export_text()
    assert all(name in table for name in rows)
    assert len((tmp_path / "results").read_text().splitlines()) == 2 * (1 + 2 + 1)
