"""Overlaps computation and communication: a slot trains while the previous round's models arrive.

The idea is from S. Kale, A. Douillard, Y. Donchev, "Eager Updates For Overlapped Communication and
Computation in DiLoCo", arXiv:2502.12996. Here s is the start of a training, z and z' are the
previous and the new mixed model, and v is a momentum. At first, s and z are the initial arrays, and
v = 0::

    u = train(s) - s,  while z' = W p arrives;   v <- beta v + (1 - beta) (z' - z)
    p <- z' + beta v + u  is published;          s <- z' + beta v + u / 2

The start s does not depend on z', so a runtime may train before it mixes, or the other way round.
Adding all of u to s would overshoot, since the next mixed model has the other slots' updates for
the same error. Adding none would repeat the last training. Half of u is stable even for the longest
trainings.

A weight that the training has pruned is published as zero, and the next training starts from zero.
A zero that the training has merely kept does not imply pruning: other nodes may have begun to train
that weight meanwhile. It counts as pruned only if it was pruned a round ago, or if it is zero in z'
too.

If only some nodes keep returning a weight as zero, as with an L1 penalty, it ends closer to zero
than with FedAvg, and the run warns of that.

beta is the option ``momentum``. Evaluations and the final model use z, as without overlap. All
runtimes compute the same numbers, for any length of segments, except for a codec's rounding. With
one round, or with updates that do not depend on their start, ``serverless(FedAvg(), overlap=True)``
gives FedAvg's model.

- Arrays other than weights are only averaged, and are published as trained. Each element of the
  statistics continues from its trained value, or from z' if z' lies further in the direction in
  which the training has moved it. So BatchNorm forgets its initial values about as fast as with
  FedAvg, also at nodes with few steps. Counters continue, frozen arrays take their values from z',
  and all other arrays start from the mean of the trained array and z'. :mod:`.weights_only` has the
  code for this.
- Codecs compress p. The base of ``"update:int4"`` is z', which all nodes share.
- If a training fails, or the privacy budget is used up, the node publishes p with u = 0 and no
  examples.
- A node that joins, returns or has lost its state waits for z' once, and trains from it.

Topologies on which long local updates would diverge are refused. The test assumes that each
training overshoots the node's optimum by a fifth, and computes the largest eigenvalue of the rule.
``"complete"`` passes, and so does ``"one-peer-exponential"`` without ``momentum``. Rings of four
nodes or more than five do not. Topologies that change from round to round can resonate with the
momentum, for some sizes and mostly for values near 0.5. If nodes leave or join and the topology is
rebuilt for a size that does not pass, the run warns.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from logging import WARNING
from math import ceil
from typing import Any, ClassVar

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.topologies import Topology, resized

from .algorithm import State, Vector, elementwise
from .momentum import Momentum

START = "start"
"""Name of s in ``State.own``."""

_STEP = 1.2
"""The stability test assumes u = -_STEP s. A training that ends at the node's optimum has 1."""

# The stability test's maximum eigenmodes and nodes, the phases that it takes from a topology
# without a period, and its rounds of power iteration.
_MAX_MODES = 4096
_MAX_NODES = 1024
_MAX_PHASES = 32
_ROUNDS = 400


@dataclass(frozen=True)
class Overlap(Momentum):
    """The algorithm of the option ``overlap``; ``beta`` is the option ``momentum``."""

    beta: float = 0.0

    name: ClassVar[str] = "overlap"
    needs_same_node: ClassVar[bool] = True
    overlaps: ClassVar[bool] = True
    spares_frozen: ClassVar[bool] = False  # frozen arrays take their mixed values instead

    @property
    def own(self) -> tuple[str, ...]:  # type: ignore[override]
        """The names of the slot's unmixed arrays: the start s, and the momentum if there is one."""
        return (START, *Momentum.own) if self.beta else (START,)

    @property
    def keeps_errors(self) -> bool:
        """True with momentum; the start is computed anew in each round."""
        return bool(self.beta)

    def works_with(self, topology: Topology) -> bool:
        """Return whether the rule is stable on this topology."""
        return is_stable(topology, self.beta)

    def fit(self, topology: Topology) -> Topology:
        """Return the topology; raise ``PlanError`` if the rule is not stable on it."""
        if not self.works_with(topology):
            raise PlanError(f"overlap is True, but {_instability(topology, self.beta)}")
        return topology

    def warn_if_unstable(self, topology: Topology, round: int) -> None:
        """Warn if the rule is not stable on this topology."""
        if not self.works_with(topology):
            text = "overlap is True, and %d nodes train from round %d on; %s"
            log(WARNING, text, topology.num_nodes, round, _instability(topology, self.beta))

    def init(self, model: Vector) -> State:
        """Return the state that trains from this model, without momentum."""
        unmixed = super().init(model).own if self.beta else {}
        return State(model, own={START: model, **unmixed})

    def before_training(self, state: State) -> tuple[Vector, Any]:
        """Train from s, and save the whole state."""
        return state.own[START], state

    def after_training(self, trained: Vector, kept: Any) -> State:
        """Publish the mixed model plus the momentum and the update; pruned weights stay zero."""
        state = self._apply_linear_rule(trained, kept)
        inputs = trained, kept.own[START], kept.model
        start = elementwise(_next_start, state.own[START], *inputs)
        published = elementwise(_zero_pruned, state.model, *inputs)
        return State(published, own={**state.own, START: start})

    def _apply_linear_rule(self, trained: Vector, saved_state: State) -> State:
        """Return the state after a training by the module's formulas, without pruning."""
        base, unmixed = saved_state.model, {}
        if self.beta:
            beta_v, unmixed["momentum"] = super().before_training(saved_state)[1]
            base = base + beta_v
        # With this order of operations, the first round publishes exactly the trained bits.
        published = trained + (base - saved_state.own[START])
        return State(published, own={START: 0.5 * published + 0.5 * base, **unmixed})

    def after_rounding(self, own: Mapping[str, Vector], error: State) -> Mapping[str, Vector]:
        """Leave a codec's rounding error out of the momentum."""
        return {**own, **super().after_rounding(own, error)} if self.beta else own


def _zero_pruned(p: Any, trained: Any, s: Any, z: Any) -> Any:
    """Return p with zeros for pruned weights. In s, -0.0 marks a weight pruned a round ago."""
    is_zero = trained == 0
    if not is_zero.any():
        return p
    is_marked = np.signbit(s) if isinstance(s, np.ndarray | np.generic) else s.signbit()
    return p * ~(is_zero & ((s != 0) | is_marked | (z == 0)))


def _next_start(start: Any, trained: Any, s: Any, z: Any) -> Any:
    """Return the next start, with zeros for pruned weights, and -0.0 for newly pruned ones.

    If other nodes keep a weight, it reappears in the following start, and the training decides
    anew.
    """
    is_zero = trained == 0
    if not is_zero.any():
        return start
    start = start * ~(is_zero & (z == 0)) + 0.0  # turns -0.0 into +0.0
    is_new = is_zero & (s != 0)
    if isinstance(start, np.ndarray | np.generic):
        return np.where(is_new, start.dtype.type(-0.0), start)
    return start.masked_fill(is_new, -0.0)


def is_partly_pruned(s: Any, z: Any) -> bool:
    """Return whether a slot's last training has pruned a weight that other nodes have kept."""
    is_zero = s == 0
    if s.dtype.kind != "f" or not is_zero.any():
        return False
    return bool((is_zero & np.signbit(s) & (z != 0)).any())


def _instability(topology: Topology, beta: float) -> str:
    """Return the text that tells the user that a topology is unstable, and what to use instead."""
    with_momentum = f" and momentum {beta:g}" if beta else ""
    return (
        f"with topology {topology.spec!r}{with_momentum}, long local updates would make the "
        "models diverge. Use 'complete', or 'one-peer-exponential' without momentum, or leave "
        "overlap out."
    )


def is_stable(topology: Topology, beta: float = 0.0) -> bool:
    """Return whether the rule converges if each training overshoots the optimum by a fifth.

    One period of the topology is then a linear map of the states, whose spectral radius must be
    below 1.
    """
    if topology.period and topology.modes_of:
        return _radius_by_modes(topology, topology.period, Overlap(beta)) < 1 - 1e-6
    if topology.num_nodes > _MAX_NODES:  # graphs of one kind have much the same spectrum
        topology = resized(topology, _MAX_NODES) or topology
    return _growth(topology, Overlap(beta)) < 0


def _simulate_round(rule: Overlap, w: Any, state: Any) -> Any:
    """Return ``state``, whose rows are z and ``rule.own``, after a round with the sparse ``w``."""
    old_state = State(state[0], own=dict(zip(rule.own, state[1:], strict=True)))
    new_state = rule._apply_linear_rule((1 - _STEP) * old_state.own[START], old_state)
    return np.array([w @ new_state.model, *new_state.own.values()])


def _radius_by_modes(topology: Topology, period: int, rule: Overlap) -> float:
    """Return the spectral radius of one period, from a small matrix for each eigenvector of W."""
    from scipy.sparse import diags

    phase_modes = (topology.modes(round) for round in range(1, period + 1))
    spectra = np.array([modes.eigenvalues for modes in phase_modes if modes])
    # Subsample a large spectrum: take its two ends, and evenly spaced modes between them.
    order = np.argsort(spectra.real.sum(axis=0))
    sample = order[np.linspace(0, len(order) - 1, min(len(order), _MAX_MODES), dtype=int)]
    state = np.eye(1 + len(rule.own))[:, None].repeat(len(sample), axis=1)
    for eigenvalues in spectra[:, sample]:
        state = _simulate_round(rule, diags(eigenvalues), state)
    return float(np.abs(np.linalg.eigvals(state.swapaxes(0, 1))).max())


def _growth(topology: Topology, rule: Overlap) -> float:
    """Return a number with the sign of the spectral radius's logarithm, by power iteration."""
    phases = [topology.sparse(t + 1) for t in range(topology.period or _MAX_PHASES)]
    state = np.random.default_rng(0).normal(size=(1 + len(rule.own), topology.num_nodes))
    growths = []
    for _ in range(2 * ceil(_ROUNDS / 2 / len(phases))):
        for w in phases:
            state = _simulate_round(rule, w, state)
            norm = float(np.linalg.norm(state))
            state /= norm
            growths.append(norm)
    # The smaller eigenvalues have faded after the first half.
    return float(np.log(growths[len(growths) // 2 :]).sum())
