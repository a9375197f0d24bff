"""Charts of a report, drawn by matplotlib: as SVG inside the page, and for PNG files."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from io import StringIO
from itertools import cycle
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from flwr_gossip.server_free.runs.metric_names import is_loss
from flwr_gossip.server_free.support.logs import time_text
from flwr_gossip.server_free.support.pictures import (
    GREY,
    color_of,
    new_figure,
    plot_curve,
    style_chart,
)

from .race import Race
from .run_data import Evaluation, RunData, base_of, plain
from .story import LABELS, Episode
from .verdicts import axes_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_RUNS = 8  # as many as there are colours
MAX_POINTS = 40
WIDE, NARROW = 12.0, 4.6  # inches, for desktops and phones
_LETTER = 0.1  # width of a letter in a label, in inches
_LINE = 0.24  # height of a row of labels, in inches
_MOST_STRETCH = 4  # the fastest run keeps at least about this part of an axis
_SPARE_COLORS = (6, 4, 7, 5, 3, 2, 0, 1)


def points(reading: RunData, metric: str) -> list[Evaluation]:
    """Return the evaluations that a chart shows: at most 40, with the last one."""
    return _thinned(reading.curve(metric))


def _thinned(evaluations: Sequence[Evaluation]) -> list[Evaluation]:
    return [*evaluations[:: -max(1, math.ceil(len(evaluations) / MAX_POINTS))]][::-1]


def has_bands(readings: Sequence[RunData], metric: str) -> bool:
    """Return whether a chart shows nodes that differ."""
    spreads = (e.metrics[metric] for reading in readings for e in points(reading, metric))
    return any(abs(one.best - one.worst) > 0 for one in spreads)


def colors(readings: Sequence[RunData]) -> list[int]:
    """Return the index of each run's colour.

    Each kind of strategy has its own. Of several runs of a kind, the first one gets it.
    """
    found: dict[int, int] = {}
    places = range(len(readings))
    for place in places:
        if (own := _own_color(readings[place])) not in found.values():
            found[place] = own
    spare = cycle([color for color in _SPARE_COLORS if color not in found.values()])
    found |= {place: next(spare) for place in places if place not in found}
    return [found[place] for place in range(len(readings))]


def _own_color(reading: RunData) -> int:
    if reading.has_server:
        return 1
    if reading.is_alone:
        return 7
    if reading.run.config.strategy.get("name") == "Serverless":
        return 3
    return 2 if base_of(reading) == "Teleportation" else 0


def window(first: float, costs: Iterable[float]) -> float:
    """Return the largest of the ``costs`` that can be shown without squeezing the ``first`` one."""
    near = [cost for cost in costs if cost <= _MOST_STRETCH * first]
    return max([first, *near])


def time_ticks(end: float, most: int) -> list[float]:
    """Return at most so many round times from 0 to ``end``, and one more for the 0."""
    steps = [factor * 10.0**power for power in range(-4, 1) for factor in (1, 2, 5)]
    steps += [unit * factor for unit in (1, 60) for factor in (10, 20, 30, 60, 120, 300)]
    steps += [43_200, *(86_400 * factor * 10**power for power in range(3) for factor in (1, 2, 5))]
    step = next((step for step in steps if end / step < most + 1), end)
    return [step * count for count in range(int(end / step + 1e-9) + 1)]


def _end(readings: Sequence[RunData], metric: str, axis: str, race: Race | None) -> float:
    """Return the cost at which a chart ends: that of the longest run, or soon after the race."""
    lasts = [getattr(last, axis) for one in readings if (last := one.last(metric))]
    lasts = [cost for cost in lasts if 0 < cost < math.inf] or [1.0]
    if not race or len(readings) == 1:
        return float(max(lasts))
    arrivals = [getattr(one.typical.reached, axis, 0) for one in race.competitors]
    costs = [cost for cost in arrivals if 0 < cost < math.inf] or lasts
    # The fastest run comes first, although another may need far less of this cost.
    first = costs[0] if costs is not lasts else median(lasts)
    return float(min(max(lasts), max(1.25 * window(first, costs), 2 * first)))


def draw(
    readings: Sequence[RunData],
    metric: str,
    axis: str,
    width: float,
    race: Race | None = None,
    episodes: Sequence[Sequence[Episode]] = (),
) -> Figure:
    """Plot a metric of up to eight runs: the mean, and a band from the worst to the best node.

    ``axis`` is a key of ``AXES``, and ``width`` is in inches. With a ``race``, the chart ends soon
    after it, a dashed line marks the target, and dots the arrivals. Dotted lines mark the
    ``episodes`` of each run.
    """
    is_simulated = axis == "seconds" and any(reading.is_simulated for reading in readings)
    timed = [reading for reading in readings if reading.is_simulated or not is_simulated]
    end, unit = _end(timed, metric, axis, race), 1e6 if axis == "bytes" else 1
    palette = [color_of(index) for index in colors(readings)]
    curves = [
        (reading, color, shown)
        for reading, color in zip(readings, palette, strict=True)
        if reading in timed and (shown := _visible(reading, metric, axis, end))
    ]
    left, bottom, top = 0.65, 0.55, 0.35 if any(episodes) else 0.1
    room, plot_height = width - left - 0.4, 2.8 + 0.08 * width
    keys = _legend([(reading.name, color) for reading, color, _ in curves], width)
    height = bottom + plot_height + top + _LINE * (keys[-1][1] + 1 if keys else 0)
    figure = new_figure(width, height)
    figure.set_layout_engine("none")
    axes = figure.add_axes((left / width, bottom / height, room / width, plot_height / height))
    for x, row, text, color in keys:
        place = x / width, 1 - _LINE * (row + 0.5) / height
        # Not a numeric weight, which matplotlib up to 3.10.5 cannot write to SVG.
        figure.text(
            *place, text, color=color, va="center", weight="bold", size=11, parse_math=False
        )
    ends = []
    for reading, color, shown in curves:
        means, *band = zip(*(e.metrics[metric] for e in shown), strict=True)
        plot_curve(axes, reading.name, color, [getattr(e, axis) / unit for e in shown], means, band)
        ends.append(means[-1])
    if race and race.metric == metric:
        axes.axhline(race.target, color=GREY, linestyle="--", linewidth=1.2)
        reached = {id(one.typical.run_data): one.typical.reached for one in race.competitors}
        for reading, color, _ in curves:
            if (point := reached.get(id(reading))) and getattr(point, axis) <= end:
                place = getattr(point, axis) / unit, point.metrics[metric].mean
                axes.plot(*place, "o", color=color, markersize=7, clip_on=False)
    axes.set_xlim(0, end / unit)
    if not is_loss(metric) and all(0 <= y <= 1 for y in ends):
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(lambda value, _: f"{100 * value:.0f} %")
    marks = [
        (x / end, LABELS[episode.kind], color if len(readings) > 1 else GREY)
        for reading, color, own in zip(readings, palette, episodes, strict=False)
        for episode, x in zip(own, _costs_before(reading, own, axis), strict=True)
        if 0 <= x <= end
    ]
    _mark(axes, marks, room)
    if axis == "seconds":
        ticks = time_ticks(end, max(3, int(0.7 * width)))
        axes.set_xticks(ticks, [time_text(tick) for tick in ticks])
    else:
        axes.locator_params("x", nbins=max(3, int(width)), integer=axis != "bytes")
    axes.locator_params("y", nbins=5)
    style_chart(axes)
    name = axes_of(readings)[axis]
    label = f"{metric} against {name}"
    label = label if len(label) <= 10 * width else name
    axes.set_xlabel(label, loc="left", color=GREY, size=11, parse_math=False)
    return figure


def _visible(reading: RunData, metric: str, axis: str, end: float) -> list[Evaluation]:
    """Return the points of a run up to the ``end`` of an axis, and one that leads out of it."""
    known = [e for e in reading.curve(metric) if math.isfinite(getattr(e, axis))]
    inside = sum(getattr(e, axis) <= end for e in known)
    return _thinned(known[: inside + 1])


def _legend(runs: Sequence[tuple[str, str]], width: float) -> list[tuple[float, int, str, str]]:
    """Lay out names with their colours above a chart, where they cover no line.

    Returns the inches from the left, the row, the text and the colour of each.
    """
    keys, x, row = [], 0.0, 0
    for name, color in runs:
        text = f"\N{BLACK CIRCLE} {plain(name, int(width / _LETTER) - 4)}"
        length = _LETTER * len(text)
        if x and x + length > width:
            x, row = 0.0, row + 1
        keys.append((x, row, text, color))
        x += length + 0.25
    return keys


def _costs_before(reading: RunData, episodes: Sequence[Episode], axis: str) -> list[float]:
    """Return where on an axis the curve of a run was when each episode began."""
    known = [(e.round, getattr(e, axis)) for e in reading.evaluations]
    rounds, costs = zip((0, 0.0), *(one for one in known if math.isfinite(one[1])), strict=True)
    return list(np.interp([one.first - 1 for one in episodes], rounds, costs, right=math.nan))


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
    return " ".join(tag.replace(GREY, "var(--grey)").split())
