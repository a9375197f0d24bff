"""The roles of a model's arrays, which algorithms, codecs, mixing and validation all ask.

The ServerApp decides them from the initial arrays and sends them with every request. So all nodes
decide alike, in every runtime and after a resume. Two things cannot be known in advance. For them,
each node applies a rule that depends only on the array at hand:

- An array is a constant for as long as it has its initial bits.
- Weights without a negative number at first may be a variance with an unusual name. While the
  training keeps them so, neither an algorithm nor a codec takes them to zero or below.

Roles are guesses unless the user gives them. So a run that only does what Flower's strategy would
does not use them (:func:`as_at_a_server`), and other runs watch the arrays that are in doubt.

The guesses:

- "statistics": ``running_mean``, ``moving_variance``, ``var``, ``std``, the observers of
  quantization-aware training, and the like. In a list, two vectors where PyTorch, Keras or Flax put
  those of BatchNorm.
- "optimizer": the records in ``travelling``, and names such as ``optimizer.*`` and ``exp_avg_sq``.
- "counters": bools, integers in ``travelling``, and single numbers with names such as ``step`` and
  ``num_batches_tracked``.
- "constants": arrays with an infinity, the lowest number of their dtype, or -1e9 and below.

Algorithms and codecs recognize unchanged arrays by their CRC-32. So with a chance of one in four
billion, a changed array misses the algorithm's step for one round. Arrays in float16 are added up
in float32, and then rounded.

Without a codec, an algorithm or ``robust``, Gossip and Teleportation with ``strategy=`` average all
arrays, including integer counters, which can then become floats.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import groupby
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import ModelError, PlanError

from .models import SEPARATOR, Model, check_finite, same_bits
from .serialization import crc32

Array = NDArray[Any]


class Role(StrEnum):
    """The role of an array. Algorithms change only weights, and codecs round only them freely."""

    WEIGHTS = "weights"
    STATISTICS = "statistics"
    OPTIMIZER = "optimizer"
    COUNTERS = "counters"
    CONSTANTS = "constants"


_OPTIMIZER = re.compile(
    r"(^|[./])(optimizer|opt_state|adamw?)[./]|(exp_avg(_sq)?|momentum_buffer)$", re.I
)
_STATISTICS = re.compile(
    r"(running|moving)_(mean|var|variance|std)$|(min|max)_val$|batch_stats"
    r"|(fake_quant|activation_post_process)\.(scale|eps)$"
)
_VARIANCE = re.compile(
    r"(^|[._/'])(?<!log_)(var|variance|std|stddev|cov|covariance)s?_?('])?([./]value)?$", re.I
)
_COUNTER = re.compile(r"(^|[._/])(num_batches_tracked|iterations?|steps?|count(er)?s?|n_iter)_?$")
_OF_A_LIBRARY = re.compile(r"(exp_avg(_sq)?|momentum_buffer|num_batches_tracked)$")
_PARAMETER = re.compile(r"(weight|bias|kernel|gamma|beta)$|^[wWb]\d*$")
_SIGNED = re.compile(r"^.$|^[\d_]+$|:0$|bias|coef|intercept|theta|log|mean")

_NORMALIZATION = re.compile(r".P$|(?<=[ZN]).P|ZP(?=ZP)")
"""Finds a mean and a variance among consecutive vectors of one length; see :func:`_sign`.

They end such a run (PyTorch, Keras), follow the layer's shift, or come in pairs (Flax). The scale
of LayerNorm is positive too, but comes right after one bias and is followed by another.
"""

_BATCH_NORM = [Role.STATISTICS, Role.STATISTICS, Role.COUNTERS]

_MASKED = -1e9
"""Attention masks have such numbers, or the lowest one of their dtype. Weights do not."""

_MANY = 8
_SAMPLE = 64


@dataclass(frozen=True, slots=True)
class Handling:
    """The arrays of one model that a codec must treat differently from the others.

    Attributes
    ----------
    exact : frozenset of str
        Those that are sent as they are.
    unchanged : frozenset of str
        Those that are compressed only if no bit changes.
    fragile : frozenset of str
        Those that are compressed only if each of their numbers keeps its sign and about its size.
    tied : mapping of str to str
        Name -> an earlier array with the same bits, from which it must not come to differ.
    initial : frozenset of str
        Those of ``unchanged`` that seem to have their initial bits. They are not compressed, so
        that the message can omit them.
    """

    exact: frozenset[str] = frozenset()
    unchanged: frozenset[str] = frozenset()
    fragile: frozenset[str] = frozenset()
    tied: Mapping[str, str] = field(default_factory=dict)
    initial: frozenset[str] = frozenset()


class Roles(msgspec.Struct, frozen=True, omit_defaults=True):
    """The roles of the arrays of a run; :func:`find_roles` returns them.

    Attributes
    ----------
    found : dict of str to Role
        The role of each array of the model. One that is not listed has that of its name and dtype.
    checksums : dict of str to (int, int)
        The CRC-32 of a sample of each initial array, and of all of it.
    positive : frozenset of str
        The weights that may be variances.
    infinities : dict of str to tuple of int
        The signs of the infinities in the initial arrays that have some. They may keep them.
    travelling : tuple of str
        The records that travel beside the model. Their arrays are optimizer state or counters.
    growing : dict of str to int
        The initial lengths of vectors that get their real ones in the first training, as those of
        the observers in quantization-aware training do.
    named : frozenset of str
        The arrays whose roles the user has given by their full names.
    watched : frozenset of str
        The arrays whose checksums the nodes report, since a change calls for a warning.
    """

    found: dict[str, Role] = {}
    checksums: dict[str, tuple[int, int]] = {}
    positive: frozenset[str] = frozenset()
    infinities: dict[str, tuple[int, ...]] = {}
    travelling: tuple[str, ...] = ()
    growing: dict[str, int] = {}
    named: frozenset[str] = frozenset()
    watched: frozenset[str] = frozenset()

    def of(self, name: str, array: Array) -> Role:
        """Return the role of an array. An algorithm's state has that of the array it is for."""
        record, _, plain = name.rpartition(SEPARATOR)
        if record in self.travelling:
            is_float = array.dtype.kind in "fc"
            return Role.OPTIMIZER if is_float and array.size > 1 else Role.COUNTERS
        if (role := self.found.get(plain)) is not None:
            return role
        return _by_name(plain) if array.dtype.kind in "fc" else Role.COUNTERS

    def is_averaged(self, name: str, array: Array) -> bool:
        """Return False for an array of which each slot keeps its own: bools and whole counters."""
        kind = array.dtype.kind
        return kind in "fc" or (kind != "b" and self.of(name, array) != Role.COUNTERS)

    def averaged_integers(self, model: Model) -> list[str]:
        """Return the names of the integer arrays whose mean is rounded."""
        integers = (name for name, array in model.items() if array.dtype.kind in "iu")
        return [name for name in integers if self.is_averaged(name, model[name])]

    def is_trained(self, name: str, array: Array) -> bool:
        """Return True for an array with which algorithms compute: weights that are no integers."""
        return array.dtype.kind in "fc" and self.of(name, array) == Role.WEIGHTS

    def is_unchanged(self, name: str, array: Array) -> bool:
        """Return whether an array has its initial bits. For most others, a sample shows it."""
        known = self.checksums.get(name)
        return known is not None and known[0] == _sampled(array) and known[1] == checksum(array)

    def watched_checksums(self, model: Model) -> dict[str, int]:
        """Return the CRC-32 of each watched array of a model."""
        return {name: checksum(model[name]) for name in sorted(self.watched)}

    def handling(self, model: Model, frozen: Collection[str] = ()) -> Handling:
        """Return what a codec must observe for a model and the records beside it.

        ``frozen`` are arrays that the last training has not changed, although an earlier one has.
        """
        exact, unchanged, fragile = set[str](), set[str](), set[str]()
        initial: set[str] = set()
        tied: dict[str, str] = {}
        first: dict[object, str] = {}
        for name, array in model.items():
            role = self.of(name, array)
            if role not in (Role.WEIGHTS, Role.OPTIMIZER):
                exact.add(name)
                continue
            if self.is_unchanged(name, array):
                unchanged.add(name)
                initial.add(name)
                continue
            if name in frozen:
                unchanged.add(name)
            if role == Role.OPTIMIZER or self.is_positive(name, array):
                fragile.add(name)
            record, _, plain = name.rpartition(SEPARATOR)
            if plain in self.checksums:
                # Equal initial arrays prove nothing: many layers begin as copies of one.
                other = first.setdefault((record, self.checksums[plain], _sampled(array)), name)
                if other != name and same_bits(array, model[other]):
                    tied[name] = other
        return Handling(
            frozenset(exact), frozenset(unchanged), frozenset(fragile), tied, frozenset(initial)
        )

    def is_positive(self, name: str, array: Array) -> bool:
        """Return whether an array may be a variance, although its role is not that of one."""
        may_be = name in self.positive or self.of(name, array) == Role.OPTIMIZER
        return may_be and array.dtype.kind == "f" and bool(array.min(initial=0) >= 0)

    def unprotected(self, model: Model) -> list[str]:
        """Return the named weights that begin as too few zeros to tell a variance from a bias."""
        return [
            name
            for name, array in model.items()
            if self.is_trained(name, array) and 0 < array.size < _MANY and not array.any()
            if not (name in self.named or _PARAMETER.search(name) or _SIGNED.search(name))
        ]

    def kept_positive(self, name: str, moved: Array, valid: Array) -> Array:
        """Return ``moved`` itself, or a copy with numbers of ``valid`` for an invalid variance."""
        if not self.is_positive(name, valid):
            return moved
        is_invalid = (moved <= 0) & (moved != valid)
        return np.where(is_invalid, valid, moved) if is_invalid.any() else moved

    def measured(self, model: Model) -> dict[str, Array]:
        """Return the arrays by which the distance between models is measured, as real floats."""
        return {
            name: _real(array)
            for name, array in model.items()
            if self.is_averaged(name, array)
            and self.of(name, array) != Role.CONSTANTS
            and (array.size != 1 or self.of(name, array) != Role.COUNTERS)
            and name not in self.infinities
        }

    def aliases(
        self, model: Model, names: Collection[str], private: Collection[str]
    ) -> Iterator[tuple[str, str]]:
        """Yield those of ``names`` that equal weights that are not ``private``, with the latter."""
        for name in names:
            array = model[name]
            # Vectors of one repeated number are equal by chance.
            if not array.size or (array.ndim < 2 and (array == array.flat[0]).all()):
                continue
            for alias, other in model.items():
                if alias in private or alias in self.named or self.of(alias, other) != Role.WEIGHTS:
                    continue
                if same_bits(array, other) or same_bits(array.T, other):
                    yield name, alias

    def is_placeholder(self, name: str, array: Array) -> bool:
        """Return whether a growing vector still has its initial length."""
        return name in self.growing and array.size == self.growing[name]

    def ungrown(self, model: Model) -> Model:
        """Return a model whose growing vectors have their initial lengths, to check its shapes."""
        grown = (name for name in self.growing if name in model and model[name].ndim == 1)
        return {**model, **{n: np.empty(self.growing[n], model[n].dtype) for n in grown}}

    def check_values(self, model: Model, whose: str) -> None:
        """Raise ``ModelError`` for NaN, and for infinities that the initial array does not have."""
        finite = {}
        for name, array in model.items() if self.infinities else ():
            record, _, plain = name.rpartition(SEPARATOR)  # an algorithm's state may have them too
            if plain in self.infinities and record not in self.travelling:
                finite[name] = array[~np.isin(array, np.multiply(self.infinities[plain], np.inf))]
        check_finite({**model, **finite} if finite else model, whose)


BY_NAME = Roles()
"""The roles if no initial arrays are known."""

ALL_WEIGHTS = Handling()


def check_option(roles: object) -> dict[str, str]:
    """Return the option ``roles`` as a dict; raise ``PlanError`` if it is invalid."""
    allowed = [role.value for role in Role]
    if not isinstance(roles, Mapping) or not all(
        isinstance(pattern, str) and role in allowed for pattern, role in roles.items()
    ):
        raise PlanError(
            f"roles must be a dict that maps names or patterns to one of {', '.join(allowed)}, "
            f"such as {{'*.sigma': 'statistics'}}, got {roles!r}."
        )
    return {pattern: str(role) for pattern, role in roles.items()}


def matching(option: str, pattern: str, model: Model) -> list[str]:
    """Return the names that match a pattern of an option; raise ``PlanError`` if none does."""
    if names := [name for name in model if fnmatchcase(name, pattern)]:
        return names
    raise PlanError(
        f"{option} has {pattern!r}, which matches no array of the model; its arrays are "
        f"{', '.join(list(model)[:20])}."
    )


def chosen_roles(model: Model, given: Mapping[str, str]) -> dict[str, Role]:
    """Return the role of each array that a pattern of the option ``roles`` matches."""
    return {n: Role(role) for key, role in given.items() for n in matching("roles", key, model)}


def find_roles(model: Model, given: Mapping[str, str], travelling: Sequence[str] = ()) -> Roles:
    """Return the roles of the initial arrays, by their names, dtypes, values and order.

    ``given`` is the option ``roles``; of its patterns, the last one that matches decides. Raises
    ``PlanError`` for a pattern that matches no array, and ``ModelError`` for NaN.
    """
    found = {name: _by_itself(name, array) for name, array in model.items()}
    growing = _growing(model)
    observed = ((name, Role.STATISTICS) for name in growing)
    for name, role in (*_by_order(model), *observed):
        if found[name] == Role.WEIGHTS:
            found[name] = role
    chosen = chosen_roles(model, given)
    floats = {name: array for name, array in model.items() if array.dtype.kind == "f"}
    infinities = {
        name: tuple(sign for sign in (-1, 1) if (array == sign * np.inf).any())
        for name, array in floats.items()
        if np.isinf(array).any()
    }
    for name in infinities:
        if chosen.get(name) in (Role.WEIGHTS, Role.OPTIMIZER):
            raise ModelError(
                f"initial_arrays has infinite values in {name!r}, with which algorithms and codecs "
                f"cannot compute: give it the role 'constants', not '{chosen[name]}'."
            )
    roles = Roles(
        found=found | chosen,
        checksums={name: (_sampled(array), checksum(array)) for name, array in model.items()},
        positive=frozenset(n for n in floats if n not in chosen and _may_be_variance(n, model[n])),
        infinities=infinities,
        travelling=tuple(travelling),
        growing=growing,
        named=frozenset(given.keys() & model.keys()),
    )
    roles.check_values(model, "initial_arrays")
    return roles


def in_doubt(model: Model, roles: Roles, chosen: Collection[str]) -> set[str]:
    """Return the arrays that are no weights by a guess which no library's convention confirms."""
    names = list(model)
    doubted = {name for name in names if roles.found[name] != Role.WEIGHTS and name not in chosen}
    for place, name in enumerate(names):
        if _STATISTICS.search(name.removesuffix(":0")) or _OF_A_LIBRARY.search(name):
            doubted.discard(name)
        # In a list, only PyTorch's BatchNorm has a counter right after a mean and a variance.
        three = names[max(0, place - 2) : place + 1]
        if name[-1:].isdigit() and [roles.found[one] for one in three] == _BATCH_NORM:
            doubted.difference_update(three)
    return doubted - roles.infinities.keys() - roles.growing.keys()


def as_at_a_server(model: Model, roles: Roles, chosen: Collection[str]) -> Roles:
    """Return the roles with which a server optimizer steps all arrays, as Flower's does.

    Left out are the arrays with ``chosen`` roles, and those with which Flower could not compute.
    ``positive`` then has the presumed variances, which are only watched.
    """
    stepped = model.keys() - chosen - roles.infinities.keys() - roles.growing.keys()
    floats = {name for name in stepped if model[name].dtype.kind in "fc"}
    statistics = (name for name in floats if roles.found[name] == Role.STATISTICS)
    variances = frozenset(name for name in statistics if model[name].min(initial=1) > 0)
    found = roles.found | dict.fromkeys(sorted(floats), Role.WEIGHTS)
    return msgspec.structs.replace(roles, found=found, positive=variances)


@lru_cache(maxsize=4096)
def _by_name(name: str) -> Role:
    """Return the role of a float array, as far as its name tells."""
    if _COUNTER.search(name):
        return Role.COUNTERS
    if _STATISTICS.search(name.removesuffix(":0")):
        return Role.STATISTICS
    return Role.OPTIMIZER if _OPTIMIZER.search(name) else Role.WEIGHTS


def _by_itself(name: str, array: Array) -> Role:
    kind, role = array.dtype.kind, _by_name(name)
    if kind == "b":
        return Role.COUNTERS
    if kind in "iu":  # a table of counts is no step counter
        return Role.WEIGHTS if role == Role.COUNTERS and array.size > 1 else role
    if kind == "f" and role in (Role.WEIGHTS, Role.OPTIMIZER) and array.size:
        lowest = float(array.min())
        if lowest <= max(_MASKED, float(np.finfo(array.dtype).min)) or array.max() == np.inf:
            return Role.CONSTANTS
        if lowest >= 0 and _VARIANCE.search(name):
            return Role.STATISTICS
    return role


def _by_order(model: Model) -> Iterator[tuple[str, Role]]:
    """Yield the statistics and counters that only their neighbours in the model reveal."""
    names = list(model)
    for place, name in enumerate(names[1:]):
        before = names[place]
        is_mean = "mean" in before and model[before].shape == model[name].shape
        if is_mean and _VARIANCE.search(name):
            yield before, Role.STATISTICS
        # Flax NNX sorts the arrays of BatchNorm by name, so that the scale comes between the two.
        mean = "mean".join(name.rsplit("var", 1))
        if mean != name and mean in model and _by_itself(name, model[name]) == Role.STATISTICS:
            yield mean, Role.STATISTICS
    # A list has numbers for names. With other names, the order would mislead more than it tells.
    start = 0
    for shape, group in groupby(names, key=lambda name: model[name].shape):
        run = list(group)
        start += len(run)
        if len(shape) != 1 or not all(name[-1:].isdigit() for name in run):
            continue
        signs = "".join(_sign(model[name]) for name in run)
        if layers := re.match("Z?((ZZPP)+)", signs):  # NNX: shift, mean, scale, variance
            yield from ((name, Role.STATISTICS) for name in run[slice(*layers.span(1))][1::2])
            continue
        for pair in _NORMALIZATION.finditer(signs):
            yield from ((name, Role.STATISTICS) for name in run[pair.start() : pair.end()])
            if pair.end() == len(run) and start < len(names) and model[names[start]].ndim == 0:
                yield names[start], Role.COUNTERS  # FedAvg turns that of BatchNorm into a float


def _growing(model: Model) -> dict[str, int]:
    """Return the lengths of two empty vectors in a row, and of up to three numbers before them.

    These are an observer's minima and maxima, after the scale, the zero point and an epsilon.
    """
    names = list(model)
    shapes = "".join({(0,): "0", (1,): "1"}.get(model[name].shape, "-") for name in names)
    runs = (names[run.start() : run.end()] for run in re.finditer("1{0,3}00", shapes))
    return {name: model[name].size for run in runs for name in run}


def _may_be_variance(name: str, array: Array) -> bool:
    """Return whether an array has no negative number, and too many to stay so by chance."""
    if _PARAMETER.search(name) or not array.size or array.min() < 0:
        return False
    return array.size >= _MANY or bool((array == 1).all())


def _sign(array: Array) -> str:
    """Return Z for floats that are all zero, P for others without a negative one, and else N."""
    if array.dtype.kind != "f" or array.min(initial=0) < 0:
        return "N"
    return "P" if array.any() else "Z"


def _real(array: Array) -> Array:
    if array.dtype.kind == "c":
        return np.ascontiguousarray(array).view(array.real.dtype)
    return array if array.dtype.kind == "f" else array.astype(np.float32)


def _sampled(array: Array) -> int:
    return crc32(array.flat[:: array.size // _SAMPLE | 1].tobytes())


def checksum(array: Array) -> int:
    """Return the CRC-32 of an array's numbers."""
    return crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
