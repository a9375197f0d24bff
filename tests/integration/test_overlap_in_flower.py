"""The option ``overlap`` gives the numbers of its formula in Flower's runtimes."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from common.reference import overlap
from harness.local_flower import SuperLink, superlink, supernodes
from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import CLOSE, Case, play

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.timeout(900)]

OPTIONS = {"overlap": True, "momentum": 0.9, "rounds_per_message": 3, "fraction_evaluate": 0.0}
CASE = Case("overlap", "gossip", {**OPTIONS, "peer_timeout": 60.0}, rounds=6)


def check(link: SuperLink) -> None:
    played = play(link, [CASE], timeout_s=700.0)
    assert not played.errors
    outcome = played.outcomes[CASE.name]
    assert not outcome.failures and not outcome.missing_models
    z = overlap(outcome.plan, to_vector(initial(CASE.size)), local_update, CASE.rounds, 0.9)
    np.testing.assert_allclose(outcome.arrays, z.mean(axis=0), **CLOSE)


def test_on_supernodes() -> None:
    with superlink() as link, supernodes(link, 2, peers=True):
        check(link)


def test_in_a_simulation(simulation: Callable[[int], SuperLink]) -> None:
    check(simulation(4))
