"""Small random programs of numpy operations, to be run on real replies and on sealed ones.

A program is grown line by line on real arrays, so numpy accepts each of its lines.
"""

import copy
import random
import warnings
from functools import partial, reduce

import numpy as np
from flwr.app import Array

from flwr_gossip.addons.bridge.arrays.patches import sealed_lists_in_numpy
from flwr_gossip.addons.bridge.arrays.sealed import TrainedModels
from flwr_gossip.addons.bridge.arrays.sums import SumOfReplies
from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.server_free.errors import PlanError

NODES = 3
NAMES = ["a", "b", "c", "box[0]", "box[1]"]
NEXT_ROUND = "next_round()"

# In a template, x, y and z are names, r and s are replies, and w is a number.
STARTS = [
    "{x} = np.zeros_like(start)",
    "{x} = np.zeros(start.shape)",
    "{x} = start.copy()",
    "{x} = np.zeros_like({r})",
    "{x} = np.zeros_like({r}, dtype=np.float64)",
    "{x} = {r}",
    "{x} = {w} * {r}",
    "{x} = {r} + {s}",
    "{x} = {r} - start",
    "{x} = 0",
]
ALIASES = [
    "{x} = {y}",
    "{x} = {y}[...]",
    "{x} = {y}[::-1]",
    "{x} = {y}.T.T",
    "{x} = {y}.reshape({y}.shape)",
    "{x} = {y}.flatten()",
    "{x} = np.ravel({y})",
    "{x} = {y}.ravel('F').reshape({y}.shape)",
    "{x} = np.expand_dims({y}, 0).squeeze()",
    "{x} = {r}.reshape(-1, 1)",
    "{x} = np.asarray({y})",
    "{x} = {y}.astype({y}.dtype, copy=False)",
    "{x} = {y}.astype({dtype}, copy=False)",
    "{x} = {y}.astype({dtype})",
    "{x} = {y}.copy()",
    "{x} = np.array({y})",
    "{x} = copy.copy({y})",
    "box = copy.deepcopy(box)",
    "box = [{x}, {y}]",
]
TERMS = [
    "{x} += {r}",
    "{x} += {w} * {r}",
    "{x} += {r} + {s}",
    "{x} = {x} + {r} * {w}",
    "{x} = np.add({x}, {r}, out={x})",
    "np.add({x}, {r}, out={x})",
    "for one in replies(): {x} += one",
    "for one in replies(): {x} += one / 3",
    "for one in replies()[1:]: {x} = {x} + one",
    "for own in box: own += {r}",
]
ARITHMETIC = [
    "{x} += {y}",
    "{x} -= {y}",
    "{x} *= {w}",
    "{x} /= {w}",
    "{x} += 1",
    "{x} = {y} + {z}",
    "{x} = {y} - {z}",
    "{x} = {y} / {w}",
    "{x} = {y} * {z}",
    "{x} = -{y}",
    "{x} = {y} + start.tolist()",
    "np.multiply({y}, {w}, out={x})",
    "np.add({y}, {z}, out={x})",
    "np.clip({x}, -1, 2, out={x})",
    "{x}[...] = {y}",
    "{x}[:1] *= 2",
    "{x}[...] += {y}",
    "{x}.fill(1)",
]
REDUCTIONS = [
    "{x} = sum({rows})",
    "{x} = sum(one.flatten() for one in {rows})",
    "{x} = reduce(np.add, {rows})",
    "{x} = np.sum({rows}, axis=0)",
    "{x} = np.mean({rows}, axis=0)",
    "{x} = np.mean({rows}, 0, {option})",
    "{x} = np.sum({rows}, 0, {option})",
    "{x} = np.mean([[one, one] for one in {rows}], axis=0).sum()",
    "{x} = np.average({rows}, axis=0)",
    "{x} = np.average({rows}, axis=0, weights={weights})",
    "{x} = np.stack({rows}).mean(0)",
    "{x} = np.stack({rows}, 0).sum(axis=0)",
    "{x} = np.average(np.stack({rows}), axis=0, weights={weights})",
    "{x} = np.tensordot({weights}, np.stack({rows}), axes=1)",
    "{x} = (np.stack({rows}) * np.reshape({weights}, (-1,) + (1,) * start.ndim)).sum(0)",
    "{x} = np.sum([{y}], axis=0)",
    "{x}, {y}, {z} = np.stack({rows})",
]
READS = [
    "seen.append(np.array({x}))",
    "seen.append({x}.max())",
    "seen.append(np.nan_to_num({x}))",
    "seen.append(np.zeros({x}.shape, {x}.dtype))",
    NEXT_ROUND,
]
KINDS = [STARTS, ALIASES, ALIASES, TERMS, TERMS, TERMS, ARITHMETIC, REDUCTIONS, READS]

DTYPES = ["float32", "float32", "float64", "float64", "int64", "int32", "uint8", "bool"]
SHAPES = [(), (2,), (2,), (2, 2)]


class Run:
    """The variables of a program, whose replies are real or sealed."""

    def __init__(self, seed, is_sealed):
        self._numbers = np.random.default_rng(seed)
        self.dtype = str(self._numbers.choice(DTYPES))
        self._shape = SHAPES[self._numbers.integers(len(SHAPES))]
        self._is_sealed = is_sealed
        self._refusals = Refusals("Generated")
        self._models = None
        start = self._array()
        self.next_round()
        self._names = {"__name__": "program", "np": np, "copy": copy, "reduce": reduce}
        self._names |= {"start": start, "replies": self.replies, "next_round": self.next_round}
        self._names |= {"a": start.copy(), "b": start.copy(), "c": start.copy(), "seen": []}
        self._names["box"] = [start.copy(), start.copy()]

    def _array(self):
        # No number is so close to an integer that rounding decides a cast.
        whole = self._numbers.integers(0, 2 if self.dtype == "bool" else 200, self._shape)
        return np.array(whole + self._numbers.uniform(0.1, 0.2, self._shape) * (whole > 0)).astype(
            self.dtype
        )

    def next_round(self):
        self._refusals.check()
        if self._models:
            self._models.close()
        self._arrays = [self._array() for _ in range(NODES)]
        form = ("arrays", (("layer", self.dtype, self._shape, 0),))
        forms = dict.fromkeys(range(NODES), form)
        self._models = TrainedModels(1, forms, partial(_mean, self._arrays), self._refusals)

    def replies(self):
        if self._is_sealed:
            return [SumOfReplies.of(self._models.tensors(place)[0]) for place in range(NODES)]
        return [one.copy() for one in self._arrays]

    def execute(self, line):
        with warnings.catch_warnings(action="ignore"):
            exec(line, self._names)

    def values(self):
        """Return the numbers of all that was read, and of each name that shows no single model."""
        self._refusals.check()
        found = {f"seen[{place}]": one for place, one in enumerate(self._names["seen"])}
        for name in NAMES:
            try:
                found[name] = np.array(eval(name, self._names))
            except PlanError:
                self._refusals.first = None
        return found


def _mean(arrays, weights):
    total = sum(weights.values())
    mean = sum(arrays[place] * (weight / total) for place, weight in weights.items())
    return {"layer": Array(np.asarray(mean))}


def _line(draws):
    def name():
        return draws.choice(NAMES[: draws.choice([2, 5])])

    def reply():
        return f"replies()[{draws.randrange(NODES)}]"

    return draws.choice(draws.choice(KINDS)).format(
        x=name(),
        y=name(),
        z=name(),
        r=reply(),
        s=reply(),
        w=draws.choice(["2", "3", "0.25", "np.float64(0.5)", "np.float32(2)", "np.int64(3)", "-1"]),
        dtype=draws.choice(["np.float32", "np.float64", "np.complex128"]),
        rows=draws.choice(["replies()", "tuple(replies())", f"[{name()}, {reply()}, {reply()}]"]),
        weights=draws.choice(["[1, 2, 4]", "[0.5, 0.25, 0.25]", "np.float32([1, 2, 3])"]),
        option=draws.choice(["keepdims=True", "keepdims=False", "dtype=np.float64", "where=True"]),
    )


def draw(seed):
    """Return the lines of a program."""
    draws = random.Random(seed)
    run = Run(seed, is_sealed=False)
    lines = []
    for _ in range(draws.randint(2, 10)):
        lines.append(_line(draws))
        try:
            run.execute(lines[-1])
        except (TypeError, ValueError, IndexError, AttributeError, OverflowError):
            lines.pop()
            run = _after(lines, seed, is_sealed=False)  # the line may have done part of its work
    return lines


def _after(lines, seed, is_sealed):
    run = Run(seed, is_sealed)
    for line in lines:
        run.execute(line)
    return run


def outcome(lines, seed):
    """Return "equal", "refused", or what differs on sealed replies."""
    wanted = _after(lines, seed, is_sealed=False).values()
    try:
        with sealed_lists_in_numpy():
            found = _after(lines, seed, is_sealed=True).values()
    except PlanError as error:
        return "refused" if "(<string>:1)" in str(error) else f"no line in: {error}"
    except Exception as error:
        return repr(error)
    for name, value in found.items():
        if not _is_same(np.asarray(value), np.asarray(wanted[name])):
            return f"{name} is {value!r} instead of {wanted[name]!r}"
    return "equal"


def _is_same(found, wanted):
    if (found.shape, found.dtype) != (wanted.shape, wanted.dtype):
        return False
    if wanted.dtype.kind in "biu":
        return np.array_equal(found, wanted)
    # The nodes add in another order, and the numbers are about 100.
    return np.allclose(found, wanted, rtol=1e-4, atol=1e-2, equal_nan=True)


def shortest(lines, seed):
    """Return a program that differs too, and from which no line can be left out."""
    for place in range(len(lines)):
        fewer = lines[:place] + lines[place + 1 :]
        try:
            differs = outcome(fewer, seed) not in ("equal", "refused")
        except (TypeError, ValueError, IndexError, AttributeError, OverflowError):
            continue
        if differs:
            return shortest(fewer, seed)
    return lines
