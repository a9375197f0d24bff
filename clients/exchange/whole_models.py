"""The weighted or robust sum of whole models.

The mixed model of slot s is z = sum_r W[s, r] h[r], over the half-step models h that arrive. The
weight of missing models goes to the own slot.

With the option ``max_staleness``, a model that is not there yet is replaced by another one of the
same node. This is bounded staleness, as in Q. Ho et al., "More Effective Distributed ML via a Stale
Synchronous Parallel Parameter Server", NeurIPS 2013, with one difference: there, a slow worker
still does all its work, and in the end the others wait for it. Here it skips rounds.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import numpy as np

from ...server_free.arrays.mixing import Mixture, RobustMixture
from ...server_free.arrays.models import Model, with_metadata
from ...server_free.arrays.weighting import WeightedMixture
from ...server_free.compression import Codec
from ...server_free.compression.choco import with_residual
from ...server_free.compression.codec import NONE
from ...server_free.messages import OTHER_MODELS, OWN_MODEL, UNTRAINED_MODEL, StaleModel
from ...server_free.peers.types import FAILED, Missing, ModelId
from ...server_free.plans import Source, in_turn
from ..records import shown
from .averaging import Mixed, Publication
from .fetcher import ROUND, Fetcher, NotArrived, OwnModel
from .frozen import only_rounded

AnyMixture = Mixture | RobustMixture | WeightedMixture
Shapes = dict[str, tuple[tuple[int, ...], np.dtype[np.generic]]]


@dataclass(slots=True)
class WholeModels:
    """An :class:`.Averaging` in which each node fetches the models of all its neighbours.

    ``began`` is the monotonic time at which the message arrived.
    """

    fetcher: Fetcher
    began: float = field(default_factory=time.monotonic)

    def encode(self, slot: int, round: int, h: Model) -> tuple[list[Publication], Model]:
        """Return the compressed model, and the model that readers see."""
        fetcher = self.fetcher
        last = round == fetcher.link.context.last
        message, seen = fetcher.validator.compressor.encode(
            slot, round, h, whole=last, handling=fetcher.handling(h)
        )
        readers = fetcher.plan.readers(fetcher.node, round)
        if fetcher.allows_stale:
            message = with_metadata(message, **{ROUND: str(round)})
            # Do not keep each model for a slow node, which will skip most of them.
            readers = readers if last else ()
        return [Publication(ModelId(round, slot, fetcher.node), message, readers)], seen

    def average(self, slot: int, round: int) -> Mixed:
        """Return the sum of the models that arrive, or the fallback if none does.

        Only models of the last round of a segment are never stale. The segment ends when all nodes
        have trained that round, so there is nothing to gain.
        """
        fetcher = self.fetcher
        plan = fetcher.plan
        sources = plan.row(slot, round)
        # The base of the next updates must have the same bits at all nodes, so they add alike.
        # As in parts, an array keeps its bits if it has the same ones in all models.
        if not (is_base := Codec(fetcher.options.codec).sends_updates):
            sources = in_turn(sources, slot)
        wanted = [ModelId(round, source.slot, source.node) for source in sources]
        rounds: dict[int, int] = {}  # slot -> round of its model, if it is another one
        may_be_stale = fetcher.allows_stale and round < fetcher.link.context.last
        answers = fetcher.fetch_each(wanted, rounds=rounds if may_be_stale else None)
        own: Model | Missing = {}
        expected = Shapes()
        absent = NotArrived()
        is_exact = fetcher.examples.is_weighted and bool(plan.group(slot, round, least=1))
        mixture: AnyMixture = fetcher.examples.mixture(slot, is_exact, in_parts=is_base)
        if plan.robust:
            mixture = RobustMixture(slot, plan.robust, fetcher.options.roles)
        for source in sources:
            answer = next(answers)
            if source.slot == slot:
                if self._can_free(source, is_exact) and not isinstance(answer, Missing):
                    answer = fetcher.own_model(ModelId(round, slot, source.node), answer)
                own = answer
            problem = add_model(mixture, source, round, answer, expected)
            # Before the next one arrives: models may be large. Only robust mixing keeps them all.
            if isinstance(answer, OwnModel):
                answer.free()
                fetcher.free_memory()
            del answer
            if problem is not None:
                absent.append((source, problem))
                rounds.pop(source.slot, None)
        next_round = self._next_round(round, rounds.values())
        stale = [
            StaleModel(fetcher.node, round, *one, next_round) for one in sorted(rounds.items())
        ]
        fetcher.report_dead_nodes(absent)
        if len(absent) == len(sources):
            return Mixed(self.replacement(slot, round, absent), next_round, is_average=False)
        has_own = not is_exact and all(source.slot != slot for source, _ in absent)
        fetcher.record_missing(absent, slot, OWN_MODEL if has_own else OTHER_MODELS)
        mixed = self.completed(mixture.finish(), slot, round, own)
        return Mixed(mixed, next_round, _clipped(mixture, sources), stale)

    def _can_free(self, own: Source, is_exact: bool) -> bool:
        """Return whether to free the own model after its turn: only missing models need it then."""
        fetcher = self.fetcher
        if not fetcher.has_large_models or own.node != fetcher.node:
            return False
        gets_rest = fetcher.examples.is_weighted and not is_exact
        has_frozen = fetcher.validator.frozen.by_slot.get(own.slot)
        is_needed = gets_rest or has_frozen or fetcher.plan.robust
        may_differ = fetcher.options.codec != NONE or fetcher.allows_stale or fetcher.arrived
        return not (is_needed or may_differ)

    def replacement(self, slot: int, round: int, absent: NotArrived) -> dict[str, np.ndarray]:
        """Return the model from which ``slot`` continues if all models are ``absent``."""
        fetcher = self.fetcher
        # If every training has failed, the model stays as it was, as with FedAvg. The own slot
        # comes first; a node that has just returned needs the model of another one.
        for failed in (one.slot for one, why in absent if why.kind == FAILED):
            if (untrained := fetcher.untrained(failed, round)) is not None:
                others = [(one, why) for one, why in absent if one.slot != failed]
                used = UNTRAINED_MODEL.format(slot=failed)
                fetcher.record_missing(others or absent, slot, used)
                return dict(untrained)
        model, used = fetcher.fallback(slot, round)
        fetcher.record_missing(absent, slot, used)
        return dict(model)

    def completed(
        self, mixed: dict[str, np.ndarray], slot: int, round: int, own: Model | Missing
    ) -> dict[str, np.ndarray]:
        """Return a sum with what only ``slot`` has: private and frozen arrays, a codec's errors."""
        fetcher, plan = self.fetcher, self.fetcher.plan
        feeds_back = fetcher.validator.compressor.feeds_back
        if own and not isinstance(own, Missing) and (feeds_back or plan.algorithm.own):
            private = fetcher.private(slot, round, mixed)
            if feeds_back:
                mixed = with_residual(mixed, private, own, fetcher.options.roles)
            mixed = dict(private) | mixed
        # Bases that differ in the last bits of a frozen array would do so for ever.
        if not Codec(fetcher.options.codec).sends_updates:
            mixed |= only_rounded(fetcher.validator.frozen.of(slot, own), mixed)
        return mixed

    def _next_round(self, round: int, others: Collection[int]) -> int:
        """Return the round to train after ``round``, for which models of ``others`` were used.

        A node that has mostly waited trains all rounds, even if some neighbours are ahead. Only
        nodes that are slow themselves may skip rounds. The neighbours of a slow node would
        otherwise do so each time that they have waited for it. They would then be too far ahead of
        it, and wait again.
        """
        link = self.fetcher.link
        if not others or link.traffic.waited_s > (time.monotonic() - self.began) / 2:
            return round + 1
        return min(max(round, *others) + 1, link.context.last)


def _clipped(mixture: AnyMixture, sources: Sequence[Source]) -> list[int]:
    if not isinstance(mixture, RobustMixture):
        return []
    far = [source.node for source in sources if mixture.kept.get(source.slot, 1.0) < 0.5]
    # If all are far, there were too few neighbours to tell who differs from the others.
    return far if len(far) < len(mixture.kept) else []


def add_model(
    mixture: AnyMixture,
    source: Source,
    round: int,
    answer: Model | Missing,
    expected: Shapes,
) -> Missing | None:
    """Add a model to the mixture, or return why it is left out.

    The model itself was validated on arrival. The records that travel with it have no signature
    to compare with, so their arrays must have the ``expected`` shapes and dtypes: those of the
    own slot's model or, if that is missing, of the first model added.
    """
    if isinstance(answer, Missing):
        return answer
    found = {
        name: (array.shape, array.dtype)
        for name, array in answer.items()
        if not mixture.roles.is_placeholder(name, array)
    }
    for name, (shape, dtype) in found.items():
        others = expected.get(name, (shape, dtype))
        if others != (shape, dtype):
            reason = (
                f"node {source.node} sent {shown(name)!r} of shape {shape} and dtype {dtype}, "
                f"others have {others[0]} and {others[1]}"
            )
            return Missing(ModelId(round, source.slot, source.node), "refused", reason)
    expected.update(found)
    mixture.add(source.slot, answer, source.weight)
    return None
