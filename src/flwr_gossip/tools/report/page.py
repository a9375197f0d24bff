"""Writes a report about runs: an HTML page from the Jinja template ``page.html``, and PNG files.

It picks the runs and metrics to chart, and hands this package's analyses to the template. Runs on a
simulated network also enter a *race*, which ranks them by their time to a target.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.runs.display import epsilon_text
from flwr_gossip.server_free.runs.lateness import Lateness
from flwr_gossip.server_free.runs.rows import DevicesRow
from flwr_gossip.server_free.runs.verdict import share_text
from flwr_gossip.server_free.support.logs import format_count, size_text, time_text
from flwr_gossip.server_free.support.names import naming
from flwr_gossip.server_free.support.pictures import save_picture

from . import simulated_network, verdicts
from .activity import STATES, activity_of, blocks
from .charts import (
    MAX_RUNS,
    NARROW,
    WIDE,
    as_svg,
    colors,
    draw,
    has_bands,
    points,
    time_ticks,
    window,
)
from .faults import link_text
from .graph import graph_of
from .judge import range_text
from .race import Race, race_of
from .run_data import TRAINING, RunData, by_folder, common_metrics, is_finite, plain, sign
from .sites import baseline, overall, sites
from .story import MAX_LISTED, Episode, Story, story_of

if TYPE_CHECKING:
    from jinja2 import Template

MAX_NODES = 50  # in the table of a run


def write_report(
    runs: Sequence[RunData],
    path: Path,
    target: str | None = None,
    *,
    answer: Sequence[str] = (),
) -> None:
    """Write the :func:`page` atomically, for this user only; raises ``RunError`` if that fails."""
    try:
        write_atomic(path, [page(runs, target, answer=answer).encode()])
    except OSError as error:
        raise RunError(f"{path} cannot be written: {error.strerror}.") from error


def write_pngs(runs: Sequence[RunData], folder: Path, target: str | None = None) -> list[Path]:
    """Write each chart into a folder, which is created if needed, and return the files."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"{folder} cannot be created: {error.strerror}.") from error
    written = []
    race = race_of(runs, target)
    metrics, axes, charted = _charted(_typical(runs, race), race)
    marked = _marked([story_of(run_data) for run_data in charted])
    for index, metric in enumerate(metrics):
        for axis in axes:
            written.append(folder / f"metric{index}-{axis}.png")
            figure = draw(charted, metric, axis, 8.0, race, marked)
            save_picture(figure, written[-1])
    return written


def page(runs: Sequence[RunData], target: str | None = None, *, answer: Sequence[str] = ()) -> str:
    """Return the report as an HTML page without scripts and references to other files.

    ``target`` is the value that runs on a simulated network have to reach, such as "90%" or
    "loss=0.3". Raises ``RunError`` if it is invalid. Of such runs, those of the same name are draws
    (network seeds) of one competitor, and the details are those of its median draw.

    An ``answer``, as from ``compare``, replaces the race's conclusion. Its first line is the
    headline, and each other line a paragraph of plain text, or code if it starts with four spaces.
    """
    from markupsafe import Markup

    race = race_of(runs, target)
    num_runs, runs = len(runs), _typical(runs, race)
    metrics, axes, charted = _charted(runs, race)
    device_runs = _device_runs(charted)
    palette = dict(zip(map(id, charted), colors(charted), strict=True))
    timelines = [story_of(run_data) for run_data in charted]
    marked = _marked(timelines)

    def chart(metric: str, axis: str, width: float) -> Markup:
        # matplotlib has escaped the names of runs and metrics.
        figure = draw(charted, metric, axis, width, race, marked)
        return Markup(as_svg(figure, f"{metric} {axis} {width}"))

    # A single point is no curve, so the page opens with a chart that has more.
    curves = (name for name in metrics if any(len(run.curve(name)) > 1 for run in charted))
    return _template().render(
        about=_about,
        activity_of=activity_of,
        answer=answer,
        axes=axes,
        baseline=baseline,
        blocks=blocks,
        chart=chart,
        charted=charted,
        color=lambda run_data: palette.get(id(run_data)),
        device_runs=device_runs,
        devices=simulated_network,
        epsilon_text=epsilon_text,
        first_chart=next(curves, metrics[0] if metrics else ""),
        graph_of=graph_of,
        has_bands=has_bands,
        late_nodes=_late_nodes,
        link_text=link_text,
        marked=any(marked),
        max_listed=MAX_LISTED,
        metric=metrics[0] if metrics else "",
        metrics=metrics,
        mixer_metrics=_mixer_metrics,
        named=_named,
        nodes=_nodes,
        num_runs=num_runs,
        overall=overall,
        points=points,
        race=race,
        range_text=range_text,
        readings=runs,
        settings=_settings(runs),
        shares=_shares,
        sign=sign,
        sites=sites,
        span=_span(device_runs),
        states=STATES,
        time_ticks=time_ticks,
        timelines=[story for story in timelines if story],
        verdicts=verdicts,
        widths=(WIDE, NARROW),
    )


@cache
def _template() -> Template:
    """Return ``page.html``, whose compilation takes half a second."""
    from jinja2 import ChainableUndefined, Environment

    # What a run does not have is undefined, and shown as a dash.
    environment = Environment(
        autoescape=True, trim_blocks=True, lstrip_blocks=True, undefined=ChainableUndefined
    )
    environment.filters |= {"size": _size, "time": _time, "number": verdicts.number}
    environment.filters |= {"share": share_text, "unbroken": _unbroken, "plain": plain}
    environment.tests["training"] = lambda metric: metric.endswith(TRAINING)
    return environment.from_string(Path(__file__).with_name("page.html").read_text("utf-8"))


def _typical(runs: Sequence[RunData], race: Race | None) -> list[RunData]:
    """Return the runs in a fixed order, but of each competitor only the median draw."""
    competitors = race.competitors if race else []
    others = {
        id(draw.run_data) for c in competitors for draw in c.draws.values() if draw is not c.typical
    }
    return [run_data for run_data in by_folder(runs) if id(run_data) not in others]


def _charted(
    runs: Sequence[RunData], race: Race | None
) -> tuple[list[str], dict[str, str], list[RunData]]:
    """Return the metrics, the axes and the runs of the charts; the best run comes first."""
    metrics = common_metrics(runs)
    order = []
    if race:
        metrics = [*dict.fromkeys([race.metric, *metrics])][: len(metrics)]
        order = [c.typical.run_data for c in (*race.finalists, *race.competitors)]
    order += verdicts.ranked(runs, metrics[0] if metrics else "")
    charted = [*{id(run_data): run_data for run_data in order}.values()][:MAX_RUNS]
    names = (name for run_data in charted for e in run_data.evaluations for name in e.metrics)
    metrics += sorted({name for name in names if name.endswith(TRAINING)})[:1]
    return metrics, verdicts.axes_of(charted), charted


def _device_runs(charted: Sequence[RunData]) -> list[tuple[RunData, DevicesRow]]:
    """Return the runs that have recorded the states of their devices, each with that record."""
    rows = ((run_data, run_data.run.devices) for run_data in charted)
    return [(run, row) for run, row in rows if row and row.shares and row.simulated_seconds > 0]


def _span(runs: Sequence[tuple[RunData, DevicesRow]]) -> float:
    """Return the seconds that all timelines of devices show.

    A run over four times as long as the first is cut.
    """
    durations = [row.simulated_seconds for _, row in runs] or [1.0]
    return min(max(durations), max(window(durations[0], durations), 2 * durations[0]))


def _marked(timelines: Sequence[Story | None]) -> list[list[Episode]]:
    return [story.listed_episodes if story else [] for story in timelines]


def _about(runs: Sequence[RunData], name: str = "", num_runs: int = 1) -> str:
    """Return in a line what the runs have in common, without what their name says already."""
    texts = [f"{num_runs} runs"] if num_runs > 1 else []
    for key in ("strategy", "topology", "nodes", "active nodes", "rounds"):
        # Without a plan, a topology is just a value of the app's run config.
        values = {r.settings.get(key) if r.plan or key != "topology" else None for r in runs}
        if key == "active nodes" and values == {run_data.settings["nodes"] for run_data in runs}:
            continue
        if len(values) == 1 and (value := values.pop()):
            is_name = key in ("strategy", "topology")
            texts.append(value if is_name else format_count(value, key.removesuffix("s")))
    return ", ".join(text for text in texts if text not in name)


def _nodes(run_data: RunData, metric: str) -> tuple[list[int], int]:
    """Return the outliers, the worst and the best nodes, and the number of all nodes."""
    last = run_data.last(metric)
    if not last or not last.nodes:
        return [], 0
    outliers = verdicts.outlier_nodes(run_data, metric)

    def order(node: int) -> tuple[bool, float]:
        value = last.nodes.get(node, {}).get(metric)
        return node not in outliers, sign(metric) * value if is_finite(value) else -math.inf

    nodes, half = sorted({*last.nodes, *outliers}, key=order), MAX_NODES // 2
    listed = nodes if len(nodes) <= MAX_NODES else nodes[:half] + nodes[-half:]
    return listed, len(nodes)


def _shares(run_data: RunData) -> list[tuple[int, float, float]]:
    """Return (node, real, intended share of the final model); of many, the largest deviations."""
    verdict = run_data.verdict
    pairs = enumerate(zip(verdict.shares, verdict.intended_shares, strict=False))
    rows = [(node, real, intended) for node, (real, intended) in pairs]
    if len(rows) <= MAX_NODES:
        return rows
    return sorted(rows, key=lambda row: -abs(row[1] - row[2]))[:MAX_NODES]


def _mixer_metrics(run_data: RunData) -> list[tuple[str, list[float]]]:
    """Return each metric of the user's mixer with its first, lowest, highest and last value."""
    values: dict[str, list[float]] = {}
    for row in run_data.run.segments:
        for metrics in row.mixer_metrics.values():
            for name, value in metrics.items():
                if value is not None and value == value:
                    values.setdefault(name, []).append(value)
    return [(name, [v[0], min(v), max(v), v[-1]]) for name, v in values.items()]


def _named(run_data: RunData, caller: Callable[[], str]) -> str:
    """Render a block of the template with the names of a run's sites."""
    with naming(run_data.names):
        return caller()


def _late_nodes(run_data: RunData) -> list[tuple[int, Lateness]]:
    """Return the nodes that were late most often."""
    return sorted(run_data.run.late.items(), key=lambda pair: -pair[1].rounds)[:MAX_NODES]


def _settings(runs: Sequence[RunData]) -> list[list[str]]:
    """Return each setting with its value in each run; differing settings come first."""
    keys = dict.fromkeys(key for run_data in runs for key in run_data.settings)
    rows = [[key, *(run_data.settings.get(key, "-") for run_data in runs)] for key in keys]
    rows.append(["folder", *(plain(run_data.run.folder.name) for run_data in runs)])
    return sorted(rows, key=lambda row: len({*row[1:]} - {"-"}) == 1)


def _unbroken(text: str) -> str:
    """Keep numbers on the line of their units."""
    return re.sub(r"(?<=\d) (?=%|(?:s|min|h|d|[kMGT]?B)\b)", "\N{NO-BREAK SPACE}", text)


def _size(size: float) -> str:
    return size_text(size) if math.isfinite(size) else "-"


def _time(seconds: float) -> str:
    return time_text(seconds) if math.isfinite(seconds) else "-"
