"""Type and range checks for users' arguments, which raise ``PlanError`` with a clear message."""

from __future__ import annotations

import re
from collections.abc import Iterable
from math import inf, nan
from numbers import Real
from operator import index
from typing import Any

import numpy as np

from flwr_gossip.server_free.errors import PlanError

MAX_NODES = 10_000_000
"""Node limit for anything that needs memory per node. Formulas, such as a ring's, need none."""

CONFIG_PAIR = re.compile(r"(\S+?)=(\'[^\']*\'|\"[^\"]*\"|\S+)")
"""Flower's own syntax: key=value pairs; a value that contains spaces is in quotes."""


def check_pairs(flag: str, texts: Iterable[str]) -> None:
    """Raise ``PlanError`` for text that is no key=value pair, which Flower would skip silently."""
    for text in texts:
        if skipped := CONFIG_PAIR.sub("", text).strip(" \t\r\n,;"):
            raise PlanError(
                f"{flag} {text!r} has no pair in {skipped!r}: write key=value, without "
                "spaces around the = and with text in quotes."
            )


def as_int(value: Any) -> int | None:
    """Return an integer as an ``int``, and None for anything else.

    Integers are all values with ``__index__``, numpy's included, except for bools.
    """
    if isinstance(value, bool | np.bool_):
        return None
    try:
        return index(value)
    except TypeError:
        return None


def check_int(
    name: str, value: Any, minimum: int = 1, maximum: int | None = None, advice: str = ""
) -> int:
    """Return ``value`` as an ``int`` if it is an integer from ``minimum`` to ``maximum`` (if any).

    Raises ``PlanError`` for anything else. The message has the name, the value, the allowed range
    and the advice, which directly follows the range.
    """
    count = as_int(value)
    if count is None or count < minimum or (maximum is not None and count > maximum):
        allowed = (
            f"of at least {minimum}" if maximum is None else f"between {minimum} and {maximum}"
        )
        raise PlanError(f"{name} must be an integer {allowed}{advice}, got {value!r}.")
    return count


def check_size(name: str, value: int, maximum: int = MAX_NODES, advice: str = "") -> int:
    """Return ``value``, or raise ``PlanError`` if it is more than memory is likely to hold."""
    if value > maximum:
        raise PlanError(f"{name} is {value:,}, above the limit of {maximum:,}{advice}.")
    return value


def check_number(
    name: str,
    value: Any,
    minimum: float = 0.0,
    maximum: float = inf,
    *,
    above: float = -inf,
    below: float = inf,
    infinite: bool = False,
) -> None:
    """Raise ``PlanError`` unless ``value`` is a number within these limits.

    ``minimum`` and ``maximum`` are inclusive, ``above`` and ``below`` exclusive. ``infinite``
    allows infinity.
    """
    number = nan
    if not isinstance(value, bool) and isinstance(value, Real):
        try:
            number = float(value)
        except OverflowError:  # an integer above 1e308
            number = inf
    if minimum <= number <= maximum and above < number and (infinite or number < below):
        return
    limit = f"above {above:g}" if above > -inf else f"of at least {minimum:g}"
    upper = (
        f" and below {below:g}"
        if below < inf
        else f" and at most {maximum:g}"
        if maximum < inf
        else ""
    )
    size = "" if infinite or upper else "finite "
    allowed = f"a {size}number {limit}{upper}"
    if above < minimum and maximum < below:
        allowed = f"between {minimum:g} and {maximum:g}"
    raise PlanError(f"{name} must be {allowed}, got {value!r}.")
