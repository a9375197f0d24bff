"""A small version of the comparison in ``benchmarks/robust.py``."""

from __future__ import annotations

import pytest

import robust

pytestmark = pytest.mark.slow


def test_random_numbers_ruin_plain_averages_only():
    plain, clipped = (
        robust.accuracy(1.0, "noise", seed=0, rounds=5, options=options)
        for options in ({"topology": "random-regular:4"}, {"robust": 1})
    )
    assert plain < 0.6
    assert clipped > 0.8
