"""The values that ``flwr-gossip compare`` exchanges with the processes that run its trials.

A *candidate* is a way to train the app: its own strategy, possibly with other settings. A *draw* is
a seed of the network. A *trial* is the run of one candidate (its ``entrant``) on one draw.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

COMPLETE = "complete"

RESULT = "result.json"
LOG = "output.log"
"""The files that a trial leaves in its folder, beside the run folder."""


class Mixing(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options that a comparison varies, with the defaults of ``serverless``."""

    topology: str = COMPLETE
    average_every: int = 0
    """If not 0, the strategy is Gossip with its default topology, and evaluates its averages."""
    momentum: float = 0.0
    codec: str = "none"
    overlap: bool = False
    wait_for: float = 1.0
    peer_timeout: float = 10.0
    for_devices: bool = False
    """True for ``Teleportation.for_devices``; the fields above then have its values."""
    keeps_evaluations: bool = False
    """True if the app's own evaluations run in each round."""

    @property
    def evaluates_at_end(self) -> bool:
        """True if the app's own evaluations run only after the last round."""
        return not (self.keeps_evaluations or self.average_every)

    def arguments(self) -> dict[str, Any]:
        """Return the options that are not at their defaults."""
        options = dict(msgspec.to_builtins(self))
        options.pop("keeps_evaluations", None)  # the wrappers do so by default
        return options


PLAIN = Mixing(keeps_evaluations=True)
"""The mixing of ``serverless(strategy)``, which is also that of a server."""


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A way to train the app. By default it is the project's strategy with a server.

    Attributes
    ----------
    is_converted : bool
        True for the run that ``convert`` gives, or that a converted project has.
    mixing : Mixing, optional
        With it, the strategy runs as :func:`call_of` says.
    active : int, optional
        The nodes that train in a round, if not as many as the strategy samples.
    least : int, optional
        A limit on the strategy's minimum numbers of nodes, for which it would wait.
    deadline_s : float, optional
        The time for which a server waits for replies, if not the project's.
    server_momentum : float
        If it is not 0, Flower's FedAvgM takes the place of FedAvg.
    """

    is_converted: bool = False
    mixing: Mixing | None = None
    active: int | None = None
    least: int | None = None
    deadline_s: float | None = None
    server_momentum: float = 0.0

    @property
    def has_server(self) -> bool:
        """True if a server averages the models."""
        return not self.is_converted and self.mixing is None


OWN = Candidate()
CONVERTED = Candidate(is_converted=True)


class Goal(msgspec.Struct, frozen=True):
    """The value of a metric that a run has to reach; a loss has to fall to it."""

    metric: str
    value: float
    is_loss: bool

    def is_met(self, metrics: dict[str, float]) -> bool:
        """Return whether an evaluation reaches the goal."""
        if self.metric not in metrics:
            return False
        measured = metrics[self.metric]
        return measured <= self.value if self.is_loss else measured >= self.value


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The flags that all trials share. Paths start in the copy of the app.

    ``least`` is the default for ``Candidate.least``, set if the project's minimum is never reached.
    """

    nodes: int
    run_config: list[str]
    node_config: list[str]
    network: dict[str, Any]
    least: int | None = None


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """One run. It ends at the ``goal``, or at the first of its limits.

    ``num_rounds`` replaces the project's. ``max_seconds`` is simulated time, and ``budget_s`` real.
    """

    setup: Setup
    entrant: Candidate
    seed: int
    goal: Goal | None = None
    num_rounds: int | None = None
    max_seconds: float | None = None
    budget_s: float | None = None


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
    has_optimizer : bool
        True for FedAdam and the like, which need one exact mean.
    kept : dict
        The project's options that all candidates without a server get, such as ``secure``. Only
        numbers and strings are included.
    kept_code : list of str
        The same as arguments in Python.
    stand_in_code : list of str
        The arguments that FedAvg takes over from Gossip or Teleportation.
    given_arguments : list of str
        The names of the arguments of a plain FedAvg that are not at their defaults.
    is_stand_in : bool
        True if the project has no strategy with a server, and FedAvg takes that part.
    has_central_dp : bool
        True inside one of Flower's wrappers for differential privacy.
    converted : Mixing, optional
        The momentum and the evaluations of the project's conversion; None if it needs a server.
    is_adaptive : bool
        True if its optimizer is FedAdam, FedYogi or FedAdagrad.
    has_masks : bool
        True if the project is converted, and its line masks the updates.
    """

    name: str
    written: str
    is_old: bool
    num_rounds: int
    num_active: int
    minimums: dict[str, int]
    can_sample: bool
    can_add_momentum: bool
    has_optimizer: bool
    kept: dict[str, Any]
    kept_code: list[str]
    stand_in_code: list[str] = []
    given_arguments: list[str] = []
    is_stand_in: bool = False
    has_central_dp: bool = False
    converted: Mixing | None = PLAIN
    is_adaptive: bool = False
    has_masks: bool = False


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """Measurements of a run's local updates, from which times are predicted.

    ``examples`` and ``measured_s``, the time of a call on this machine, have an entry for each node
    that has trained. ``noise_ratio`` is the mean squared length of an update, divided by that of
    the expected update.
    """

    model_bytes: int
    num_numbers: int
    examples: list[float]
    measured_s: list[float]
    noise_ratio: float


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
        nodes" are online, or "lost" if its process has died, which says nothing of the candidate.
    judge : str
        How the models were evaluated, in words.
    seconds : float
        The simulated time of the whole run.
    through_server, between_clients : int
        Its traffic in bytes.
    local_updates : list of int
        The number of trainings in each round.
    doubts : str
        The run's own verdict on its final model; "" if all is well.
    client_error : str
        An exception of a ClientApp, if there was one.
    was_cut : bool
        True if ``budget_s`` has ended it.
    cpu_s, wall_s : float
        Its cost on this machine.
    """

    error: str = ""
    cause: Literal["", "too slow", "too few nodes", "lost"] = ""
    strategy: StrategyFacts | None = None
    work: Work | None = None
    judge: str = ""
    curve: list[Point] = []
    seconds: float = 0.0
    through_server: int = 0
    between_clients: int = 0
    local_updates: list[int] = []
    doubts: str = ""
    client_error: str = ""
    was_cut: bool = False
    cpu_s: float = 0.0
    wall_s: float = 0.0

    def arrival(self, goal: Goal) -> Point | None:
        """Return the first point that reaches the goal."""
        return next((point for point in self.curve if goal.is_met(point.metrics)), None)


def sampling(strategy: StrategyFacts, candidate: Candidate, num_nodes: int) -> dict[str, float]:
    """Return the attributes of a Flower strategy that a candidate changes, with their values."""
    fraction_key, min_key = "fraction_train", "min_train_nodes"
    if strategy.is_old:
        fraction_key, min_key = "fraction_fit", "min_fit_clients"
    active = candidate.active or strategy.num_active
    limits = dict.fromkeys(strategy.minimums, candidate.least or num_nodes)
    limits[min_key] = min(active, candidate.least or active)
    lowered = {
        name: limits[name] for name, value in strategy.minimums.items() if value > limits[name]
    }
    # The minimum, and not the fraction, may have decided how many nodes the project samples.
    if not (candidate.active or (min_key in lowered and strategy.can_sample)):
        return dict(lowered)
    return {fraction_key: fraction_for(active, num_nodes), **lowered}


def call_of(
    strategy: StrategyFacts, candidate: Candidate, num_nodes: int
) -> tuple[str, dict[str, Any]]:
    """Return the name of the wrapper that builds a candidate's strategy, and its arguments.

    The trial and the printed code both come from this. They add the project's ``kept`` options.
    """
    mixing = candidate.mixing or Mixing()
    active = candidate.active or strategy.num_active
    arguments = mixing.arguments()
    if mixing.average_every:
        del arguments["topology"]
        return "Gossip", arguments | {"evaluate_every": mixing.average_every}
    if mixing.for_devices:
        arguments = {"num_active": active}
        arguments |= {"codec": mixing.codec} if mixing.codec != "none" else {}
        arguments |= {} if "weighting" in strategy.kept else {"weighting": "equal"}
        return "Teleportation.for_devices", arguments
    is_exact = mixing.topology == COMPLETE and not (mixing.momentum or mixing.overlap)
    if is_exact or strategy.has_central_dp:
        return "serverless", arguments
    arguments = {"topology": mixing.topology} | arguments
    if active < num_nodes:
        return "Teleportation", {"num_active": active} | arguments
    return "Gossip", arguments


def fraction_for(active: int, num_nodes: int) -> float:
    """Return the shortest fraction with which Flower, which rounds down, samples so many nodes."""
    shares = (round((active + 0.2) / num_nodes, digits) for digits in range(1, 12))
    return min(1.0, next(share for share in shares if int(num_nodes * share) == active))
