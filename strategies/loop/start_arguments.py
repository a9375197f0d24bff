"""The arguments of ``start``, which all runs of one call share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from flwr.app import ConfigRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from ...server_free.secure.protocol import SMALLEST_GROUP
from ..nodes.connections import Connections
from ..nodes.joining import assemble
from ..nodes.roster import Roster
from ..own_state.snapshots import OwnState
from ..records.checkpoint import Checkpoint
from ..records.recording import Recording
from ..records.run_log import RunLog
from ..records.saved_run import SavedRun
from ..results import GossipResult
from ..run.initial import InitialModel
from ..settings import Settings
from .evaluating import EvaluateFn

ShouldStop = Callable[[int, Result], bool]
OnRound = Callable[[int, GossipResult], object]


@dataclass(frozen=True, slots=True)
class StartArguments:
    """The arguments of ``start``, with the recording, the log and the checkpoint of the run.

    See :meth:`.strategy.Decentralized.start` for the meaning of the arguments. ``evaluate_every``
    is None if nothing is evaluated. ``check_options`` takes the places of a run, and applies the
    table of options. It is cached, so the further runs of one ``start`` do not warn again.
    ``warned`` does the same for the warnings about arrays and privacy.
    """

    initial: InitialModel
    num_rounds: int
    timeout_s: float
    train: ConfigRecord
    evaluate: ConfigRecord
    evaluate_every: int | None
    evaluate_fn: EvaluateFn | None
    should_stop: ShouldStop | None
    on_round: OnRound | None
    recording: Recording
    log: RunLog
    check_options: Callable[..., object]
    checkpoint: Checkpoint | None = None
    own_state: OwnState | None = None
    """What the user's code remembers between rounds, if there is a checkpoint."""
    warned: set[str] = field(default_factory=set)
    train_by_round: Callable[[int], ConfigRecord] | None = None
    """Returns the config of a round, in place of ``train``."""
    given_timeout_s: float | None = None
    """The user's ``timeout``, for messages, if ``timeout_s`` is another one."""

    @property
    def saved(self) -> SavedRun | None:
        """The state of the earlier run to resume, or None for a new run."""
        return self.checkpoint.saved if self.checkpoint else None

    def roster(self, grid: Grid, settings: Settings, least: int = 0) -> Roster:
        """Wait for the nodes, by default for ``least`` of them or more, and return them."""
        if self.checkpoint and self.saved:
            is_unattended = self.checkpoint.is_unattended
            return self.saved.restore_roster(grid, settings, self.timeout_s, is_unattended)
        usual = SMALLEST_GROUP if settings.secure else 0
        members = assemble(grid, settings.min_available_nodes, settings.join_timeout, least, usual)
        return Roster(grid, members, Connections(settings.unreachable))
