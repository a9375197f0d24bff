"""Classifies a model's arrays as weights, statistics, optimizer state, counters or constants.

This *role* decides how algorithms, codecs, mixing and validation treat an array. For example, a
BatchNorm variance must not be pushed below zero by momentum or rounding.

The ServerApp assigns the roles from the initial arrays and sends them with every request. So all
nodes agree, in every runtime and after a resume. Two things cannot be known in advance. For them,
each node applies a rule that depends only on the array at hand:

- An array is a constant for as long as it has its initial bits.
- Weights that start without a negative number may be a variance with an unusual name. While
  training keeps them non-negative, neither an algorithm nor a codec takes them to zero or below.

Roles are guessed (:func:`guess_roles`) unless the user sets the option ``roles``. So a run that
only does what Flower's strategy would do ignores them (:func:`as_at_a_server`).

Algorithms and codecs recognize unchanged arrays by their CRC-32. So with a chance of one in four
billion, a changed array misses the algorithm's step for one round. Arrays in float16 are added up
in float32, and then rounded.

Without an algorithm or ``robust``, Gossip and Teleportation with ``strategy=`` average all arrays,
including bools and integer counters, which can then become floats.
"""

from __future__ import annotations

import re
from collections import Counter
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
    """An array's role. Algorithms change only weights, and codecs round only weights freely."""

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
_LIBRARY_NAME = re.compile(r"(exp_avg(_sq)?|momentum_buffer|num_batches_tracked)$")
_PARAMETER = re.compile(r"(weight|bias|kernel|gamma|beta)$|^[wWb]\d*$")
_SIGNED = re.compile(r"^.$|^[\d_]+$|:0$|bias|coef|intercept|theta|log|mean")

_NORMALIZATION = re.compile(r".P$|(?<=[ZN]).P|ZP(?=ZP)")
"""Finds a mean and a variance in the :func:`_sign` letters of consecutive vectors of one length.

The pair ends such a sequence (PyTorch, Keras), follows the layer's shift, or precedes another pair
(Flax). The scale of LayerNorm is positive too, but comes right after one bias and is followed by
another.
"""

_BATCH_NORM = [Role.STATISTICS, Role.STATISTICS, Role.COUNTERS]

_MASKED = -1e9
"""Attention masks have numbers this low, or the minimum of their dtype. Weights do not."""

_MIN_VARIANCE_SIZE = 8
_SAMPLE_SIZE = 64


@dataclass(frozen=True, slots=True)
class Handling:
    """The arrays of one model that a codec must not round like ordinary weights.

    Attributes
    ----------
    exact : frozenset of str
        Arrays that are never compressed.
    unchanged : frozenset of str
        Arrays that are compressed only if that is lossless.
    fragile : frozenset of str
        Arrays that are compressed only if each number keeps its sign and roughly its magnitude.
    tied : mapping of str to str
        Name -> an earlier array with the same bits. The two must stay equal.
    initial : frozenset of str
        The ``unchanged`` arrays that seem to have their initial bits. They are not compressed, so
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
        The role of each array of the model. An unlisted array's role follows from its name and
        dtype.
    checksums : dict of str to (int, int)
        For each initial array, the CRC-32 of a sample and of the whole array.
    positive : frozenset of str
        The weights that may be variances.
    infinities : dict of str to tuple of int
        The signs of the infinities in the initial arrays that have some. They may keep them.
    travelling : tuple of str
        The extra records that are sent with the model. Their arrays are optimizer state or
        counters.
    growing : dict of str to int
        The initial lengths of vectors that get their real lengths in the first local update, such
        as the observers' vectors in quantization-aware training.
    named : frozenset of str
        The arrays whose roles the user has given by their full names.
    allows_log_zero : bool
        Whether any array of the model may have -inf, the logarithm of zero, which a mean keeps.
    small : int
        The size up to which no codec rounds an array, as that would save next to nothing.
    unguided : int
        The size up to which a masked sum gives all numbers of an array the limbs of its smallest.
    """

    found: dict[str, Role] = {}
    checksums: dict[str, tuple[int, int]] = {}
    positive: frozenset[str] = frozenset()
    infinities: dict[str, tuple[int, ...]] = {}
    travelling: tuple[str, ...] = ()
    growing: dict[str, int] = {}
    named: frozenset[str] = frozenset()
    allows_log_zero: bool = False
    small: int = 0
    unguided: int = 0

    def of(self, name: str, array: Array) -> Role:
        """Return an array's role. An algorithm's state has the role of the array it belongs to."""
        record, _, bare = name.rpartition(SEPARATOR)
        if record in self.travelling:
            is_float = array.dtype.kind in "fc"
            return Role.OPTIMIZER if is_float and array.size > 1 else Role.COUNTERS
        if (role := self.found.get(bare)) is not None:
            return role
        return _by_name(bare) if array.dtype.kind in "fc" else Role.COUNTERS

    def is_averaged(self, name: str, array: Array) -> bool:
        """Return False for bools and integer counters, of which each slot keeps its own copy."""
        kind = array.dtype.kind
        return kind in "fc" or (kind != "b" and self.of(name, array) != Role.COUNTERS)

    def averaged_integers(self, model: Model) -> list[str]:
        """Return the names of the integer arrays whose mean is rounded, as they are not floats."""
        integers = (name for name, array in model.items() if array.dtype.kind in "iu")
        return [name for name in integers if self.is_averaged(name, model[name])]

    def is_trained(self, name: str, array: Array) -> bool:
        """Return whether algorithms may update an array, which holds for non-integer weights."""
        return array.dtype.kind in "fc" and self.of(name, array) == Role.WEIGHTS

    def is_unchanged(self, name: str, array: Array) -> bool:
        """Return whether an array has its initial bits. A sample rules out most changed arrays."""
        crcs = self.checksums.get(name)
        return crcs is not None and crcs[0] == _sample_crc(array) and crcs[1] == checksum(array)

    def handling(self, model: Model, frozen: Collection[str] = ()) -> Handling:
        """Return the arrays of a model and its extra records that a codec must treat specially.

        ``frozen`` names arrays that the last local update has not changed, but an earlier one has.
        """
        exact, unchanged, fragile = set[str](), set[str](), set[str]()
        initial: set[str] = set()
        tied: dict[str, str] = {}
        first_of: dict[object, str] = {}
        for name, array in model.items():
            role = self.of(name, array)
            if array.size <= self.small:
                exact.add(name)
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
            record, _, bare = name.rpartition(SEPARATOR)
            if bare in self.checksums:
                # Equal initial arrays prove nothing: many layers begin as copies of one.
                other = first_of.setdefault(
                    (record, self.checksums[bare], _sample_crc(array)), name
                )
                if other != name and same_bits(array, model[other]):
                    tied[name] = other
        return Handling(
            frozenset(exact), frozenset(unchanged), frozenset(fragile), tied, frozenset(initial)
        )

    def is_positive(self, name: str, array: Array) -> bool:
        """Return whether an array may be a variance, although its role is not "statistics"."""
        may_be = name in self.positive or self.of(name, array) == Role.OPTIMIZER
        return may_be and array.dtype.kind == "f" and bool(array.min(initial=0) >= 0)

    def unprotected(self, model: Model) -> list[str]:
        """Return the all-zero weights that are too small to tell a variance from a bias.

        Weights whose names settle the question are left out.
        """
        return [
            name
            for name, array in model.items()
            if self.is_trained(name, array)
            and 0 < array.size < _MIN_VARIANCE_SIZE
            and not array.any()
            if not (name in self.named or _PARAMETER.search(name) or _SIGNED.search(name))
        ]

    def kept_positive(self, name: str, new: Array, fallback: Array) -> Array:
        """Return ``new`` itself, or a copy with ``fallback`` where a possible variance is <= 0."""
        if not self.is_positive(name, fallback):
            return new
        is_invalid = (new <= 0) & (new != fallback)
        return np.where(is_invalid, fallback, new) if is_invalid.any() else new

    def measured(self, model: Model) -> dict[str, Array]:
        """Return the arrays that count in the distance between models, as real floats."""
        return {
            name: _real(_without_log_zero(array) if self.allows_log_zero else array)
            for name, array in model.items()
            if self.is_averaged(name, array)
            and self.of(name, array) != Role.CONSTANTS
            and (array.size != 1 or self.of(name, array) != Role.COUNTERS)
            and name not in self.infinities
        }

    def aliases(
        self, model: Model, names: Collection[str], private: Collection[str]
    ) -> Iterator[tuple[str, str]]:
        """Yield (name, alias) for each of ``names`` that equals a non-private weight ``alias``."""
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
        """Raise ``ModelError`` for NaN, and for infinities that an array may not have."""
        finite = {}
        for name, array in model.items() if self.infinities else ():
            record, _, bare = name.rpartition(SEPARATOR)  # an algorithm's state may have them too
            if bare in self.infinities and record not in self.travelling:
                finite[name] = array[~np.isin(array, np.multiply(self.infinities[bare], np.inf))]
        model = {**model, **finite} if finite else model
        try:
            check_finite(model, whose)
        except ModelError:  # most models are spared a second look
            if not self.allows_log_zero:
                raise
            check_finite({name: _without_log_zero(array) for name, array in model.items()}, whose)


BY_NAME = Roles()
"""The roles if no initial arrays are known."""

ALL_WEIGHTS = Handling()
"""The handling in which no array needs special treatment."""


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


def chosen_roles(model: Model, patterns: Mapping[str, str]) -> dict[str, Role]:
    """Return the role of each array that a pattern of the option ``roles`` matches."""
    return {n: Role(role) for key, role in patterns.items() for n in matching("roles", key, model)}


def guess_roles(model: Model) -> dict[str, Role]:
    """Guess the roles of the initial arrays from their names, dtypes, values and order.

    - "statistics": ``running_mean``, ``moving_variance``, ``var``, ``std``, the observers of
      quantization-aware training, and the like. In a list, two vectors at the positions where
      PyTorch, Keras or Flax put BatchNorm's statistics.
    - "optimizer": the records in ``travelling``, and names such as ``optimizer.*`` and
      ``exp_avg_sq``.
    - "counters": bools, integers in ``travelling``, and single numbers with names such as ``step``
      and ``num_batches_tracked``.
    - "constants": arrays with an infinity, the lowest number of their dtype, or -1e9 and below.
    """
    guessed = {name: _by_name_and_values(name, array) for name, array in model.items()}
    observed = ((name, Role.STATISTICS) for name in _growing(model))
    for name, role in (*_by_order(model), *observed):
        if guessed[name] == Role.WEIGHTS:
            guessed[name] = role
    return guessed


def find_roles(model: Model, patterns: Mapping[str, str], travelling: Sequence[str] = ()) -> Roles:
    """Return the roles of the initial arrays.

    ``patterns`` is the option ``roles``, which overrides :func:`guess_roles`; the last matching
    pattern wins. Raises ``PlanError`` for a pattern that matches no array, and ``ModelError`` for
    NaN.
    """
    explicit = chosen_roles(model, patterns)
    floats = {name: array for name, array in model.items() if array.dtype.kind == "f"}
    infinities = {
        name: tuple(sign for sign in (-1, 1) if (array == sign * np.inf).any())
        for name, array in floats.items()
        if np.isinf(array).any()
    }
    for name in infinities:
        if explicit.get(name) in (Role.WEIGHTS, Role.OPTIMIZER):
            raise ModelError(
                f"initial_arrays has infinite values in {name!r}, with which algorithms and codecs "
                f"cannot compute: give it the role 'constants', not '{explicit[name]}'."
            )
    roles = Roles(
        found=guess_roles(model) | explicit,
        checksums={name: (_sample_crc(array), checksum(array)) for name, array in model.items()},
        positive=frozenset(
            n for n in floats if n not in explicit and _may_be_variance(n, model[n])
        ),
        infinities=infinities,
        travelling=tuple(travelling),
        growing=_growing(model),
        named=frozenset(patterns.keys() & model.keys()),
        small=small_size(model),
        unguided=small_size(model, numbers=8192, share=0.01),
    )
    roles.check_values(model, "initial_arrays")
    return roles


def in_doubt(model: Model, roles: Roles, explicit: Collection[str]) -> set[str]:
    """Return the arrays that are guessed not to be weights, with no library convention as proof."""
    names = list(model)
    doubted = {name for name in names if roles.found[name] != Role.WEIGHTS and name not in explicit}
    for index, name in enumerate(names):
        if _STATISTICS.search(name.removesuffix(":0")) or _LIBRARY_NAME.search(name):
            doubted.discard(name)
        # In a list, only PyTorch's BatchNorm has a counter right after a mean and a variance.
        triple = names[max(0, index - 2) : index + 1]
        if name[-1:].isdigit() and [roles.found[n] for n in triple] == _BATCH_NORM:
            doubted.difference_update(triple)
    return doubted - roles.infinities.keys() - roles.growing.keys()


def as_at_a_server(model: Model, roles: Roles, explicit: Collection[str]) -> Roles:
    """Return roles with which a server optimizer updates all arrays, as it does in Flower.

    Arrays keep their role if the user has set it (``explicit``), or if Flower could not compute
    with them. ``positive`` then lists the presumed variances, which are only watched.
    """
    stepped = model.keys() - explicit - roles.infinities.keys() - roles.growing.keys()
    floats = {name for name in stepped if model[name].dtype.kind in "fc"}
    statistics = (name for name in floats if roles.found[name] == Role.STATISTICS)
    variances = frozenset(name for name in statistics if model[name].min(initial=1) > 0)
    new_roles = roles.found | dict.fromkeys(sorted(floats), Role.WEIGHTS)
    return msgspec.structs.replace(roles, found=new_roles, positive=variances)


@lru_cache(maxsize=4096)
def _by_name(name: str) -> Role:
    """Return the role of a float array, as far as its name tells."""
    if _COUNTER.search(name):
        return Role.COUNTERS
    if _STATISTICS.search(name.removesuffix(":0")):
        return Role.STATISTICS
    return Role.OPTIMIZER if _OPTIMIZER.search(name) else Role.WEIGHTS


def _by_name_and_values(name: str, array: Array) -> Role:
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
    """Yield the statistics and counters that can be recognized only by the adjacent arrays."""
    names = list(model)
    for index, name in enumerate(names[1:]):
        previous = names[index]
        is_mean = "mean" in previous and model[previous].shape == model[name].shape
        if is_mean and _VARIANCE.search(name):
            yield previous, Role.STATISTICS
        # Flax NNX sorts the arrays of BatchNorm by name, so that the scale comes between the two.
        mean = "mean".join(name.rsplit("var", 1))
        if (
            mean != name
            and mean in model
            and _by_name_and_values(name, model[name]) == Role.STATISTICS
        ):
            yield mean, Role.STATISTICS
    # The arrays of a list have numbers as names. With other names, the order would often mislead.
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
                yield names[start], Role.COUNTERS  # FedAvg turns BatchNorm's counter into a float


def _growing(model: Model) -> dict[str, int]:
    """Find two empty vectors in a row and up to three numbers before them; return their lengths.

    These are an observer's minima and maxima, after the scale, the zero point and an epsilon.
    """
    names = list(model)
    shapes = "".join({(0,): "0", (1,): "1"}.get(model[name].shape, "-") for name in names)
    runs = (names[run.start() : run.end()] for run in re.finditer("1{0,3}00", shapes))
    return {name: model[name].size for run in runs for name in run}


def small_size(model: Model, numbers: int = 4096, share: float = 0.001) -> int:
    """Return the size up to which all arrays together fit into so many numbers, or this share.

    Arrays of equal size may be tied, so either all of them are small or none is.
    """
    sizes = [array.size for array in model.values()]
    budget = max(numbers, share * sum(sizes))
    small = 0
    for size, count in sorted(Counter(sizes).items()):
        budget -= size * count
        if budget >= 0:
            small = size
    return small


def _may_be_variance(name: str, array: Array) -> bool:
    """Return whether an array is non-negative, and too large for that to be chance, or all ones."""
    if _PARAMETER.search(name) or not array.size or array.min() < 0:
        return False
    return array.size >= _MIN_VARIANCE_SIZE or bool((array == 1).all())


def _sign(array: Array) -> str:
    """Return Z for all-zero floats, P for other non-negative floats, and else N."""
    if array.dtype.kind != "f" or array.min(initial=0) < 0:
        return "N"
    return "P" if array.any() else "Z"


def has_log_zero(array: Array) -> bool:
    """Return whether an array has -inf, and no NaN."""
    return array.dtype.kind == "f" and bool(array.min(initial=0) == -np.inf)


def _without_log_zero(array: Array) -> Array:
    return np.where(np.isneginf(array), 0, array) if has_log_zero(array) else array


def _real(array: Array) -> Array:
    if array.dtype.kind == "c":
        return np.ascontiguousarray(array).view(array.real.dtype)
    return array if array.dtype.kind == "f" else array.astype(np.float32)


def _sample_crc(array: Array) -> int:
    return crc32(array.flat[:: array.size // _SAMPLE_SIZE | 1].tobytes())


def checksum(array: Array) -> int:
    """Return the CRC-32 of an array's numbers."""
    return crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
