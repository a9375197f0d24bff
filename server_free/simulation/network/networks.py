"""Description of a simulated network: computing speed, latency, bandwidth and availability.

A :class:`Network` does not depend on the number of nodes and has no state. Every property is a pure
function of (seed, node, round, time) and is drawn on demand. So a simulation of 100,000 nodes of
which 16 are active costs no more than one of 16 nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf, nan
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike

from flwr_gossip.server_free.arrays.models import read_only
from flwr_gossip.server_free.arrays.parts import Cutting
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.schedules import check_seed
from flwr_gossip.server_free.support.validation import check_int, check_number

from .availability import Availability, OnlineTrace, OnOff
from .distributions import Bools, Distribution, Floats, Ints, LogNormal, uniforms

Quantity: TypeAlias = float | Sequence[float] | Floats | Distribution
"""One number for all nodes, one number for each, or a distribution to draw each node's from."""

Latency: TypeAlias = Quantity | Callable[[Ints, Ints], Floats]

RATES = ("upload_bytes_per_s", "download_bytes_per_s")
QUANTITIES = ("compute_s", "latency_s", *RATES)
COMPUTE_PER = ("call", "example", "measured")
_JITTERS = ("compute_jitter", "latency_jitter")


@dataclass(frozen=True, slots=True)
class Stragglers:
    """Some nodes compute more slowly: always the same ones, or different ones in every round.

    Parameters
    ----------
    share : float
        Probability, 0 to 1, that a node is slow.
    factor : float
        Factor by which a slow node takes longer, 1 or more.
    each_round : bool (default: False)
        Whether the slow nodes are drawn anew in each round.
    """

    share: float
    factor: float
    each_round: bool = False

    def __post_init__(self) -> None:
        if not 0 <= self.share <= 1:
            raise PlanError(f"Stragglers: share must be between 0 and 1, got {self.share!r}.")
        check_number("Stragglers: factor", self.factor, 1.0)

    def factors(self, nodes: Ints, round: int, seed: int) -> Floats:
        """Return the factor of each node's compute time in a round, (m,) float64."""
        drawn, _ = uniforms(seed, "stragglers", nodes, round if self.each_round else 0)
        return np.where(drawn < self.share, self.factor, 1.0)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Network:
    """The speed, latency, bandwidth and availability of the nodes.

    Quantities can be one number for all nodes, one number for each node, or a ``Distribution`` from
    which each node's value is drawn once.

    Parameters
    ----------
    compute_s : quantity (default: 1.0)
        Seconds that a node needs for a local step, 0 or more. For a ClientApp, see ``compute_per``.
    latency_s : quantity, (n, n) array or callable (default: 0.0)
        Seconds from the request until the first byte arrives, 0 or more. A transfer's latency is
        the *sum* of its sender's and its receiver's value. An (n, n) array [sender, receiver] or a
        callable ``(senders, receivers) -> (m,)`` gives the total for each pair instead.
    upload_bytes_per_s, download_bytes_per_s : quantity (default: inf)
        Maximum rate at which a node sends and receives, over all its transfers, above 0. 1 Mbit/s
        is 125,000 bytes per second.
    compute_jitter, latency_jitter : Distribution, optional
        Random factors: for the compute time of each node and round, and for the latency of each
        transfer.
    stragglers : Stragglers, optional
        Nodes that compute more slowly.
    availability : OnOff, OnlineTrace or another Availability, optional
        The times at which nodes are online; by default always.
    overhead_bytes : int (default: 0)
        Bytes that each transfer takes beside the model, such as headers and the names of tensors.
    loss_probability : float (default: 0.0)
        Probability, 0 to 1, that a transfer fails just before it is complete.
    seed : int (default: 0)
        Seed of all random numbers. A node's numbers do not depend on the number of nodes.
    compute_per : str (default: "call")
        The meaning of ``compute_s`` for a ClientApp. ``"call"``: the seconds of one call of its
        train function. ``"example"``: the seconds for each example that its reply reports.
        ``"measured"``: the factor by which the node is slower than this machine, on which each call
        is timed. Measured times differ from run to run.
    message_s : float (default: 0.0)
        Seconds that one Flower message and its reply cost beside their transfer, for all strategies
        alike: polling, and starting the ClientApp. Without a server, a node needs one about every
        ten minutes.
    server_bytes_per_s : float, optional
        Rate of the server's link in each direction. By default it has no limit. The models to and
        from the server then still take time on the nodes' own links.
    relay_bytes_per_s : float, optional
        If given, all transfers between nodes pass one relay, whose link has this rate in each
        direction. They share it as those of the server share its link. The relay stands where the
        server does; see :meth:`latency`. By default nodes reach each other directly.

    Raises
    ------
    PlanError
        If a value is invalid. Values that are drawn are checked when they are used.
    """

    compute_s: Quantity = 1.0
    latency_s: Latency = 0.0
    upload_bytes_per_s: Quantity = inf
    download_bytes_per_s: Quantity = inf
    compute_jitter: Distribution | None = None
    latency_jitter: Distribution | None = None
    stragglers: Stragglers | None = None
    availability: Availability | None = None
    overhead_bytes: int = 0
    loss_probability: float = 0.0
    seed: int = 0
    compute_per: str = "call"
    message_s: float = 0.0
    server_bytes_per_s: float | None = None
    relay_bytes_per_s: float | None = None

    def __post_init__(self) -> None:
        check_seed(self.seed)
        check_int("overhead_bytes", self.overhead_bytes, minimum=0)
        check_number("loss_probability", self.loss_probability, 0.0, 1.0)
        check_number("message_s", self.message_s)
        for name in ("server_bytes_per_s", "relay_bytes_per_s"):
            if getattr(self, name) is not None:
                check_number(name, getattr(self, name), above=0.0, infinite=True)
        if self.compute_per not in COMPUTE_PER:
            allowed = ", ".join(map(repr, COMPUTE_PER))
            raise PlanError(f"compute_per must be one of {allowed}, got {self.compute_per!r}.")
        for name in QUANTITIES:
            object.__setattr__(self, name, _as_quantity(name, getattr(self, name)))
        for name in _JITTERS:
            if getattr(self, name) is not None and not _is_distribution(getattr(self, name)):
                raise PlanError(
                    f"{name} must be a distribution of factors, such as LogNormal(1, 0.2), "
                    f"got {getattr(self, name)!r}."
                )

    @property
    def has_server(self) -> bool:
        """True if the server's link or the cost of a Flower message is given."""
        return bool(self.server_bytes_per_s or self.message_s)

    def check(self, num_nodes: int) -> None:
        """Raise ``PlanError`` if an array or a trace of this network lacks some of the nodes."""
        for name in QUANTITIES:
            table = getattr(self, name)
            if isinstance(table, np.ndarray) and len(table) < num_nodes:
                each = "a row and a column" if table.ndim == 2 else "one"
                raise PlanError(
                    f"{name} has values for {len(table)} nodes, but there are {num_nodes}; "
                    f"give {each} for each."
                )
        if isinstance(self.availability, OnlineTrace):
            untraced = set(range(num_nodes)).difference(self.availability.nodes)
            if untraced:
                raise PlanError(
                    f"the availability trace lacks {len(untraced)} of {num_nodes} nodes, first "
                    f"node {min(untraced)}; give it an interval, (0, inf) if it is always online."
                )

    def compute(self, nodes: Ints, round: int) -> Floats:
        """Return the time of each node for a local step in a round, (m,) seconds."""
        seconds = self._of_nodes("compute_s", nodes)
        if self.compute_jitter is not None:
            factors = self.compute_jitter.draw(*uniforms(self.seed, "compute-jitter", nodes, round))
            seconds = seconds * _checked("compute_jitter", factors, nodes)
        if self.stragglers is not None:
            seconds = seconds * self.stragglers.factors(nodes, round, self.seed)
        return seconds

    def training_seconds(
        self, nodes: Ints, round: int, examples: ArrayLike, measured_s: ArrayLike
    ) -> Floats:
        """Return the time of each node for a call of its train function in a round, (m,) seconds.

        ``examples`` are the numbers of examples that the calls reported, NaN if one reported none.
        ``measured_s`` are their durations on this machine. Each is one number, or one for each
        node. Raises ``PlanError`` if the time is given per example and a call reported none.
        """
        amount = {"call": 1.0, "example": examples, "measured": measured_s}[self.compute_per]
        amounts = np.broadcast_to(np.asarray(amount, np.float64), len(nodes))
        invalid = ~((amounts >= 0) & (amounts < inf))
        if invalid.any():
            raise PlanError(
                f"the training time is given per example, but node {nodes[invalid][0]} reported no "
                'valid number of examples; put "num-examples" into the metrics of its reply, or '
                "give the time per call."
            )
        return self.compute(nodes, round) * amounts

    def latency(self, senders: Ints, receivers: Ints, round: int) -> Floats:
        """Return the latency of transfers between nodes that start in a round, (m,) seconds.

        Through a relay, it is the sum of both nodes' latencies to the server, but at least the
        direct one. So a relay adds nothing to latencies that are given for each node.
        """
        seconds = self._direct_latency(senders, receivers, round)
        if self.relay_bytes_per_s is None or not self._has_pair_latencies:
            return seconds
        relayed = self.server_latency(senders, round) + self.server_latency(receivers, round)
        return np.maximum(seconds, relayed)

    def _direct_latency(self, senders: Ints, receivers: Ints, round: int) -> Floats:
        latency = self.latency_s
        if isinstance(latency, np.ndarray) and latency.ndim == 2:
            seconds = latency[senders, receivers]
        elif callable(latency):
            seconds = _checked("latency_s", np.asarray(latency(senders, receivers), np.float64))
        else:
            ends = self._of_nodes("latency_s", np.concatenate([senders, receivers]))
            seconds = ends[: len(senders)] + ends[len(senders) :]
        if self.latency_jitter is None:
            return seconds
        drawn = uniforms(self.seed, "latency-jitter", receivers, round, senders)
        return seconds * _checked("latency_jitter", self.latency_jitter.draw(*drawn))

    def server_latency(self, nodes: Ints, round: int) -> Floats:
        """Return the latency between nodes and the server, (m,) seconds: the nodes' own values.

        If latencies are given for pairs, it is half of that to the previous node, or to node 1.
        """
        others = np.abs(nodes - 1) if self._has_pair_latencies else nodes
        return self._direct_latency(nodes, others, round) / 2

    @property
    def _has_pair_latencies(self) -> bool:
        latency = self.latency_s
        return callable(latency) or (np.ndim(latency) == 2 and np.size(latency) > 1)  # type: ignore[arg-type]

    def relay_s(self, num_bytes: float) -> float:
        """Return the seconds in which so many bytes pass the relay; 0 if there is none."""
        return num_bytes / (self.relay_bytes_per_s or inf)

    def rates(self, nodes: Ints) -> tuple[Floats, Floats]:
        """Return the maximum upload and download rates, each (m,) in bytes per second."""
        upload, download = (self._of_nodes(name, nodes) for name in RATES)
        return upload, download

    def lost(self, senders: Ints, receivers: Ints, round: int) -> Bools:
        """Return which transfers of a round's models fail, (m,)."""
        if self.loss_probability == 0.0:
            return np.zeros(len(senders), np.bool_)
        return uniforms(self.seed, "loss", receivers, round, senders)[0] < self.loss_probability

    def online(self, nodes: Ints, time_s: float) -> tuple[Bools, Floats]:
        """Return which nodes are online at a time, and until when this is certain, both (m,)."""
        if self.availability is None:
            return np.ones(len(nodes), np.bool_), np.full(len(nodes), inf)
        return self.availability.online(nodes, time_s, self.seed)

    def _of_nodes(self, name: str, nodes: Ints) -> Floats:
        quantity = getattr(self, name)
        if isinstance(quantity, np.ndarray):
            return quantity[nodes]
        if _is_distribution(quantity):
            return _checked(name, quantity.draw(*uniforms(self.seed, name, nodes)), nodes)
        return np.full(len(nodes), float(quantity))

    @classmethod
    def lan(cls, **changes: Any) -> Network:
        """Return an example of machines at one switch: 0.1 ms per node, 1 Gbit/s both ways."""
        return _example(changes, 1e-4, 125e6, 125e6)

    @classmethod
    def sites(cls, **changes: Any) -> Network:
        """Return an example of organisations: 10 ms per node, 100 Mbit/s both ways."""
        return _example(changes, 0.01, 12.5e6, 12.5e6)

    @classmethod
    def home(cls, **changes: Any) -> Network:
        """Return an example of home connections: 10 ms per node, median 20 Mbit/s up, 100 down."""
        return _example(changes, 0.01, LogNormal(2.5e6, 0.5), LogNormal(12.5e6, 0.5))

    @classmethod
    def mobile(cls, **changes: Any) -> Network:
        """Return an example of phones: 25 ms per node, median 10 Mbit/s up and 40 down.

        On average they are online for ten minutes, then offline for one. Compute times vary by
        20 %.
        """
        defaults = {"availability": OnOff(600, 60), "compute_jitter": LogNormal(1.0, 0.2)}
        return _example(defaults | changes, 0.025, LogNormal(1.25e6, 0.7), LogNormal(5e6, 0.7))


def chances(
    network: Network, pairs: Sequence[tuple[int, int]], number: int
) -> Iterator[tuple[float, bool]]:
    """Draw (latency, is lost) for one transfer between each (sender, receiver) pair.

    ``number`` selects the random numbers; it is a round, possibly with an offset.
    """
    senders, receivers = np.array(pairs, np.int64).reshape(-1, 2).T
    latency = network.latency(senders, receivers, number).tolist()
    return zip(latency, network.lost(senders, receivers, number).tolist(), strict=True)


def cutting_on(network: Network, nodes: Collection[int], sent_bytes: int) -> Cutting:
    """Return how a deployment would split models into parts if these nodes send so many bytes."""
    upload, _ = network.rates(np.fromiter(nodes, np.int64))
    relay_share = (network.relay_bytes_per_s or inf) / max(1, len(nodes))
    return Cutting(sent_bytes=sent_bytes, line_rate=float(upload.min(initial=relay_share)))


def _example(changes: dict[str, Any], latency_s: float, up: Quantity, down: Quantity) -> Network:
    network = Network(latency_s=latency_s, upload_bytes_per_s=up, download_bytes_per_s=down)
    return replace(network, **changes)


def _is_distribution(quantity: object) -> bool:
    return callable(getattr(quantity, "draw", None))


def _as_quantity(name: str, spec: Any) -> Latency:
    """Return a checked quantity: a float, the distribution or callable, or a read-only array.

    An array has one value for each node or, for latencies, for each pair.
    """
    if _is_distribution(spec) or (callable(spec) and name == "latency_s"):
        return spec  # type: ignore[no-any-return]
    try:
        values = np.array(spec, dtype=np.float64)
    except (TypeError, ValueError):
        values = np.array(nan)
    if not values.ndim:
        if not isinstance(spec, int | float | np.integer | np.floating):
            raise PlanError(
                f"{name} must be a number, one number per node, or a distribution, got {spec!r}."
            )
        return float(_checked(name, values[None])[0])
    square = values.ndim == 2 and values.shape[0] == values.shape[1] and name == "latency_s"
    if not (values.ndim == 1 or square) or not values.size:
        also = " or (n, n)" if name == "latency_s" else ""
        raise PlanError(f"{name} must have shape (n,){also} with n >= 1, got {values.shape}.")
    _checked(name, values)
    return read_only(values)


def _checked(name: str, values: Floats, nodes: Ints | None = None) -> Floats:
    """Return the values; raise ``PlanError``, which names the first invalid one."""
    good = values > 0 if name in RATES else (values >= 0) & (values < inf)
    if not good.all():
        position = tuple(int(index) for index in np.argwhere(~good)[0])
        node = position[0] if nodes is None else int(nodes[position[0]])
        where = f" of node {node}" if values.size > 1 or nodes is not None else ""
        allowed = "above 0 bytes per second" if name in RATES else "a finite number of at least 0"
        raise PlanError(f"{name}{where} must be {allowed}, got {float(values[position])!r}.")
    return values
