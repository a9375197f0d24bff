"""Saves the result of a strategy with a server as a run folder, which reports can compare."""

from __future__ import annotations

import math
from collections.abc import Iterable
from logging import INFO
from pathlib import Path

from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_gossip.server_free.flower_internals import from_record, is_simulation
from flwr_gossip.server_free.runs.frames import strategy_cells
from flwr_gossip.server_free.runs.life_cycle import Ending, FinalModel, end_row, recorded_run
from flwr_gossip.server_free.runs.rows import EvaluationRow, RoundRow, Row, ServerEvaluationRow
from flwr_gossip.server_free.runs.server_config import RUN_FOLDER, server_run_config
from flwr_gossip.server_free.runs.writer import FOLDER_LINE, default_folder
from flwr_gossip.server_free.support.logs import log

from .results import METRICS, GossipResult, storable


def save_result(
    result: Result,
    folder: str | Path | None = None,
    *,
    strategy: Strategy | str = "FedAvg",
    grid: Grid | None = None,
    context: Context | None = None,
) -> Path | None:
    """Save the result of FedAvg, or of another strategy with a server, as a run folder.

    ``flwr-gossip report`` can then compare it with other runs. Call it in ``server_app.py`` after
    ``strategy.start(...)``. It is not needed with ``flwr-gossip simulate``, which records all runs,
    nor with the strategies of this package, which do so themselves: nothing more is saved then.

    Flower's ``Result`` has neither times nor traffic, so a report shows them as unknown.

    Parameters
    ----------
    result : Result
        The return value of ``strategy.start(...)``.
    folder : str or Path, optional
        The new folder, by default ``runs/DATE-TIME-STRATEGY``. If it exists, a number is added.
    strategy : Strategy or str (default: "FedAvg")
        The strategy, or its name. The strategy itself adds its options and, together with
        ``grid``, the number of nodes that train in a round, so runs can be compared by local
        updates. It is needed if it has its own functions to aggregate metrics: with a name alone,
        all metrics count as means weighted by examples, which is Flower's default.
    grid : Grid, optional
        The grid of the ServerApp, for the number of nodes.
    context : Context, optional
        The context of the ServerApp, for the run config, such as the learning rate.

    Returns
    -------
    Path or None
        The folder. None if nothing was saved: a folder that cannot be written is a warning, since
        the training is over and its result must not be lost.
    """
    if isinstance(result, GossipResult):
        log(INFO, "save_result: nothing to do, since the strategy writes a run folder itself.")
        return None
    name = strategy if isinstance(strategy, str) else type(strategy).__name__
    if folder is None and (recorded := vars(result).get(RUN_FOLDER)):
        return Path(recorded)
    target = default_folder(name) if folder is None else Path(folder).expanduser().absolute()
    if target is None:
        return None
    model = from_record(result.arrays) if isinstance(result.arrays, ArrayRecord) else {}
    last_round = max((round for field in METRICS for round in getattr(result, field)), default=0)
    num_nodes = len(list(grid.get_node_ids())) if grid else 0
    runtime = "unknown"
    if grid is not None:
        runtime = "simulation" if is_simulation(grid) else "deployment"
    config = server_run_config(
        strategy,
        model,
        context.run_config if context else {},
        flower_run=context.run_id if context else None,
        runtime=runtime,
        num_nodes=num_nodes,
        num_slots=_num_trained(strategy, num_nodes),
        num_rounds=last_round,
        started="",
    )

    cells = strategy_cells(result.train_metrics_clientapp, result.evaluate_metrics_clientapp)
    # FedAvg's ``aggregate_train`` returns no metrics only if no node has trained.
    if getattr(type(strategy), "aggregate_train", None) is FedAvg.aggregate_train:
        for round in range(1, last_round + 1) - result.train_metrics_clientapp.keys():
            cells.setdefault(round, {})["active"] = 0

    def ending(error: BaseException | None) -> Ending:
        row = end_row(last_round, math.nan, error, _cells=cells)
        return Ending(row, model=FinalModel(lambda: model, last_round))

    with recorded_run(target, config, ending) as writer:
        if writer is None:
            return None
        writer.write(_rows(result, strategy))
    log(INFO, "%s%s", FOLDER_LINE, writer.folder)
    return writer.folder


def _num_trained(strategy: Strategy | str, num_nodes: int) -> int:
    """Return how many nodes the strategy samples in a round, by Flower's rule; 0 if unknown."""
    if not isinstance(strategy, FedAvg) or not num_nodes:
        return 0
    return max(int(num_nodes * strategy.fraction_train), strategy.min_train_nodes)


def _rows(result: Result, strategy: Strategy | str) -> Iterable[Row]:
    """Return the metrics as rows, in the order of the rounds."""
    row_types = {RoundRow: "train", EvaluationRow: "evaluate"}
    rows: list[RoundRow | EvaluationRow | ServerEvaluationRow] = []
    for row_type, name in row_types.items():
        # Flower's default is a mean weighted by examples, which is "accuracy-weighted" here.
        field = f"{name}_metrics_aggr_fn"
        is_default = getattr(strategy, field, None) in (None, getattr(FedAvg(), field))
        suffix = "-weighted" if is_default else ""
        for round, metrics in getattr(result, f"{name}_metrics_clientapp").items():
            rows.append(row_type(round, math.nan, {key + suffix: v for key, v in metrics.items()}))
    for round, metrics in result.evaluate_metrics_serverapp.items():
        rows.append(ServerEvaluationRow(round, math.nan, storable(metrics)))
    return sorted(rows, key=lambda row: row.round)
