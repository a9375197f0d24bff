"""A node's differential-privacy accountant: counts its epsilon, and stops training at a maximum.

Every round in which a node trains releases one noisy model. Flower's ``LocalDpMod`` adds the noise
to the model, which protects all data of the node together. Opacus adds it to the gradients, which
protects each single example. So their epsilons mean different things and are never added. *Shared
noise*, which the members of a secure sum add together, is counted only when that sum may become
readable.

The count is stored in the node's own peer. There it survives a client that is killed in the middle
of a segment and a run that is resumed, and the ServerApp cannot reset it during a training. A copy
in the node's Flower context replaces it if the peer is restarted without a store.

The noise of ``LocalDpMod`` has the standard deviation

    sensitivity * sqrt(2 * ln(1.25 / delta)) / epsilon

Its noise multiplier is this number divided by ``2 * clipping_norm``, the largest change of an
update if all data of the node are replaced. Flower's ``RdpAccountant`` computes the epsilon from
it, without amplification by sampling. After T rounds, with ``mu = sqrt(T) / noise_multiplier``, the
exact value is the epsilon_T that solves (Dong, Roth and Su 2019, arXiv:1905.02383, Corollaries 2.13
and 3.3)

    delta = Phi(mu / 2 - epsilon_T / mu) - exp(epsilon_T) * Phi(-mu / 2 - epsilon_T / mu)

T counts only the rounds in which the node trains: all rounds with Gossip, and about
``rounds * k / n`` with Teleportation. So 200 rounds with 2 of 8 nodes active count as 50. Mixing,
evaluating and the number of sites that read the model cost nothing (post-processing). The count
includes the rounds before a crash, also any without noise, and those that a resumed run trains
again.

Opacus's rounds are counted by its ``RDPAccountant``. If an app uses both kinds of noise,
``max_epsilon`` applies to each. The maximum comes from the ServerApp, and each node stops by
itself. If a single round costs more, the node's training is never used, and a warning states that
cost.
"""

from __future__ import annotations

import math
import sys
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord, RecordDict
from msgspec.structs import replace

from flwr_gossip.addons.secure.metrics import Reply
from flwr_gossip.addons.secure.noise import DELTA, epsilon_of, multipliers
from flwr_gossip.clients.outcomes import Noise, TrainingOutcome, Work
from flwr_gossip.clients.seams import Budget
from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.errors import ModError, PeerError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import (
    ADD_OR_REMOVE,
    BUDGET_RECORD,
    LOCAL_DP,
    MECHANISMS,
    OPACUS,
    REPLACE,
    Mechanism,
    PrivacySpent,
)
from flwr_gossip.server_free.migrations.formats import PRIVACY_COUNT
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId
from flwr_gossip.server_free.sections.secure_sums import Secure
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.validation import check_number

from .noise import NOT_PUBLISHED, SEEDED, deviation_of

_OPACUS_METRICS = {
    "dp-noise-multiplier": math.inf,
    "dp-sample-rate": 1.0,
    "dp-steps": math.inf,
    "dp-delta": 0.5,
}
"""The train metrics that describe a round with Opacus, with the largest value of each."""

_DELTA = 1e-5
"""Default of "dp-delta", the value in the examples of Opacus and of ``LocalDpMod``."""

_INSTALL: dict[Mechanism, str] = {LOCAL_DP: '"flwr[dp]>=1.39"', OPACUS: "opacus"}


class Release(NamedTuple):
    """The noise of one round: ``steps`` Gaussian mechanisms, each on a random sample of the data.

    ``noise_multiplier`` is the standard deviation of the noise, divided by the largest influence
    that the protected data can have.
    """

    noise_multiplier: float
    sample_rate: float
    steps: float
    delta: float


Rounds = dict[Release, int]
"""Release -> number of rounds with that noise; the latest release is last."""


@dataclass(slots=True)
class PrivacyBudget(Budget):
    """The privacy budget of a node during one segment. The local peer stores the count.

    Parameters
    ----------
    state : RecordDict
        The state that Flower keeps for this node during a run.
    max_epsilon : float, optional
        The maximum for each mechanism.
    mod : LocalDpMod, optional
        The mod that adds its noise last.
    key : str
        The key of the copy in ``state``.
    secure : Secure, optional
        The run's secure sums, which may have noise inside.
    is_simulated : bool
        True if no model leaves the user's hands, so that a seed may repeat an experiment.
    spent : dict of Mechanism to Rounds, optional
        Mechanism -> the rounds so far; None until it is needed.
    is_exceeded : bool
        True after a round that was too expensive. Its model was not published.
    unbounded : set of Mechanism
        The mechanisms whose noise a published model has lacked. They are stored with the count.
    warnings : dict of str to str
        Topic -> a warning for the ServerApp's log.
    """

    peer_client: PeerClient
    timeouts: FetchTimeouts
    state: RecordDict
    max_epsilon: float | None
    mod: Any
    key: str = BUDGET_RECORD
    secure: Secure | None = None
    is_simulated: bool = False
    spent: dict[Mechanism, Rounds] | None = None
    is_exceeded: bool = False
    unbounded: set[Mechanism] = field(default_factory=set)
    warnings: dict[str, str] = field(default_factory=dict)

    def recall(self) -> None:
        """Read the count, for a report on a round that an earlier client has trained."""
        self._load()

    def is_used_up(self) -> bool:
        """Return whether another round like the last one would exceed the maximum."""
        return self.max_epsilon is not None and self._rounds_left(self.max_epsilon, 1) == 0

    def charge(self, metrics: Mapping[str, Any], noise: Noise) -> bool:
        """Count a local update, given its metrics and noise, before its model is published.

        Returns False if the model must not be published, since it would exceed the maximum. Raises
        ``ModError`` if there is a maximum but no fresh noise, or a real site's noise has a seed.
        """
        releases = self._releases(metrics, noise)
        has_noise = any(releases.values()) or bool(self._shared_releases())
        # A round without noise is stored too, since the client may be killed before it reports.
        # Only apps that have shown no sign of noise are spared the requests to the peer.
        is_stored = has_noise or self.key in self.state or local_noise(self.mod)
        spent = _with_round(self._load() if is_stored else {}, releases)
        if self.max_epsilon is not None:
            if not has_noise:
                raise ModError(
                    f"max_epsilon is {self.max_epsilon:g}, but the models have no noise that could "
                    "be counted: write @app.train(mods=[LocalDpMod(...)]), or return the train "
                    f"metrics {', '.join(_OPACUS_METRICS)} with Opacus."
                )
            epsilon = _largest_epsilon(_with_round(spent, self._shared_releases()))
            if epsilon > self.max_epsilon:
                self.is_exceeded = True
                if not self.spent:
                    self.warnings["cost"] = (
                        f"its training is never used, since one round costs epsilon {epsilon:.3g} "
                        f"and max_epsilon is {self.max_epsilon:g}. Raise it, or add more noise"
                    )
                return False
        self.unbounded |= {name for name, release in releases.items() if release is None}
        if is_stored:
            self._store(spent)
        return True

    def charge_sum(self) -> None:
        """Count the shared noise of a sum, before anything is sent that could make it readable.

        :meth:`charge` has made sure that the training in it is within the maximum.
        """
        self._store(_with_round(self._load(), self._shared_releases()))

    def disclosed(self, outcome: TrainingOutcome) -> TrainingOutcome:
        """Return an outcome with one example and no other metric, if its run has shared noise.

        The noise does not cover metrics, so they leave the node only if the user asks for them.
        """
        secure = self.secure
        if not (secure and secure.noise) or secure.site_metrics or secure.noise.sums_metrics:
            return outcome
        if outcome.metrics is None:
            return outcome
        blank = Reply(outcome.metrics, outcome.records).blank(secure.count_key)
        return replace(outcome, metrics=blank.metrics, records=blank.records)

    def _shared_releases(self) -> dict[Mechanism, Release]:
        if not (self.secure and self.secure.noise):
            return {}
        by_relation = multipliers(self.secure.noise).items()
        return {name: Release(multiplier, 1.0, 1.0, DELTA) for name, multiplier in by_relation}

    def _store(self, spent: dict[Mechanism, Rounds]) -> None:
        arrays: dict[str, np.ndarray] = {
            name: np.array([[*release, count] for release, count in rounds.items()])
            for name, rounds in spent.items()
        }
        account = with_metadata(
            arrays, format=str(PRIVACY_COUNT.number), unbounded=" ".join(sorted(self.unbounded))
        )
        self.peer_client.publish(ModelId.account(self.peer_client.context.node), account, ())
        self.state[self.key] = to_record(arrays)
        self.spent = spent

    def _releases(
        self, metrics: Mapping[str, Any], noise: Noise
    ) -> dict[Mechanism, Release | None]:
        """Return the noise of a local update for each mechanism, and record warnings about it."""
        opacus = _opacus_noise(metrics)
        if noise.withheld:
            self.warnings["withheld"] = (
                f"LocalDpMod cannot add noise to {sanitize(', '.join(noise.withheld))}, so "
                "training does not change them. Make them floats, or name them in private=[...]"
            )
        # A kept first reply may be counted in a process that has not imported PyTorch.
        if opacus and noise.drew_seeded and "torch" in sys.modules:
            sys.modules["torch"].seed()  # the next round gets fresh noise, or shows a new seed
        if opacus and noise.is_predictable:
            if self.max_epsilon is not None:
                raise ModError(f"max_epsilon is {self.max_epsilon:g}, but {SEEDED}.")
            if not self.is_simulated:  # NoisyTraining misses noise from the app's own threads
                raise ModError(NOT_PUBLISHED)
            self.unbounded.add(OPACUS)
            self.warnings["seed"] = SEEDED
        if opacus and abs(math.remainder(1 / opacus.sample_rate, 1)) * opacus.sample_rate > 1e-6:
            # For batch size / examples, the loader with the fewest batches has drop_last=True.
            batches = math.floor(1 / opacus.sample_rate)
            self.warnings["rate"] = (
                f"dp-sample-rate is {opacus.sample_rate:g}, but Opacus samples at 1 / len(loader), "
                f"so 1 / {batches} is counted. The exact rate may give a lower epsilon"
            )
            opacus = opacus._replace(sample_rate=1 / batches)
        return {LOCAL_DP: local_noise(self.mod) if noise.is_perturbed else None, OPACUS: opacus}

    def add_to(self, work: Work) -> Work:
        """Return ``work`` with the report on the spent privacy budget."""
        return replace(work, privacy=self.report(work.remaining))

    def report(self, remaining: int) -> PrivacySpent | None:
        """Return the spent privacy budget; ``remaining`` is the number of rounds still planned.

        It is None if the node has trained without noise. Without an accountant, it has no epsilon.
        """
        if not self.spent and not self.is_exceeded:
            return None
        spent, limit = self.spent or {}, self.max_epsilon
        try:
            epsilon = {name: total_epsilon(name, rounds) for name, rounds in spent.items()}
        except ModError as error:  # only without a maximum, or the first round would have failed
            self.warnings["accountant"] = str(error)
            epsilon = {}
        return PrivacySpent(
            epsilon=epsilon | dict.fromkeys(self.unbounded & epsilon.keys(), math.inf),
            delta={name: next(reversed(spent[name])).delta for name in epsilon},
            rounds_left=None if limit is None else self._rounds_left(limit, max(1, remaining)),
            rounds=max((sum(rounds.values()) for rounds in spent.values()), default=0),
            warnings=tuple(self.warnings.values()),
        )

    def _rounds_left(self, max_epsilon: float, max_rounds: int) -> int:
        """Return how many more rounds like the last one are allowed, up to ``max_rounds``."""
        if self.is_exceeded:
            return 0
        spent = self._load()

        def epsilon_after(extra_rounds: int) -> float:
            last = {name: next(reversed(rounds)) for name, rounds in spent.items()}
            return _largest_epsilon(
                {name: r | {last[name]: r[last[name]] + extra_rounds} for name, r in spent.items()}
            )

        return bisect_right(range(1, max_rounds + 1), max_epsilon, key=epsilon_after)

    def _load(self) -> dict[Mechanism, Rounds]:
        """Return the rounds counted so far, fetching them from the local peer on first use."""
        if self.spent is None:
            account = self.peer_client.fetch(
                [ModelId.account(self.peer_client.context.node)], self.timeouts
            )[0]
            if isinstance(account, Missing):
                if account.kind != "dropped":  # "dropped" means that the peer has no count
                    raise PeerError(f"the privacy budget cannot be read: {account.reason}")
                record = self.state.get(self.key)
                account = from_record(record) if isinstance(record, ArrayRecord) else {}
            else:
                where = f"the privacy count of node {self.peer_client.context.node}"
                account = PRIVACY_COUNT.upgrade(
                    account, raw_metadata_of(account).get("format"), where
                )
                unbounded = raw_metadata_of(account).get("unbounded", "").split()
                self.unbounded |= {name for name in _INSTALL if name in unbounded}
            self.spent = {
                name: {Release(*row[:-1]): int(row[-1]) for row in account[name].tolist()}
                for name in MECHANISMS
                if name in account
            }
        return self.spent


def local_noise(mod: Any) -> Release | None:
    """Return the noise of a ``LocalDpMod``; None if ``mod`` is None, or adds no noise.

    If all data of a node are replaced by others, its clipped update changes by up to twice the
    clipping norm. Nobody hides that the node takes part, so this is the relation that counts, and
    not the removal of its data.
    """
    if mod is None or min(mod.sensitivity, mod.epsilon, mod.delta) <= 0 or mod.delta >= 1:
        return None
    return Release(deviation_of(mod) / (2 * mod.clipping_norm), 1.0, 1.0, mod.delta)


def _opacus_noise(metrics: Mapping[str, Any]) -> Release | None:
    """Return the noise that the train metrics describe; raise ``PlanError`` if one is invalid."""
    if not _OPACUS_METRICS.keys() & metrics.keys():
        return None
    with_default = {"dp-delta": _DELTA, **metrics}
    for name, maximum in _OPACUS_METRICS.items():
        check_number(f"the train metric {name}", with_default.get(name), 1e-15, maximum)
    return Release(*(float(with_default[name]) for name in _OPACUS_METRICS))


def _with_round(
    spent: Mapping[Mechanism, Rounds], releases: Mapping[Mechanism, Release | None]
) -> dict[Mechanism, Rounds]:
    """Return a count with one more round."""
    added = dict(spent)
    for name, release in releases.items():
        if release is not None:
            rounds = dict(spent.get(name, {}))
            rounds[release] = rounds.pop(release, 0) + 1
            added[name] = rounds
    return added


def _largest_epsilon(spent: Mapping[Mechanism, Rounds]) -> float:
    return max((total_epsilon(name, rounds) for name, rounds in spent.items()), default=0.0)


def total_epsilon(mechanism: Mechanism, rounds: Rounds) -> float:
    """Return the epsilon of all rounds together, at the delta of the last one."""
    delta = next(reversed(rounds)).delta
    if mechanism in (ADD_OR_REMOVE, REPLACE):
        return epsilon_of({release.noise_multiplier: count for release, count in rounds.items()})
    try:
        if mechanism == OPACUS:
            from opacus.accountants import RDPAccountant
            from opacus.accountants.analysis import rdp

            total = sum(
                release.steps
                * count
                * _cost_of_a_step(release.noise_multiplier, release.sample_rate)
                for release, count in rounds.items()
            )
            orders = RDPAccountant.DEFAULT_ALPHAS
            return float(rdp.get_privacy_spent(orders=orders, rdp=total, delta=delta)[0])
        from flwr.serverapp import (
            GaussianPrivacyEvent,
            NeighboringRelation,
            PrivacyConfig,
            RdpAccountant,
            SamplingMethod,
        )

        # Without sampling, the relation does not matter to the accountant: see local_noise.
        relation, sampling = NeighboringRelation.ADD_OR_REMOVE_ONE, SamplingMethod.NO_AMPLIFICATION
        accountant = RdpAccountant(PrivacyConfig(delta, 1, relation, sampling))
    except ImportError:
        raise ModError(
            f"the privacy budget of {mechanism} cannot be counted on this node: pip install "
            f"{_INSTALL[mechanism]}"
        ) from None
    for release, count in rounds.items():
        accountant.compose(GaussianPrivacyEvent(release.noise_multiplier, 1, 1), count)
    return float(accountant.get_epsilon(delta))


@lru_cache(maxsize=4096)
def _cost_of_a_step(noise_multiplier: float, sample_rate: float) -> np.ndarray:
    """Return Opacus's Rényi-DP cost of one step. It is cached, since it takes up to 0.2 s."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis import rdp

    cost: np.ndarray = rdp.compute_rdp(
        q=sample_rate,
        noise_multiplier=noise_multiplier,
        steps=1,
        orders=RDPAccountant.DEFAULT_ALPHAS,
    )
    return cost
