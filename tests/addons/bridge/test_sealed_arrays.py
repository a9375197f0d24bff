"""Random programs of numpy operations give numpy's values on sealed replies, or are refused.

To try more programs, set for example ``FLWR_GOSSIP_TEST_SEEDS=100000``.
"""

import os
from collections import Counter

import pytest

from generated.array_programs import Run, draw, outcome, shortest

PROGRAMS = int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", 600))


def test_a_program_gets_the_values_of_numpy_or_is_refused():
    outcomes = Counter()
    for seed in range(PROGRAMS):
        lines = draw(seed)
        found = outcome(lines, seed)
        assert found in ("equal", "refused"), f"seed {seed}: {shortest(lines, seed)}"
        outcomes[found] += 1
    assert outcomes["equal"] > PROGRAMS / 3  # refusing everything would be right too


@pytest.mark.parametrize(
    "program",
    [
        "a = replies()[0] + replies()[1]; b = a; a += replies()[2]",
        "a = replies()[0] * 1; b = a.astype(a.dtype, copy=False); a += replies()[1]",
        "a = replies()[0] * 1; b = np.sum([a], axis=0); a += replies()[1]; b += replies()[2]",
        "a = sum(replies()) / 3; b = a; a += 1",
        "a = sum(replies()[1:]); next_round(); a += replies()[0]; a += replies()[1]",
        "a = np.mean([[one, one] for one in replies()], axis=0).sum()",
        "a = np.average([start, *replies()], axis=0, weights=[1, 2, 3, 4])",
        "a += replies()[0]; a += replies()[1]",
        "a = (sum(one.flatten() for one in replies()) / 3).reshape(start.shape)",
        "a = np.mean([(one - start).reshape(-1, 1) for one in replies()], axis=0)",
        "a = np.stack([np.expand_dims(np.ravel(one), 0).squeeze() for one in replies()]).sum(0)",
        "a = replies()[0].flatten(); a += replies()[1].ravel(); next_round()",
    ],
)
@pytest.mark.slow
def test_a_program_that_reads_no_single_model_gets_the_values_of_numpy(program):
    for seed in range(40):
        if Run(seed, is_sealed=False).dtype not in ("uint8", "bool"):
            assert outcome(program.split("; "), seed) == "equal", seed


@pytest.mark.parametrize("changed", "ab")
def test_a_change_that_would_reach_a_reshaped_view_is_refused(changed):
    program = ["a = replies()[0]", "b = a.reshape(-1)", f"{changed} += {changed}"]
    assert outcome(program, seed=1) == "refused"
