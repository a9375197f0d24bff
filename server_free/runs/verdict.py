"""The verdict of a run: the reasons, if any, to distrust its final model.

A run survives failures, so it can finish with a model that lacks some nodes' training.
:class:`Verdict` holds such findings, and words them for the log, the result and the report.

- A round *lacks a model* if any node did not get it, or if a node did not train because it had
  failed. The verdict mentions four or more such rounds, or fewer if they are most of the run. The
  count covers resumes and simulated networks.
- A node's *share* of the training is the weight of its updates in the final model. The verdict
  names the nodes whose ``shares`` differ from their ``intended_shares`` by more than a tenth.
- A node is not *left out* if any of its rounds is in the final model, however early, if it was
  never asked to train, or if it has no examples under ``weighting="examples"``.
- A node that was never asked is named as well, unless sampling explains that: Teleportation has
  never drawn it, or a uniform sample of the same sizes could well have missed so many nodes.

The outages of a simulated network are part of the experiment. If nothing else has failed, their
usual consequences are no reason for distrust, and move to :attr:`Verdict.outage_note`.

If no model is exchanged, the run warns after its first segment, and no site saves a model.
The vectorized simulation has no ``older_round``, no ``without_final_model`` and no shares.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.messages import SITS_OUT
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.logs import format_count, format_list, node_list, numbered
from flwr_gossip.server_free.support.names import capitalized, naming, node_name

FEW_ROUNDS = 3
"""The verdict ignores up to this many rounds that lack a model, unless they are most of a run."""
SHARE_TOLERANCE = 0.1
"""The tolerated relative deviation of a node's share of the training from its intended share."""
SIMULATED_OUTAGE = re.compile(
    # Our own prefixes, such as "node 3 has not trained: ". "++" prevents exponential backtracking.
    r"^(node \d++((?!: ).)*: )*"
    r"(simulated: .*|the node is offline|the nodes that have the model are offline"
    r"|(the message|its reply|the message or its reply) was lost"
    r"|node \d+'s peer at \S+ is alive, but its client has not been at work for \S+ s)$"
)
"""Matches the whole of each reason that a simulated network gives for a missing model or reply.

Run folders store only these texts. An exception never matches, since it begins with its type.
A simulated client that is not at work has not got its order, which is recorded with its own reason.
"""
OUTAGES = "The simulated network had outages, as configured."
_MAX_NAMED = 6
_MAX_SHARES = 2


class Verdict(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The reasons to distrust the final model of a run. As text, it is "" if all is well.

    Attributes
    ----------
    no_exchange : bool
        True if nodes were to exchange models, and none arrived. Such a run raises an error.
    is_untrained : bool
        True if the run had rounds, but its final model is the initial one.
    few_trainers : tuple of int
        On a simulated network: the nodes whose training is in the final model, if that is a single
        one of several, or less than half of them although all were to train.
    older_round : int
        The round of the final model if that of the last round could not be fetched, else 0.
    left_out : tuple of int
        The nodes that were asked to train, but none of whose training is in the final model.
        Nodes without examples are not among them if models are weighted by examples.
    never_trained : tuple of int
        The nodes that were never asked to train, unless sampling explains that.
    without_final_model : tuple of int
        The nodes that did not get the final model, and evaluated or saved another one. If a
        project's strategy or ``wait_for`` orders the rounds, also the sites that were to save it
        but were absent, and late ones that were given up. Their peers may still fetch it later.
    num_compared : int
        The number of models in the consensus distance of the last round.
    incomplete_rounds, num_rounds : int
        The rounds that lacked a model, and all rounds; both are 0 if none did. A round lacks a
        model that any node did not get, and that of a node that did not train since it had failed.
    missing_nodes : tuple of int
        The nodes whose models they lacked, or that were offline when they were to receive one.
        Those with the most rounds come first.
    shares, intended_shares : tuple of float
        Each node's part of the training in the final model, and the part that it would have had
        without failures and with exact means. Each sums to 1. They are empty with ``robust`` or
        ``max_staleness``, after a search, in the vectorized simulation, and if secure sums hide
        the nodes' weights.
    uneven_nodes : tuple of int
        The nodes whose share differs from the intended one by more than a tenth of it, and by more
        than three of their trainings. The largest difference comes first.
    rounds_apart : int
        The rounds in which two sides of the network both trained on, each without the other. That
        includes those in which absent nodes have split a graph that is not rebuilt.
    is_secure : bool
        True if the updates were added in secure sums.
    skipped_rounds : tuple of int
        The rounds whose secure sum no node has opened, or in which ``lost_sums`` have lost theirs.
    lost_sums : tuple of int
        The nodes that have lost a sum under the default masks, as after a late dropout.
    absent_sites : tuple of str
        The sites without which the run began, by name or partition-id, or else their number.
        ``result.plan.joined`` has the first rounds of those that came later.
    expects_outages : bool
        True if the simulated network was configured to have outages, and nothing else has failed.
    """

    no_exchange: bool = False
    is_untrained: bool = False
    older_round: int = 0
    left_out: tuple[int, ...] = ()
    without_final_model: tuple[int, ...] = ()
    num_compared: int = 0
    incomplete_rounds: int = 0
    num_rounds: int = 0
    missing_nodes: tuple[int, ...] = ()
    shares: tuple[float, ...] = ()
    intended_shares: tuple[float, ...] = ()
    uneven_nodes: tuple[int, ...] = ()
    rounds_apart: int = 0
    is_secure: bool = False
    skipped_rounds: tuple[int, ...] = ()
    few_trainers: tuple[int, ...] = ()
    absent_sites: tuple[str, ...] = ()
    never_trained: tuple[int, ...] = ()
    lost_sums: tuple[int, ...] = ()
    expects_outages: bool = False
    _names: tuple[tuple[int, str], ...] = msgspec.field(default=(), name="names")

    @property
    def has_gaps(self) -> bool:
        """True if more than a few rounds lacked a model."""
        return self.incomplete_rounds > min(FEW_ROUNDS, self.num_rounds / 2)

    @property
    def outage_note(self) -> str:
        """A line on what the configured outages have cost the final model, or "" if nothing."""
        if not self.expects_outages or self.no_exchange or self.is_untrained:
            return ""
        with naming(dict(self._names)):
            texts = self._loss_texts(with_gaps=self.incomplete_rounds > 0)
        return " ".join([OUTAGES, *texts]) if texts else ""

    def __str__(self) -> str:
        """Return a sentence for each reason to distrust the final model."""
        with naming(dict(self._names)):
            return self._text()

    def _text(self) -> str:
        if self.no_exchange:
            return "No model was exchanged, so there is no global model."
        if self.is_untrained:
            return "The final model is the untrained one."
        texts = [self._trainers_text()] if self.few_trainers else []
        if not self.expects_outages:
            texts += self._loss_texts(with_gaps=self.has_gaps)
        if self.absent_sites:
            texts.append(f"The run began without {format_list(self.absent_sites)}.")
        if self.rounds_apart > FEW_ROUNDS:
            rounds = f"{self.rounds_apart:,} rounds"
            texts.append(f"The network was split, and its sides trained apart for {rounds}.")
        if self.older_round:
            texts.append(f"The final model is that of round {self.older_round}, not of the last.")
        return " ".join(texts)

    def _loss_texts(self, with_gaps: bool) -> list[str]:
        """Return the findings that any outage may cause."""
        texts = [self._gaps_text()] if with_gaps else []
        if self.skipped_rounds:
            texts.append(self._skipped_text())
        if self.left_out:
            nodes = node_list(self.left_out)
            texts.append(f"The training of {nodes} never reached the final model.")
        if self.never_trained:
            texts.append(f"{capitalized(node_list(self.never_trained))} never trained.")
        # Under churn most shares are off, which says no more than the rounds that lacked models.
        is_implied = self.expects_outages and with_gaps
        if not is_implied and (text := self._shares_text()):
            texts.append(text)
        if self.without_final_model:
            nodes = capitalized(node_list(self.without_final_model))
            texts.append(f"{nodes} did not get the final model.")
        return texts

    def _trainers_text(self) -> str:
        if len(self.few_trainers) == 1:
            return f"{capitalized(node_list(self.few_trainers))} has trained the final model alone."
        return f"Only {len(self.few_trainers):,} of the nodes have trained the final model."

    def _skipped_text(self) -> str:
        rounds = numbered("round", self.skipped_rounds)
        if self.lost_sums:
            nodes = node_list(self.lost_sums)
            return f"In {rounds}, the masked sum of {nodes} was lost, and that training with it."
        if len(self.skipped_rounds) == 1:
            return f"The secure sum of {rounds} was skipped, so the model lacks that training."
        return f"The secure sums of {rounds} were skipped, so the model lacks that training."

    def _gaps_text(self) -> str:
        nodes, whose = self.missing_nodes, node_list(self.missing_nodes)
        is_one_range = bool(nodes) and max(nodes) - min(nodes) < len(nodes)
        if len(nodes) > _MAX_NAMED and not is_one_range:
            whose = f"{len(nodes):,} nodes, most often of {node_list(nodes[:3])}"
        rounds = format_count(f"{self.num_rounds:,}", "round")
        return f"{self.incomplete_rounds:,} of {rounds} lacked the models of {whose}."

    def _shares_text(self) -> str:
        """Name the underweighted nodes or, only if there are none, the overweighted nodes."""
        pairs = dict(enumerate(zip(self.shares, self.intended_shares, strict=False)))
        uneven = [node for node in self.uneven_nodes if node in pairs]  # it may come from a file
        below = [node for node in uneven if pairs[node][0] < pairs[node][1]]
        nodes = below or uneven
        texts: list[str] = []
        for node in nodes[:_MAX_SHARES]:
            real, intended = map(share_text, pairs[node])
            suffix = "" if texts else " of the training"
            texts.append(f"{node_name(node)} has {real}{suffix} instead of {intended}")
        if extra := nodes[_MAX_SHARES:]:
            subject = f"{len(extra):,} more nodes have" if extra[1:] else f"{node_list(extra)} has"
            texts.append(f"{subject} too {'little' if below else 'much'} as well")
        if texts[1:]:
            texts[-1] = f"and {texts[-1]}"
        return f"{capitalized(', '.join(texts))}." if texts else ""


def expects_outages(network: Mapping[str, Any] | None, reasons: Iterable[str]) -> bool:
    """Return :attr:`Verdict.expects_outages`.

    ``network`` is as in a run folder. ``reasons`` are those of all failures and missing models.
    """
    if not network or not (network.get("availability") or network.get("loss_probability")):
        return False
    return all(SIMULATED_OUTAGE.search(text) or text.endswith(SITS_OUT) for text in set(reasons))


def few_trainers(trained: Collection[int], plan: Plan) -> tuple[int, ...]:
    """Return :attr:`Verdict.few_trainers`, given the nodes whose training is in the final model."""
    is_lone = len(trained) == 1 < plan.num_nodes
    is_minority = 2 * len(trained) < plan.num_nodes and not plan.has_idle_nodes
    return tuple(sorted(trained)) if is_lone or is_minority else ()


def share_text(share: float) -> str:
    """Return a share as a percentage with one decimal, or with two digits if it is small."""
    percent = 100 * share
    return f"{percent:.1f} %" if percent >= 1 else f"{round(percent, 4):.2g} %"


def with_shares(
    verdict: Verdict,
    real: NDArray[np.float64],
    intended: NDArray[np.float64],
    turns: NDArray[np.float64],
) -> Verdict:
    """Return ``verdict`` with the nodes' normalized shares, and the nodes whose share is off.

    ``real`` and ``intended`` are each node's weights summed over the rounds, and ``turns`` is the
    number of rounds in which it was meant to train.
    """
    if not (real.any() and intended.any()):
        return verdict
    real, intended = real / real.sum(), intended / intended.sum()
    gaps = np.abs(real - intended).round(9)
    # As with missing models, tolerate the weight of a few local updates. The 1e-9 keeps rounding
    # errors from deciding.
    allowed = intended * np.maximum(SHARE_TOLERANCE, FEW_ROUNDS / np.maximum(turns, 1.0))
    uneven = np.flatnonzero(gaps > allowed + 1e-9).tolist()
    return msgspec.structs.replace(
        verdict,
        shares=tuple(real.round(9).tolist()),
        intended_shares=tuple(intended.round(9).tolist()),
        uneven_nodes=tuple(sorted(uneven, key=lambda node: -float(gaps[node]))),
    )


@dataclass(slots=True)
class MissingTally:
    """Counts the rounds that lacked models, in all and for each node."""

    _rounds: int = 0
    _by_node: Counter[int] = field(default_factory=Counter)

    def add(self, nodes: Collection[int], rounds: int = 1) -> None:
        """Count further ``rounds``, each of which lacked the models of ``nodes``."""
        if nodes and rounds:
            self._rounds += rounds
            self._by_node.update(dict.fromkeys(nodes, rounds))

    def added_to(self, verdict: Verdict, num_rounds: int) -> Verdict:
        """Return ``verdict`` with these counts, for a run of ``num_rounds``."""
        if not self._rounds:
            return verdict
        nodes = sorted(self._by_node, key=lambda node: (-self._by_node[node], node))
        return msgspec.structs.replace(
            verdict,
            incomplete_rounds=self._rounds,
            num_rounds=num_rounds,
            missing_nodes=tuple(nodes),
        )
