"""Programs get the results that each release gave them; ``small_programs.py`` recorded these."""

import json
import math
import re
from functools import cache

import pytest

from compatibility.small_programs import RESULTS, result_of

RECORDED = {file.stem: json.loads(file.read_text()) for file in sorted(RESULTS.glob("*.json"))}

CHANGED = [  # patterns for the version, the program, and the start of a path in its result
    # These depend on the protocol, and on the last bits of an average.
    ("", "", r"\.traffic\.bytes_|\.digest"),
    # See "From version 0.1" in UPGRADING.md.
    ("3513077", "ring", r"\.evaluate_metrics_clientapp/4"),
    ("3513077", "teleportation", r"\.evaluate_metrics_clientapp/\d"),
    # Only the node that computes an ordered mean misses a model, and drawn nodes are sorted.
    ("42b278d", "failure", r"\.missing_models|\.losses"),
    ("42b278d", "seed", r"\.class|\.plan(\.schedule)?\.active\(\)|\.plan\.schedule\.seed"),
    # In these, that release had departed from the one before.
    ("1f0f9b4", "frozen", ""),
    ("1f0f9b4", "^fed|^subclass", r"\.class|\.verdict\.num_compared"),
]


def differences(then, now, path=""):
    """Yield the paths at which a program reads something else than before."""
    if isinstance(then, dict) and isinstance(now, dict):
        may_grow = path == ".consensus_distance" or any(key.startswith(".") for key in now)
        for key in then if may_grow else then | now:
            inner = path + key if key.startswith(".") else f"{path}/{key}"
            yield from differences(then.get(key, "absent"), now.get(key, "absent"), inner)
    elif isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        for place, pair in enumerate(zip(then, now, strict=True)):
            yield from differences(*pair, f"{path}/{place}")
    elif isinstance(then, float) and isinstance(now, float):
        if not math.isclose(then, now, rel_tol=1e-6, abs_tol=1e-12):
            yield f"{path} was {then}, and is {now}"
    elif without_lines(then) != without_lines(now):
        yield f"{path} was {then}, and is {now}"


def without_lines(value):
    return re.sub(r"small_programs\.py\D+\d+", "", repr(value))


today = cache(result_of)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # old members are read too
@pytest.mark.parametrize(("version", "name"), [(v, n) for v in RECORDED for n in RECORDED[v]])
def test_a_program_gets_the_whole_result_of_its_release(version, name):
    changed = [path for v, n, path in CHANGED if re.search(v, version) and re.search(n, name)]
    found = differences(RECORDED[version][name], today(name))
    assert [one for one in found if not any(re.match(path, one) for path in changed)] == []
