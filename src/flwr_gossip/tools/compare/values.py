"""The values that ``flwr-gossip compare`` exchanges with the processes that run its trials.

A *candidate* is a way to train the app: its own strategy, possibly with other settings. A *trial*
is the run of one candidate (its ``entrant``) with one seed of the network.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

RESULT = "result.json"
LOG = "output.log"
"""The files that a trial leaves in its folder, beside the run folder."""

UNFINISHED = "unfinished-trial-"
"""The beginning of the name of a running trial's folder."""

REPORT = "report.html"
STAMPS = ".compared-files"
"""The files beside the trials' folders. The latter says for which inputs the trials are valid."""


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A way to train the app. By default it is the project's strategy with a server.

    Attributes
    ----------
    is_converted : bool
        True for the line that a converted project has.
    wrapper : str
        The function or class of this package that takes the project's strategy, if any.
    codec : str
        The wrapper's option of that name.
    active : int, optional
        The nodes that train in a round, if the candidate chooses their number.
    server_momentum : float
        If it is not 0, Flower's FedAvgM takes the place of FedAvg.
    """

    is_converted: bool = False
    wrapper: Literal["", "serverless", "Gossip", "Teleportation", "Teleportation.for_devices"] = ""
    codec: str = "none"
    active: int | None = None
    server_momentum: float = 0.0

    @property
    def has_server(self) -> bool:
        """True if a server averages the models."""
        return not (self.is_converted or self.wrapper)


OWN = Candidate()
CONVERTED = Candidate(is_converted=True)


class Goal(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a metric that a run has to reach; a loss has to fall to it."""

    metric: str
    value: float
    is_loss: bool
    first_round: int = 0
    """As in :class:`TrialResult`, of the run that sets the goal. Earlier rounds are not judged."""

    def is_met(self, metrics: dict[str, float]) -> bool:
        """Return whether an evaluation reaches the goal."""
        if self.metric not in metrics:
            return False
        measured = metrics[self.metric]
        return measured <= self.value if self.is_loss else measured >= self.value


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The flags that all trials share. Paths start in the copy of the app.

    ``least`` limits the strategy's minimum numbers of nodes, if so many are never online at once.
    """

    nodes: int
    run_config: list[str]
    node_config: list[str]
    network: dict[str, Any]
    least: int | None = None


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """One run. It ends at the ``goal``, or at the first of its limits.

    ``num_rounds`` replaces the project's. ``max_seconds`` is simulated time.
    """

    setup: Setup
    entrant: Candidate
    seed: int
    goal: Goal | None = None
    num_rounds: int | None = None
    max_seconds: float | None = None


class StrategyFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The strategy that a project starts.

    Attributes
    ----------
    name : str
        Its class name; "FedAvg" if ``is_stand_in`` is set.
    written : str
        "serverless", "Gossip" or the like if the project is converted, else "".
    is_old : bool
        True for Flower's old API.
    num_rounds, num_active : int
        The project's rounds, and the nodes that it samples for one.
    minimums : dict of str to int
        Its attributes such as ``min_available_nodes``.
    can_sample : bool
        True if Flower's code chooses the nodes, so that a fraction sets their number.
    can_add_momentum : bool
        True if FedAvgM can take its place.
    kept : dict of str to str
        The project's options that all wrappers get, such as ``secure``, with their values as code.
    stand_in_code : list of str
        The arguments that FedAvg takes over from Gossip or Teleportation.
    given_arguments : list of str
        The names of the arguments of a plain FedAvg that are not at their defaults.
    is_stand_in : bool
        True if the project has no strategy with a server, and FedAvg takes that part.
    protection : str
        An option of a converted project that a server would drop, such as ``secure``; or "".
    step_codec : str
        The codec of a line that is otherwise a plain ``serverless(strategy)``; else "".
    has_momentum : bool
        True if a converted project's line has the option ``momentum``, or is ``for_devices``.
    """

    name: str
    written: str
    is_old: bool
    num_rounds: int
    num_active: int
    minimums: dict[str, int]
    can_sample: bool
    can_add_momentum: bool
    kept: dict[str, str] = {}
    stand_in_code: list[str] = []
    given_arguments: list[str] = []
    is_stand_in: bool = False
    protection: str = ""
    step_codec: str = ""
    has_momentum: bool = False


class Point(msgspec.Struct, frozen=True):
    """The metrics of the mean model after a round, and the time at which the ServerApp has it.

    If the rounds before it were not evaluated, ``not_before`` is the end of the first of these.
    """

    round: int
    seconds: float
    metrics: dict[str, float]
    not_before: float | None = None


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a trial. If it has an ``error``, nothing else counts.

    Attributes
    ----------
    cause : str
        The kind of the error: "too slow" if not even one round fits into ``max_seconds``, "too few
        nodes" are online, "refused" before any training, or "lost" if its process has died, which
        says nothing of the candidate.
    examples : list of float
        The number of examples of each node that has trained.
    judge : str
        How the models were evaluated, in words.
    first_round : int
        The round in which the model got its final shapes, if after round 1. Earlier models do
        another task, such as one with fewer classes, so the curve has only the initial one.
    through_server, between_clients : int
        The traffic of the whole run in bytes.
    local_updates : list of int
        The number of trainings in each round.
    doubts : str
        The run's own verdict on its final model; "" if all is well.
    client_error : str
        An exception of a ClientApp, if there was one.
    has_masks : bool
        True if the strategy masks the updates, given peers with TLS.
    cpu_s : float
        Its cost on this machine.
    """

    error: str = ""
    cause: Literal["", "too slow", "too few nodes", "refused", "lost"] = ""
    strategy: StrategyFacts | None = None
    examples: list[float] = []
    judge: str = ""
    curve: list[Point] = []
    first_round: int = 0
    through_server: int = 0
    between_clients: int = 0
    local_updates: list[int] = []
    doubts: str = ""
    client_error: str = ""
    has_masks: bool = False
    cpu_s: float = 0.0

    def arrival(self, goal: Goal) -> Point | None:
        """Return the first point that reaches the goal."""
        return next((point for point in self.curve if goal.is_met(point.metrics)), None)
