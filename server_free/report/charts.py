"""Charts of a report, drawn by matplotlib: as SVG inside the page, and for PNG files."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from io import StringIO
from typing import TYPE_CHECKING

import numpy as np

from ..support.pictures import color_of, new_figure
from .reading import Evaluation, Reading, is_loss, plain
from .story import LABELS, Episode
from .verdicts import axes_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_RUNS = 8  # as many as there are colours
MAX_POINTS = 40
WIDE, NARROW = 12.0, 4.6  # inches, for desktops and phones
_GREY = "#888888"
_LETTER = 0.1  # width of a letter in a label, in inches


def points(reading: Reading, metric: str) -> list[Evaluation]:
    """Return the evaluations that a chart shows: at most 40, with the last one."""
    found = [e for e in reading.evaluations if metric in e.metrics]
    return found[:: -max(1, math.ceil(len(found) / MAX_POINTS))][::-1]


def draw(
    readings: Sequence[Reading],
    metric: str,
    axis: str,
    width: float,
    target: float | None = None,
    episodes: Sequence[Sequence[Episode]] = (),
) -> Figure:
    """Plot a metric of up to eight runs: the mean, and a band from the worst to the best node.

    ``axis`` is a key of ``AXES``, and ``width`` is in inches. A dashed line marks the ``target``,
    and dotted ones the ``episodes`` of each run.
    """
    height, left, bottom = 3.4 + 0.08 * width, 0.6, 0.5
    figure = new_figure(width, height)
    figure.set_layout_engine("none")
    axes = figure.add_axes((0, 0, 1, 1))
    ends = []
    is_simulated = axis == "seconds" and any(reading.is_simulated for reading in readings)
    for place, reading in enumerate(readings):
        shown = [e for e in points(reading, metric) if math.isfinite(getattr(e, axis))]
        if shown and (reading.is_simulated or not is_simulated):
            x = [getattr(e, axis) / (1e6 if axis == "bytes" else 1) for e in shown]
            means, worst, best = zip(*(e.metrics[metric] for e in shown), strict=True)
            axes.fill_between(x, worst, best, color=color_of(place), alpha=0.15, linewidth=0)
            axes.plot(x, means, color=color_of(place), linewidth=2.2)
            label = plain(reading.name, int(0.4 * width / _LETTER))
            ends.append((means[-1], x[-1], label, color_of(place)))
    if target is not None:
        axes.axhline(target, color=_GREY, linestyle="--", linewidth=1.2)
    end = max((x for _, x, *_ in ends), default=1) or 1
    axes.set_xlim(0, end)
    if not is_loss(metric) and all(0 <= y <= 1 for y, *_ in ends):
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(lambda value, _: f"{100 * value:.0f} %")
    # The plot is as wide as the labels at the ends of its lines allow.
    free = width - left - 0.2
    room = min([free, *((free - _LETTER * len(n)) * end / x for _, x, n, _ in ends if x)])
    top = 0.35 if any(episodes) else 0.1
    axes.set_position((left / width, bottom / height, room / width, 1 - (bottom + top) / height))
    marks = [
        (x / end, LABELS[episode.kind], color_of(place) if len(readings) > 1 else _GREY)
        for place, (reading, own) in enumerate(zip(readings, episodes, strict=False))
        for episode, x in zip(own, _costs_before(reading, own, axis), strict=True)
        if 0 <= x <= end
    ]
    _mark(axes, marks, room)
    axes.locator_params("x", nbins=max(3, int(width)))
    axes.locator_params("y", nbins=5)
    axes.spines[:].set_visible(False)
    axes.tick_params(length=0, labelcolor=_GREY, labelsize=11)
    axes.grid(axis="y", color=_GREY, alpha=0.4, linewidth=0.6)
    label = plain(f"{metric} against {axes_of(readings)[axis]}", int(10 * width))
    axes.set_xlabel(label, loc="left", color=_GREY, size=11, parse_math=False)
    (low, high), above = axes.get_ylim(), math.inf
    for y, x, name, color in sorted(ends, reverse=True):
        above = min(y, above - (high - low) / 16)  # labels must not overlap
        text = f"\N{NO-BREAK SPACE}{name}"
        # Not a numeric weight, which matplotlib up to 3.10.5 cannot write to SVG.
        axes.text(
            x, above, text, color=color, va="center", weight="bold", size=11, parse_math=False
        )
    return figure


def _costs_before(reading: Reading, episodes: Sequence[Episode], axis: str) -> list[float]:
    """Return where on an axis the curve of a run was when each episode began."""
    known = [(e.round, getattr(e, axis)) for e in reading.evaluations]
    rounds, costs = zip((0, 0.0), *(one for one in known if math.isfinite(one[1])), strict=True)
    found = np.interp([one.first - 1 for one in episodes], rounds, costs, right=math.nan)
    return list(found / (1e6 if axis == "bytes" else 1))


def _mark(axes: Axes, marks: Sequence[tuple[float, str, str]], room: float) -> None:
    """Draw lines at places from 0 to 1 of a plot that is ``room`` inches wide.

    Each gets its label if there is room for that.
    """
    free = -math.inf  # the inches up to which there are labels
    for place, label, color in sorted({(round(x, 2), label, color) for x, label, color in marks}):
        axes.plot([place] * 2, [0, 1], ":", color=color, linewidth=1.2, transform=axes.transAxes)
        length = 0.85 * _LETTER * len(label) + 0.05  # these are not bold
        start = max(0.0, min(place * room - length / 2, room - length))
        if start >= free:
            free = start + length
            x = (start + length / 2) / room
            axes.text(x, 1.03, label, color=color, size=11, ha="center", transform=axes.transAxes)


def as_svg(figure: Figure, salt: str) -> str:
    """Return SVG whose colours are the variables --c0 to --c7 and --grey of a page.

    Each chart needs a salt of its own, or it refers to shapes in another one, which may be hidden.
    """
    from matplotlib import rc_context

    content = StringIO()
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": salt}):
        figure.savefig(content, format="svg", transparent=True, metadata={"Date": None})
    svg = content.getvalue()
    svg = re.sub(r"<metadata>.*?</metadata>|<style.*?</style>", "", svg, flags=re.DOTALL)
    svg = re.sub(r"<[^>]*>", lambda tag: _short(tag[0]), svg[svg.index("<svg") :])
    return re.sub(r">\s*\n\s*<", "><", svg)


def _short(tag: str) -> str:
    """Shorten a tag of matplotlib, which has many digits, ids and a list of fonts."""
    tag = re.sub(r"(\.\d)\d{3,}", r"\1", tag)
    tag = re.sub(r' id="[^"]*_\d+"| transform="rotate\(-0[^"]*"|font-family: [^;"]*;?', "", tag)
    for place in range(MAX_RUNS):
        tag = tag.replace(color_of(place), f"var(--c{place})")
    return " ".join(tag.replace(_GREY, "var(--grey)").split())
