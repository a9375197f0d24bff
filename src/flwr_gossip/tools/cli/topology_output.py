"""Input and output of ``flwr-gossip topology``: the file of losses, and the printed tables.

W is a topology's mixing matrix. The decay gamma says how long SGD remembers gradient noise; the
predictions depend on it, and it can be fitted to measured losses.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from math import isfinite, nan
from pathlib import Path
from statistics import fmean
from typing import Any, TypeVar

import numpy as np
from rich.columns import Columns
from rich.console import Console
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from flwr_gossip.server_free.algorithms import ALGORITHMS
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support import tables
from flwr_gossip.server_free.support.logs import format_count, size_text, time_text
from flwr_gossip.server_free.theory.advice import Recommendation
from flwr_gossip.server_free.theory.candidates import Candidate
from flwr_gossip.server_free.theory.neighbors import effective_neighbors
from flwr_gossip.server_free.theory.spectra import consensus_rate, spectral_gap
from flwr_gossip.server_free.theory.variances import noise_variance
from flwr_gossip.server_free.topologies import Topology

EXAMPLE = '{"complete": {"2": 0.52, "4": 0.40, "8": 0.33}, "topologies": {"ring": 0.37}}'
"""An example of a JSON file of losses, for error messages."""

MAX_BYTES = 1 << 20
_HEADER = ["topology", "num_nodes", "loss"]


def read_losses(path: Path, num_nodes: int) -> tuple[dict[int, float], dict[str, float]]:
    """Read measured losses, to which gamma is fitted, of training on ``num_nodes`` nodes.

    A JSON file is ``{"complete": {"2": LOSS, ...}, "topologies": {"ring": LOSS, ...}}``. A CSV file
    has the header ``topology,num_nodes,loss``. Its rows of ``complete`` need the number of nodes;
    in other rows it is ``num_nodes`` or empty. Several runs of one topology count as their mean.

    Returns the losses of complete graphs by their size, and those of other topologies by their
    name. Raises ``PlanError`` naming the file and the entry.
    """
    text = read_text(path, MAX_BYTES)
    rows = _json_rows(path, text) if text.lstrip().startswith("{") else _csv_rows(path, text)
    runs: dict[tuple[str, int], list[float]] = {}
    for where, name, nodes, loss in rows:
        try:
            value = float(str(loss))
        except ValueError:
            value = nan
        if isinstance(loss, bool) or not isfinite(value):
            raise PlanError(f"{where}: the loss must be a finite number, got {loss!r}.")
        size = nodes.strip() or ("" if name == "complete" else str(num_nodes))
        if not (size.isascii() and size.isdigit() and len(size) <= 18 and int(size) > 0):
            raise PlanError(
                f"{where}: the number of nodes must be an integer of at least 1, got {nodes!r}."
            )
        if name != "complete" and int(size) != num_nodes:
            raise PlanError(f"{where}: {name} must have all {num_nodes} nodes, got {nodes}.")
        runs.setdefault((name, int(size)), []).append(value)
    return (
        {count: fmean(values) for (name, count), values in runs.items() if name == "complete"},
        {name: fmean(values) for (name, _), values in runs.items() if name != "complete"},
    )


_Rows = Iterable[tuple[str, str, str, object]]
"""(where, topology, number of nodes, loss)."""


def _json_rows(path: Path, text: str) -> _Rows:
    try:
        content = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise PlanError(f"{path} is not JSON: {error}; write {EXAMPLE}") from None
    for part in ("complete", "topologies"):
        if not isinstance(content.get(part), dict):
            raise PlanError(f"{path} has no {part!r} with losses by name; write {EXAMPLE}")
    for nodes, loss in content["complete"].items():
        yield f"{path}: complete, {nodes}", "complete", nodes, loss
    for name, loss in content["topologies"].items():
        yield f"{path}: {name}", name, "", loss


def _csv_rows(path: Path, text: str) -> _Rows:
    table = tables.Table(path, text, _HEADER)
    if not table.header:
        raise PlanError(
            f"{path} must be JSON such as {EXAMPLE} or CSV with the header {','.join(_HEADER)}"
        )
    for row in table.rows():
        name = row.text("topology")
        if not name or tables.ERROR_CELL.fullmatch(name):
            raise row.error("topology", "the name of a topology")
        name = re.sub("^[^:]*", lambda form: form[0].lower(), name)  # not the name of a file
        nodes = str(row.whole("num_nodes") or row.text("num_nodes"))
        loss = row.number("loss")
        yield f"{path}, line {row.line}", name, nodes, loss if isfinite(loss) else row.text("loss")


T = TypeVar("T")

MAX_BLOCKS = 40
"""Largest number of nodes for which W is drawn, at two characters per entry."""

_ANY_WIDTH = 1000
_MAX_LINES = 12
_FEW_ROWS = 6
_MAX_SENDERS = 6
_MAX_PHASES = 12
_SHADES = "░▒▓█"
_PLAIN_SHADES = ".:*#"


def facts(topology: Topology, gammas: Sequence[float]) -> dict[str, Any]:
    """Return the properties of a topology as a JSON object.

    ``rows`` has the rows of W that are printed: round -> node -> sender -> weight.
    """
    num_nodes = topology.num_nodes
    rounds = range(1, min(topology.period or 1, _MAX_PHASES) + 1)
    if num_nodes * len(rounds) > _MAX_LINES:  # the rows of all nodes do not fit on a screen
        num_nodes = min(num_nodes, _FEW_ROWS)
    mean = _if_known(lambda: noise_variance(topology, "mean"))
    worst = _if_known(lambda: noise_variance(topology, "worst"))
    return {
        "spec": topology.spec,
        "num_nodes": topology.num_nodes,
        "max_degree": topology.max_degree,
        "period": topology.period,
        "symmetric": topology.symmetric,
        "algorithms": [name for name, kind in ALGORITHMS.items() if kind().works_with(topology)],
        "spectral_gap": _if_known(lambda: spectral_gap(topology)),
        "consensus_rate": _if_known(lambda: consensus_rate(topology)),
        "effective_neighbors": [
            {
                "gamma": gamma,
                "mean": None if mean is None else effective_neighbors(mean, gamma),
                "worst": None if worst is None else effective_neighbors(worst, gamma),
            }
            for gamma in gammas
        ],
        "rows": {
            str(round): {
                str(node): {str(j): w for j, w in topology.weights(node, round).items()}
                for node in range(num_nodes)
            }
            for round in rounds
        },
    }


def _if_known(compute: Callable[[], T]) -> T | None:
    """Return the result, or None if theory has no answer for this topology or size."""
    try:
        return compute()
    except PlanError:
        return None


def print_topology(
    console: Console, topology: Topology, properties: dict[str, Any], matrix: bool = False
) -> None:
    """Print the first rows of W, on request a picture of W, and last the properties."""
    console.print(_row_table(topology, properties["rows"]))
    console.print()
    if matrix and topology.num_nodes > MAX_BLOCKS:
        console.print(
            f"W has {topology.num_nodes} rows, and is printed up to {MAX_BLOCKS}. To see it, save "
            "a plot with --plot FILE.png.\n"
        )
    elif matrix:
        console.print(_pictures(console, topology, len(properties["rows"])))
        console.print()
    console.print(
        Text(f"{topology.spec}, {format_count(topology.num_nodes, 'node')}", style="bold")
    )
    rounds = "a fresh W each round"
    if topology.period is not None:
        rounds = f"{topology.period} rounds" if topology.period > 1 else "the same W each round"
    summary = Table.grid(padding=(0, 2, 0, 2))
    summary.add_row("neighbours per round, at most", str(topology.max_degree))
    summary.add_row("period", rounds)
    summary.add_row("W symmetric", "yes" if topology.symmetric else "no")
    for name in ("spectral_gap", "consensus_rate"):
        summary.add_row(name.replace("_", " "), _number(properties[name], ".4g"))
    print_whole(console, summary)
    console.print(Text(f"algorithms: {', '.join(properties['algorithms'])}"))
    console.print()
    entries = properties["effective_neighbors"]
    neighbors = table("effective neighbours, gamma", *(f"{entry['gamma']:g}" for entry in entries))
    for mode, name in (("mean", "mean over the nodes"), ("worst", "worst node")):
        neighbors.add_row(f"  {name}", *(_number(entry[mode], ".3f") for entry in entries))
    print_whole(console, neighbors)


def _number(value: float | None, form: str) -> str:
    return "not known" if value is None else format(value, form)


def print_whole(console: Console, rich_table: Table) -> None:
    """Print a table at its full width, so that a narrow terminal wraps lines but cuts no number."""
    rich_table.width = Measurement.get(
        console, console.options.update_width(_ANY_WIDTH), rich_table
    ).maximum
    console.print(rich_table, crop=False)


def table(*names: str) -> Table:
    """Return an empty table in the style of this command; its first column is left-aligned."""
    rich_table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    for index, name in enumerate(names):
        rich_table.add_column(name, justify="right" if index else "left", no_wrap=True)
    return rich_table


def blocks(topology: Topology, round: int, shades: str = _SHADES) -> str:
    """Return W of a round as text, with a line per receiver and two characters per sender.

    Weights are shaded relative to the largest of the round, from a blank (zero) to the last shade.
    """
    matrix = topology.matrix(round)
    level = np.ceil(matrix / matrix.max() * len(shades)).astype(int)
    return "\n".join("".join(f" {shades}"[entry] * 2 for entry in row) for row in level)


def _row_table(topology: Topology, rounds: dict[str, Any]) -> Table:
    """Return the rows of W by node and round, with the first few senders of each."""
    rich_table = table("node", "round", "receives from (weight)")
    for column in rich_table.columns:
        column.justify = "left"
    rich_table.columns[2].no_wrap = False
    nodes = list(rounds["1"])
    for node in nodes:
        for round, rows in rounds.items():
            row = list(rows[node].items())
            senders = ", ".join(f"{j} ({weight:.3g})" for j, weight in row[:_MAX_SENDERS])
            hidden = len(row) - _MAX_SENDERS
            rich_table.add_row(
                node if round == "1" else "",
                "each" if topology.period == 1 else round,
                senders + (f" and {hidden} more" if hidden > 0 else ""),
            )
    if len(nodes) < topology.num_nodes:
        rich_table.add_row("...", "", f"{topology.num_nodes - len(nodes)} more nodes")
    return rich_table


def _pictures(console: Console, topology: Topology, num_rounds: int) -> Columns:
    """Return pictures of W for the first ``num_rounds`` rounds, side by side as far as they fit."""
    shades = _SHADES if "utf" in console.encoding.lower() else _PLAIN_SHADES
    pictures = []
    for round in range(1, num_rounds + 1):
        name = "W, each round" if topology.period == 1 else f"W, round {round}"
        picture = Text(f"{name}\n", style="bold", no_wrap=True, overflow="crop")
        picture.append(blocks(topology, round, shades), style="not bold blue")
        pictures.append(picture)
    return Columns(pictures, padding=(1, 3, 0, 0))


def advice_facts(advice: Recommendation, top: int | None) -> dict[str, Any]:
    """Return the recommendation as a JSON object, with the best ``top`` candidates or all."""
    candidates = [
        {
            **asdict(candidate),
            "total_models": candidate.total_models,
            "seconds": candidate.seconds,
            "code": candidate.code,
        }
        for candidate in advice.candidates[:top]
    ]
    return {**asdict(advice), "code": advice.code, "best": candidates[0], "candidates": candidates}


def print_advice(console: Console, advice: Recommendation, top: int, explain: bool = False) -> None:
    """Print the code to copy, a reason, and the best candidates; on request explain all that."""
    console.print(Text(f"strategy = {advice.code}", style="bold green"), soft_wrap=True)
    if explain:
        console.print(Text(f"\n{advice.why}"))
    else:  # the first statement, without the comparisons that follow
        reason = re.split(r"[;.] ", advice.why.partition(" needs ")[2])[0].rstrip(".")
        console.print(Text(f"It needs {reason}."))
    console.print()
    unit = "models" if advice.best.bytes_per_round is None else "bytes"
    names = ["strategy", "topology", "active", "lr", "rounds"]
    names += ["time"] * (advice.best.seconds is not None)
    ranking = table(*names, f"{unit}\nper node", f"{unit}\nin total")
    ranking.columns[1].justify = "left"
    for candidate in advice.candidates[:top]:
        ranking.add_row(*map(Text, _cells(candidate)))
    print_whole(console, ranking)
    hidden = len(advice.candidates) - top
    if hidden > 0:
        console.print(f"... and {hidden} more: --top {len(advice.candidates)}", highlight=False)
    if not explain:
        console.print("\nFor the assumptions and the meaning of the columns, add --explain.")
        return
    console.print()
    notes = [
        f"lr: best learning rate, relative to training alone. {unit.capitalize()}: received by one "
        "node per round, and by all nodes in all rounds.",
        f"The ranking is for gamma {advice.gamma:.4g} and heterogeneity {advice.heterogeneity:g}.",
        *advice.notes,
    ]
    if over := sum(not candidate.is_skipped for candidate in advice.excluded):
        notes.append(f"{over} candidates are above the limits; --json lists them.")
    bullets = Table.grid(padding=(0, 1, 0, 0))
    for note in notes:
        bullets.add_row("-", Text(note))
    console.print(bullets)


def _cells(candidate: Candidate) -> list[str]:
    cells = [
        candidate.strategy,
        candidate.spec,
        str(candidate.num_active),
        f"x{candidate.learning_rate_multiplier:.1f}",
        "never" if candidate.rounds is None else f"{candidate.rounds:,}",
    ]
    if candidate.round_s is not None:
        cells.append("never" if candidate.seconds is None else time_text(candidate.seconds))
    if candidate.bytes_received is None or candidate.bytes_per_round is None:
        total = "-" if candidate.total_models is None else f"{candidate.total_models:,.0f}"
        return [*cells, f"{candidate.models_received:,}", total]
    spent = (
        "-" if candidate.rounds is None else size_text(candidate.rounds * candidate.bytes_per_round)
    )
    return [*cells, size_text(candidate.bytes_received), spent]
