"""The files of a report: a page, which ``page.html`` describes, and PNG pictures."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import FOR_ALL, write_atomic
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
from .run_data import RunData, common_metrics, is_finite, plain, sign
from .sites import baseline, overall, sites
from .story import MAX_LISTED, Episode, Story, story_of

if TYPE_CHECKING:
    from jinja2 import Template

MAX_NODES = 50  # in the table of a run


def write_report(
    readings: Sequence[RunData],
    path: Path,
    target: str | None = None,
    *,
    answer: Sequence[str] = (),
) -> None:
    """Write the :func:`page` atomically; raises ``RunError`` if it cannot be written."""
    try:
        write_atomic(path, [page(readings, target, answer=answer).encode()], mode=FOR_ALL)
    except OSError as error:
        raise RunError(f"{path} cannot be written: {error.strerror}.") from error


def write_pngs(readings: Sequence[RunData], folder: Path, target: str | None = None) -> list[Path]:
    """Write each chart into a folder, which is created if needed, and return the files."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"{folder} cannot be created: {error.strerror}.") from error
    written = []
    race = race_of(readings, target)
    metrics, axes, shown = _charted(_typical(readings, race), race)
    marked = _marked([story_of(reading) for reading in shown])
    for place, metric in enumerate(metrics):
        for axis in axes:
            written.append(folder / f"metric{place}-{axis}.png")
            figure = draw(shown, metric, axis, 8.0, race, marked)
            save_picture(figure, written[-1])
    return written


def page(
    readings: Sequence[RunData], target: str | None = None, *, answer: Sequence[str] = ()
) -> str:
    """Return the report as an HTML page without scripts and references to other files.

    ``target`` is the value that runs on a simulated network have to reach, such as "90%" or
    "loss=0.3". Raises ``RunError`` if it is invalid. Of such runs, those of the same name are draws
    of one contestant, and the details are those of its median draw.

    An ``answer`` replaces that of the race. Its first line is the headline, and each other line a
    paragraph of plain text, or code if it starts with four spaces.
    """
    from markupsafe import Markup

    race = race_of(readings, target)
    num_runs, readings = len(readings), _typical(readings, race)
    metrics, axes, charted = _charted(readings, race)
    device_runs = _device_runs(charted)
    palette = dict(zip(map(id, charted), colors(charted), strict=True))
    timelines = [story_of(reading) for reading in charted]
    marked = _marked(timelines)

    def chart(metric: str, axis: str, width: float) -> Markup:
        # matplotlib has escaped the names of runs and metrics.
        figure = draw(charted, metric, axis, width, race, marked)
        return Markup(as_svg(figure, f"{metric} {axis} {width}"))

    return _template().render(
        about=_about,
        activity_of=activity_of,
        answer=answer,
        axes=axes,
        baseline=baseline,
        blocks=blocks,
        chart=chart,
        charted=charted,
        color=lambda reading: palette.get(id(reading)),
        device_runs=device_runs,
        devices=simulated_network,
        epsilon_text=epsilon_text,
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
        readings=readings,
        settings=_settings(readings),
        shares=_shares,
        sign=sign,
        sites=sites,
        span=_span(device_runs),
        states=STATES,
        time_ticks=time_ticks,
        timelines=[one for one in timelines if one],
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
    environment.filters |= {"share": share_text, "unbroken": _unbroken}
    return environment.from_string(Path(__file__).with_name("page.html").read_text("utf-8"))


def _typical(readings: Sequence[RunData], race: Race | None) -> list[RunData]:
    """Return the runs, but of each contestant only the median draw."""
    contestants = race.competitors if race else []
    others = {
        id(one.run_data) for c in contestants for one in c.draws.values() if one is not c.typical
    }
    return [reading for reading in readings if id(reading) not in others]


def _charted(
    readings: Sequence[RunData], race: Race | None
) -> tuple[list[str], dict[str, str], list[RunData]]:
    """Return the metrics, the axes and the runs of the charts; the best run comes first."""
    metrics = common_metrics(readings)
    order = []
    if race:
        metrics = [*dict.fromkeys([race.metric, *metrics])][: len(metrics)]
        order = [one.typical.run_data for one in (*race.finalists, *race.competitors)]
    order += verdicts.ranked(readings, metrics[0] if metrics else "")
    charted = [*{id(reading): reading for reading in order}.values()][:MAX_RUNS]
    return metrics, verdicts.axes_of(charted), charted


def _device_runs(charted: Sequence[RunData]) -> list[tuple[RunData, DevicesRow]]:
    """Return the runs that have the states of their devices, with these."""
    rows = ((reading, reading.run.devices) for reading in charted)
    return [(one, row) for one, row in rows if row and row.shares and row.simulated_seconds > 0]


def _span(runs: Sequence[tuple[RunData, DevicesRow]]) -> float:
    """Return the seconds that all timelines of devices show; a far longer run is cut."""
    durations = [row.simulated_seconds for _, row in runs] or [1.0]
    return min(max(durations), max(window(durations[0], durations), 2 * durations[0]))


def _marked(timelines: Sequence[Story | None]) -> list[list[Episode]]:
    return [one.listed_episodes if one else [] for one in timelines]


def _about(readings: Sequence[RunData], name: str = "", num_runs: int = 1) -> str:
    """Return in a line what the runs have in common, without what their name says already."""
    texts = [f"{num_runs} runs"] if num_runs > 1 else []
    for key in ("strategy", "topology", "nodes", "active nodes", "rounds"):
        # Without a plan, a topology is just a value of the app's run config.
        values = {r.settings.get(key) if r.plan or key != "topology" else None for r in readings}
        if key == "active nodes" and values == {reading.settings["nodes"] for reading in readings}:
            continue
        if len(values) == 1 and (value := values.pop()):
            is_name = key in ("strategy", "topology")
            texts.append(value if is_name else format_count(value, key.removesuffix("s")))
    return ", ".join(text for text in texts if text not in name)


def _nodes(reading: RunData, metric: str) -> tuple[list[int], int]:
    """Return the odd, the worst and the best nodes, and the number of all nodes."""
    last = reading.last(metric)
    if not last or not last.nodes:
        return [], 0
    odd = verdicts.outlier_nodes(reading, metric)

    def order(node: int) -> tuple[bool, float]:
        value = last.nodes.get(node, {}).get(metric)
        return node not in odd, sign(metric) * value if is_finite(value) else -math.inf

    nodes, half = sorted({*last.nodes, *odd}, key=order), MAX_NODES // 2
    shown = nodes if len(nodes) <= MAX_NODES else nodes[:half] + nodes[-half:]
    return shown, len(nodes)


def _shares(reading: RunData) -> list[tuple[int, float, float]]:
    """Return nodes with their real and intended shares; of many, those that differ most."""
    verdict = reading.verdict
    pairs = enumerate(zip(verdict.shares, verdict.intended_shares, strict=False))
    rows = [(node, real, intended) for node, (real, intended) in pairs]
    if len(rows) <= MAX_NODES:
        return rows
    return sorted(rows, key=lambda row: -abs(row[1] - row[2]))[:MAX_NODES]


def _mixer_metrics(reading: RunData) -> list[tuple[str, list[float]]]:
    """Return each metric of the user's mixer with its first, lowest, highest and last value."""
    values: dict[str, list[float]] = {}
    for row in reading.run.segments:
        for metrics in row.mixer_metrics.values():
            for name, value in metrics.items():
                if value is not None and value == value:
                    values.setdefault(name, []).append(value)
    return [(name, [one[0], min(one), max(one), one[-1]]) for name, one in values.items()]


def _named(reading: RunData, caller: Callable[[], str]) -> str:
    """Render a block of the template with the names of a run's sites."""
    with naming(reading.names):
        return caller()


def _late_nodes(reading: RunData) -> list[tuple[int, Lateness]]:
    """Return the nodes that were late most often."""
    return sorted(reading.run.late.items(), key=lambda one: -one[1].rounds)[:MAX_NODES]


def _settings(readings: Sequence[RunData]) -> list[list[str]]:
    """Return each setting with its value in each run; those that differ come first."""
    keys = dict.fromkeys(key for reading in readings for key in reading.settings)
    rows = [[key, *(reading.settings.get(key, "-") for reading in readings)] for key in keys]
    rows.append(["folder", *(plain(reading.run.folder.name) for reading in readings)])
    return sorted(rows, key=lambda row: len({*row[1:]} - {"-"}) == 1)


def _unbroken(text: str) -> str:
    """Keep numbers on the line of their units."""
    return re.sub(r"(?<=\d) (?=%|(?:s|min|h|d|[kMGT]?B)\b)", "\N{NO-BREAK SPACE}", text)


def _size(size: float) -> str:
    return size_text(size) if math.isfinite(size) else "-"


def _time(seconds: float) -> str:
    return time_text(seconds) if math.isfinite(seconds) else "-"
