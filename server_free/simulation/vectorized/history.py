"""The result of a vectorized simulation, and the progress display and run folder of its rounds.

:func:`.simulate` passes each round to a :class:`RunRecord`, and returns a
:class:`SimulationResult`.
"""

from __future__ import annotations

import copy
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.utils import vector_to_parameters

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.runs.display import Show, run_display
from flwr_gossip.server_free.runs.frames import with_totals
from flwr_gossip.server_free.runs.life_cycle import Ending, FinalModel, end_row, recorded_run
from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.runs.rows import SimulatedRow
from flwr_gossip.server_free.runs.verdict import Verdict
from flwr_gossip.server_free.runs.writer import RunWriter, now
from flwr_gossip.server_free.schedules import Teleport
from flwr_gossip.server_free.simulation.network.app_timeline import (
    AppTimeline,
    Cost,
    Costs,
    Segment,
)
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.timeline import NodeUsage, Timeline
from flwr_gossip.server_free.support.versions import plugin_version

from .batched import Layout
from .evaluator import mean_model
from .jsonl import Record, write_jsonl

if TYPE_CHECKING:
    import pandas as pd  # type: ignore[import-untyped]


class RunRecord:
    """Displays the rounds of a run and, with a writer, writes them to a folder."""

    def __init__(self, writer: RunWriter | None, show: Show) -> None:
        self.writer = writer
        self._show = show
        self._started_at = time.monotonic()
        self._last: Record = {"round": 0}
        self._result: SimulationResult | None = None

    def take(self, record: Record) -> None:
        """Display and write a round."""
        self._last = record
        self._show([SimulatedRow(record)])
        if self.writer:
            self.writer.write([SimulatedRow(record)])

    def finish(self, result: SimulationResult) -> None:
        """Keep the result, so that :meth:`end` can save its global model and status."""
        self._result = result

    def end(
        self, error: BaseException | str | None, plan: Plan, timeline: Timeline | None
    ) -> Ending:
        """Display the end of the run, and return the last entries of its folder."""
        last = int(self._last["round"])
        model = verdict = collection_s = None
        if result := self._result:
            plan = result.plan
            verdict = result.verdict
            slots = ",".join(map(str, range(plan.num_slots)))
            model = FinalModel(result.mean_arrays, last, about={"slots": slots})
            if self.writer and timeline and last:
                collection_s = _collection_s(timeline.network, plan, last, result.layout.num_bytes)
            if result.diverged_at is not None:
                error = f"it diverged in round {result.diverged_at}"
        seconds = round(time.monotonic() - self._started_at, 3)
        simulated_s = self._last.get("seconds")
        times = {"simulated_seconds": simulated_s, "collection_s": collection_s}
        row = end_row(last, seconds, error, verdict=verdict, **times)
        self._show([row])
        states = timeline.states if timeline else None
        devices = [states.row(simulated_s)] if self.writer and states and simulated_s else []
        return Ending(row, devices, model, plan.to_json())


def _collection_s(network: Network, plan: Plan, round: int, size: int) -> float:
    """Return the seconds an app would need to send a round's mean model to an unlimited server."""
    timeline = AppTimeline(
        network,
        plan,
        Costs(plan.num_nodes, Cost(0.0, size, 0.0, size)),
        lambda _first, _seconds: Segment(round),
        initial_bytes=size,
        mean_bytes=size,
    )
    holders = [node for node in plan.active(round) if node != VACANT]
    return timeline.way_back(holders, round, size)[0]


@contextmanager
def run_record(
    plan: Plan,
    layout: Layout,
    folder: str | os.PathLike[str] | None,
    progress: bool | None,
    timeline: Timeline | None = None,
) -> Iterator[RunRecord]:
    """Yield the record of a vectorized run, which is written if there is a folder.

    Another run is never overwritten: a number is added to the folder's name. If the run fails, the
    reason is written.
    """
    name = "Teleportation" if isinstance(plan.schedule, Teleport) else "Gossip"
    description = f"{name} over {plan.topology.spec}, {plan.num_slots} slots, vectorized"
    config = RunConfig(
        version=plugin_version(),
        training=secrets.token_hex(16),
        flower_run=None,
        runtime="vectorized",
        strategy={"name": name, "description": description, "settings": {}},
        num_nodes=plan.num_nodes,
        num_slots=plan.num_slots,
        num_rounds=plan.num_rounds,
        plan_json=plan.to_json(),
        nodes=(),
        parameters=layout.size,
        model_bytes=layout.num_bytes,
        started=now(),
        network=described(timeline.network) if timeline else None,
    )
    path = Path(folder).expanduser().absolute() if folder else None

    def ending(error: BaseException | None) -> Ending:
        return run.end(error, plan, timeline)

    with (
        run_display(config, progress) as show,
        recorded_run(path, config, ending, required=True) as writer,
    ):
        run = RunRecord(writer, show)
        yield run


@dataclass(frozen=True, slots=True, eq=False)
class SimulationResult:
    """The history and the models of a run.

    Attributes
    ----------
    history : list of dict
        One record for each round, with these entries:

        - ``round``, ``learning_rate`` and ``active``, the number of nodes that trained;
        - ``epoch``: samples that all nodes have used so far, divided by the samples that they have;
        - ``train_loss``: mean over the active nodes and their local steps, each before its update;
        - ``transfers`` and ``bytes``: models sent between nodes after the round, and their size,
          with what only a slot's next node gets, such as momentum. These are whole models, also
          where a deployment would average in parts; with a network, the parts count.

        With a network, ``transfers`` is left out and there are instead:

        - ``seconds`` and ``median_seconds``: simulated seconds from the start of the run until the
          last slot, and the median slot, had mixed the round's models;
        - ``bytes``: bytes sent after the round;
        - ``missing``: models of the round that did not arrive;
        - ``offline``: nodes that were offline when they were needed.

        Evaluation rounds also have ``consensus_distance`` and, with test data, four entries for
        each metric: the mean over the slots, ``test_NAME``; its range, ``test_NAME_min`` and
        ``test_NAME_max``; and the metric of the global model, ``served_NAME``. With
        ``evaluate_nodes``, there are also ``nodes_NAME``, ``nodes_NAME_min`` and
        ``nodes_NAME_max`` for the newest models of all nodes.
    models : (k, d) tensor
        The slots' mixed models after the last round; ``layout`` describes the columns.
    layout : Layout
        Names and shapes of the trained parameters, in the order of the columns.
    plan : Plan
        Schedule, topology and live lists: enough to recompute the run.
    diverged_at : int or None
        The round in which a loss or a model was no longer finite. The training ended there.
    nodes : dict of int to NodeUsage
        With a network: simulated seconds and bytes of each node that took part.
    slot_metrics : dict of str to (k,) float64
        With test data: each metric of each slot's model at the last evaluation. In Gossip, slot i
        belongs to node i.
    shares : (k,) float64 or None
        With ``weighting="examples"``: the weights of the slots in the global model.
    verdict : Verdict
        The reasons to distrust the final model. As text, it is "" if all is well.
    """

    history: list[Record]
    models: Tensor
    layout: Layout
    plan: Plan
    diverged_at: int | None
    module: nn.Module = field(repr=False)
    nodes: dict[int, NodeUsage] = field(default_factory=dict)
    slot_metrics: dict[str, NDArray[np.float64]] = field(default_factory=dict)
    shares: NDArray[np.float64] | None = None
    verdict: Verdict = field(default_factory=Verdict)

    def __repr__(self) -> str:
        """Return one line with the last round's record."""
        last = {name: f"{v:.6g}" for record in self.history[-1:] for name, v in record.items()}
        shape = tuple(self.models.shape)
        return f"SimulationResult(models={shape}, diverged_at={self.diverged_at}, last={last})"

    def state_dict(self, slot: int) -> dict[str, Tensor]:
        """Return a slot's model for ``load_state_dict``, with buffers and untrained parameters."""
        if not 0 <= slot < len(self.models):
            raise PlanError(f"slot must be between 0 and {len(self.models) - 1}, got {slot}.")
        return self._state_dict(self.models[slot])

    def mean_state_dict(self) -> dict[str, Tensor]:
        """Return the mean of the slots' models, which is the model to use, as a state dict."""
        return self._state_dict(mean_model(self.models, self.shares))

    def mean_arrays(self) -> dict[str, NDArray[np.generic]]:
        """Return the mean of the slots' models as numpy arrays, named as in the state dict."""
        return {name: value.cpu().numpy() for name, value in self.mean_state_dict().items()}

    def save(self, folder: str | os.PathLike[str]) -> Path:
        """Write the record of this run to a folder, in the format that all runtimes use.

        If the folder already holds a run, a number is added to its name. Returns the folder
        written to, which ``read_run`` and ``flwr-gossip watch`` read. Raises ``RunError`` if it is
        not writable.
        """
        with run_record(self.plan, self.layout, folder, progress=False) as run:
            for record in self.history:
                run.take(record)
            run.finish(self)
        return run.writer.folder if run.writer else Path(folder)

    def to_pandas(self) -> pd.DataFrame:
        """Return the history as a table with one row for each round; NaN if not evaluated.

        As in the tables of other runs, ``updates`` and ``bytes_between_clients`` are totals so far.
        """
        import pandas

        return pandas.DataFrame(with_totals(self.history))

    def nodes_to_pandas(self) -> pd.DataFrame:
        """Return the usage of all n nodes as a table; zeros for nodes that never took part.

        The columns are those of :class:`NodeUsage`, the index is the node. Raises ``PlanError`` if
        the training had no network.
        """
        import pandas

        if not self.nodes:
            raise PlanError(
                "nodes is empty: the usage of nodes is recorded only with a network; call "
                "simulate(..., network=Network.lan()) or use another Network."
            )
        idle = NodeUsage()
        rows = [asdict(self.nodes.get(node, idle)) for node in range(self.plan.num_nodes)]
        return pandas.DataFrame(rows, index=pandas.RangeIndex(len(rows), name="node"))

    def to_jsonl(self, path: str | os.PathLike[str]) -> None:
        """Write the history as one JSON object for each round; non-finite values become null.

        :func:`read_jsonl` reads it back. The file is written atomically. Raises ``PlanError`` if
        that fails.
        """
        write_jsonl(self.history, path)

    def _state_dict(self, row: Tensor) -> dict[str, Tensor]:
        model = copy.deepcopy(self.module)
        vector_to_parameters(row, [p for p in model.parameters() if p.requires_grad])
        return {name: value.clone() for name, value in model.state_dict().items()}
