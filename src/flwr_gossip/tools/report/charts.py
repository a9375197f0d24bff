"""Draws a report's learning curves with matplotlib: as SVG inside the page, and for PNG files.

A chart plots a metric against a *cost*: rounds, local updates, bytes or time. It can mark the
target of a *race* (a comparison by the time to that target), and *episodes* such as outages.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from io import StringIO
from itertools import cycle
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from flwr_gossip.server_free.runs.metric_names import is_share
from flwr_gossip.server_free.support.logs import time_text
from flwr_gossip.server_free.support.pictures import (
    GREY,
    color_of,
    keep_as_text,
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
_MAX_STRETCH = 4  # the fastest run keeps at least about this part of an axis
_SPARE_COLORS = (6, 4, 7, 5, 3, 2, 0, 1)


def points(run_data: RunData, metric: str) -> list[Evaluation]:
    """Return the evaluations that a chart shows: at most 40, with the last one."""
    return _thin_out(run_data.curve(metric))


def _thin_out(evaluations: Sequence[Evaluation]) -> list[Evaluation]:
    return [*evaluations[:: -max(1, math.ceil(len(evaluations) / MAX_POINTS))]][::-1]


def has_bands(runs: Sequence[RunData], metric: str) -> bool:
    """Return whether a chart shows nodes that differ."""
    spreads = (e.metrics[metric] for run_data in runs for e in points(run_data, metric))
    return any(abs(spread.best - spread.worst) > 0 for spread in spreads)


def colors(runs: Sequence[RunData]) -> list[int]:
    """Return the index of each run's colour.

    Each kind of strategy has its own. Of several runs of a kind, the first one gets it.
    """
    assigned: dict[int, int] = {}
    for index, run_data in enumerate(runs):
        if (preferred := _strategy_color(run_data)) not in assigned.values():
            assigned[index] = preferred
    spare = cycle([color for color in _SPARE_COLORS if color not in assigned.values()])
    return [assigned[i] if i in assigned else next(spare) for i in range(len(runs))]


def _strategy_color(run_data: RunData) -> int:
    if run_data.has_server:
        return 1
    if run_data.is_alone:
        return 7
    if run_data.run.config.strategy.get("name") == "Serverless":
        return 3
    return 2 if base_of(run_data) == "Teleportation" else 0


def window(first: float, costs: Iterable[float]) -> float:
    """Return the largest of the ``costs`` that can be shown without squeezing the ``first`` one."""
    near = [cost for cost in costs if cost <= _MAX_STRETCH * first]
    return max([first, *near])


def time_ticks(end: float, max_ticks: int) -> list[float]:
    """Return at most ``max_ticks`` evenly spaced times up to ``end``, and one more for the 0."""
    steps = [factor * 10.0**power for power in range(-4, 1) for factor in (1, 2, 5)]
    steps += [unit * factor for unit in (1, 60) for factor in (10, 20, 30, 60, 120, 300)]
    steps += [43_200, *(86_400 * factor * 10**power for power in range(3) for factor in (1, 2, 5))]
    step = next((step for step in steps if end / step < max_ticks + 1), end)
    return [step * count for count in range(int(end / step + 1e-9) + 1)]


def _end(runs: Sequence[RunData], metric: str, axis: str, race: Race | None) -> float:
    """Return where the x-axis ends: with the longest run, or soon after the target is reached."""
    lasts = [getattr(last, axis) for run in runs if (last := run.last(metric))]
    lasts = [cost for cost in lasts if 0 < cost < math.inf] or [1.0]
    if not race or len(runs) == 1:
        return float(max(lasts))
    arrivals = [getattr(c.typical.reached, axis, 0) for c in race.competitors]
    costs = [cost for cost in arrivals if 0 < cost < math.inf] or lasts
    # The fastest run comes first, although another may need far less of this cost.
    first = costs[0] if costs is not lasts else median(lasts)
    return float(min(max(lasts), max(1.25 * window(first, costs), 2 * first)))


def draw(
    runs: Sequence[RunData],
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
    is_simulated = axis == "seconds" and any(run_data.is_simulated for run_data in runs)
    timed = [run_data for run_data in runs if run_data.is_simulated or not is_simulated]
    end, unit = _end(timed, metric, axis, race), 1e6 if axis == "bytes" else 1
    palette = [color_of(index) for index in colors(runs)]
    curves = [
        (run_data, color, visible)
        for run_data, color in zip(runs, palette, strict=True)
        if run_data in timed and (visible := _visible(run_data, metric, axis, end))
    ]
    left, bottom, top = 0.65, 0.55, 0.35 if any(episodes) else 0.1
    plot_width, plot_height = width - left - 0.4, 2.8 + 0.08 * width
    keys = _legend([(run_data.name, color) for run_data, color, _ in curves], width)
    height = bottom + plot_height + top + _LINE * (keys[-1][1] + 1 if keys else 0)
    figure = new_figure(width, height)
    figure.set_layout_engine("none")
    axes = figure.add_axes(
        (left / width, bottom / height, plot_width / width, plot_height / height)
    )
    for x, row, text, color in keys:
        position = x / width, 1 - _LINE * (row + 0.5) / height
        # Not a numeric weight, which matplotlib up to 3.10.5 cannot write to SVG.
        keep_as_text(figure.text(*position, text, color=color, va="center", weight="bold", size=11))
    ends = []
    for run_data, color, visible in curves:
        means, *band = zip(*(e.metrics[metric] for e in visible), strict=True)
        plot_curve(
            axes, run_data.name, color, [getattr(e, axis) / unit for e in visible], means, band
        )
        ends.append(means[-1])
    if race and race.metric == metric:
        axes.axhline(race.target, color=GREY, linestyle="--", linewidth=1.2)
        reached = {id(c.typical.run_data): c.typical.reached for c in race.competitors}
        for run_data, color, _ in curves:
            if (point := reached.get(id(run_data))) and getattr(point, axis) <= end:
                position = getattr(point, axis) / unit, point.metrics[metric].mean
                axes.plot(*position, "o", color=color, markersize=7, clip_on=False)
    axes.set_xlim(0, end / unit)
    if is_share(metric) and all(0 <= y <= 1 for y in filter(math.isfinite, ends)):
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(lambda value, _: f"{100 * value:.0f} %")
    marks = [
        (x / end, LABELS[episode.kind], color if len(runs) > 1 else GREY)
        for run_data, color, marked in zip(runs, palette, episodes, strict=False)
        for episode, x in zip(marked, _costs_before(run_data, marked, axis), strict=True)
        if 0 <= x <= end
    ]
    _mark(axes, marks, plot_width)
    if axis == "seconds":
        ticks = time_ticks(end, max(3, int(0.7 * width)))
        axes.set_xticks(ticks, [time_text(tick) for tick in ticks])
    else:
        axes.locator_params("x", nbins=max(3, int(width)), integer=axis != "bytes")
    axes.locator_params("y", nbins=5)
    style_chart(axes)
    name = axes_of(runs)[axis]
    label = f"{metric} against {name}"
    label = label if len(label) <= 10 * width else name
    keep_as_text(axes.set_xlabel(label, loc="left", color=GREY, size=11))
    return figure


def _visible(run_data: RunData, metric: str, axis: str, end: float) -> list[Evaluation]:
    """Return the points of a run up to the ``end`` of an axis, and one that leads out of it."""
    finite = [e for e in run_data.curve(metric) if math.isfinite(getattr(e, axis))]
    inside = sum(getattr(e, axis) <= end for e in finite)
    return _thin_out(finite[: inside + 1])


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


def _costs_before(run_data: RunData, episodes: Sequence[Episode], axis: str) -> list[float]:
    """Return where on an axis the curve of a run was when each episode began."""
    pairs = [(e.round, getattr(e, axis)) for e in run_data.evaluations]
    rounds, costs = zip((0, 0.0), *(pair for pair in pairs if math.isfinite(pair[1])), strict=True)
    return list(np.interp([e.first - 1 for e in episodes], rounds, costs, right=math.nan))


def _mark(axes: Axes, marks: Sequence[tuple[float, str, str]], plot_width: float) -> None:
    """Draw vertical lines at positions from 0 to 1 of a plot that is ``plot_width`` inches wide.

    Each gets its label if there is room for that.
    """
    free = -math.inf  # the inches up to which there are labels
    for position, label, color in sorted(
        {(round(x, 2), label, color) for x, label, color in marks}
    ):
        axes.plot([position] * 2, [0, 1], ":", color=color, linewidth=1.2, transform=axes.transAxes)
        length = 0.85 * _LETTER * len(label) + 0.05  # these are not bold
        start = max(0.0, min(position * plot_width - length / 2, plot_width - length))
        if start >= free:
            free = start + length
            x = (start + length / 2) / plot_width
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
    for index in range(MAX_RUNS):
        tag = tag.replace(color_of(index), f"var(--c{index})")
    return " ".join(tag.replace(GREY, "var(--grey)").split())
