"""Aims for speed, memory or accuracy, which a benchmark prints beside its figures.

A missed aim is a result like any other. Only a wrong result or a broken guarantee exits with 1.
"""

from __future__ import annotations


def aim(text: str, is_met: bool) -> str:
    """Return an aim and its outcome, to be appended to its figure."""
    return f" (aim: {text}, {'met' if is_met else 'MISSED'})"


def at_most(value: float, limit: float, spec: str = ".2f") -> str:
    """Return a figure with its upper aim, both in the format ``spec``."""
    return f"{value:{spec}}" + aim(f"at most {limit:{spec}}", value <= limit)


def within(error: float, limit: float) -> str:
    """Return a relative error in percent, with the aim for its size."""
    return f"{error:+.1%}" + aim(f"within {limit:.0%}", abs(error) <= limit)
