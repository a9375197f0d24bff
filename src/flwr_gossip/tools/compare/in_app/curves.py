"""Builds the learning curve of a ``compare`` trial: its evaluations over simulated time.

For the report, this curve replaces the app's own evaluations in the trial's run folder.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise

from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.runs.reader import METRICS, Run
from flwr_gossip.server_free.runs.rows import EvaluationRow, ServerEvaluationRow, parse_row, to_line
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.transfer_clock import TransferClock, collect
from flwr_gossip.tools.compare.values import Point

from .evaluators import Metrics


def curve_of(
    run: Run, metrics: Mapping[int, Metrics], network: Network, model_bytes: int
) -> list[Point]:
    """Return the evaluations at the times at which a run that ended there would have its model."""
    ends = {row.round: row.simulated_seconds or 0.0 for row in run.rounds}
    times = dict(ends)
    if run.config.plan_json and times and run.end and run.end.simulated_seconds:
        last = max(times)
        # If a strategy orders each step, the time of the last round includes the upload.
        delivery_s = run.end.simulated_seconds - times[last]
        if delivery_s <= 0:
            is_included = _reads_means(run, model_bytes)
            delivery_s = 0.0 if is_included else _upload_s(run, last, network, model_bytes)
        times = {round: seconds + delivery_s for round, seconds in times.items()}
        times[last] = run.end.simulated_seconds
        # The app's own evaluate_fn has paid for these means already.
        served = ((row.round, row.simulated_seconds) for row in run.server_evaluations)
        times |= {round: seconds for round, seconds in served if seconds}
    times[0] = 0.0
    rounds = sorted(round for round in metrics if metrics[round] and round in times)
    return [
        Point(round, times[round], metrics[round], ends.get(last + 1) if round > last + 1 else None)
        for last, round in pairwise([0, *rounds])
    ]


def _reads_means(run: Run, model_bytes: int) -> bool:
    """Return whether the server got each mean; otherwise only the last round moves one more."""
    totals = [through or 0 for row in run.segments for _, through in row._traffic.values()]
    per_round = [end - start for start, end in pairwise(totals)]
    return len(per_round) > 1 and per_round[-1] - per_round[-2] < model_bytes / 2


def _upload_s(run: Run, round: int, network: Network, model_bytes: int) -> float:
    """Return the time in which a node of a round sends the mean to the server."""
    reliable = replace(network, availability=None, loss_probability=0.0)
    clock = TransferClock(reliable, run.config.num_nodes, lambda _: None)
    holders = set(run.config.plan.active(round)) - {VACANT}
    collect(clock, sorted(holders) or [0], model_bytes, round)
    return clock.now


def replace_evaluations(run: Run, curve: list[Point]) -> None:
    """Give the run folder these evaluations in place of the app's own, for the report."""
    file = run.folder / METRICS
    lines = file.read_bytes().splitlines(keepends=True)
    replaced = EvaluationRow | ServerEvaluationRow
    *rows, end = (line for line in lines if not isinstance(parse_row(line, str(file)), replaced))
    wall_s = {row.round: row.seconds for row in run.rounds}
    evaluations = [
        ServerEvaluationRow(point.round, wall_s.get(point.round, 0.0), point.metrics, point.seconds)
        for point in curve
    ]
    write_atomic(file, [*rows, *(to_line(row).encode() for row in evaluations), end])
