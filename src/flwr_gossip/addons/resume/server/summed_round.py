"""Stores the record of a round with masked sums in a checkpoint, and finds these sums at the sites.

See :mod:`.values.summed_round`. The file has the keys of sealed sums, and is deleted once its round
is in the journal or is rolled back.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from flwr_gossip.addons.resume.section import SiteProgress
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.flower_internals.packed_records import as_builtin
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.strategies.values.outcome import MetricChange, Outcome, ProgressChange
from flwr_gossip.strategies.values.summed_round import Replay, SummedRound

from .journal import SavedSegment

SUMMED_ROUND = "summed-round.msgpack"

_REPEATED = (ProgressChange, MetricChange)
"""The changes that a replay makes anew."""


class SavedRound(msgspec.Struct, frozen=True):
    """The file's content: the record, and the round's outcome so far."""

    record: SummedRound
    segment: SavedSegment

    def replay(self, survey: Mapping[int, SiteProgress]) -> Replay | None:
        """Return the round with the sums that the surveyed sites have; None if they have none."""
        stored = [found for mean in self.record.sums if (found := _find(mean, survey))]
        outcome = [change for change in self.segment.outcome() if not isinstance(change, _REPEATED)]
        return Replay(self.record, outcome, stored) if stored else None


def write_round(folder: Path, record: SummedRound, outcome: Outcome) -> None:
    """Replace the file durably; raises ``OSError``."""
    changes = [change for change in outcome if not isinstance(change, _REPEATED)]
    segment = replace(SavedSegment.of(record.round, changes, ""), served_round=0)
    data = msgspec.msgpack.encode(SavedRound(record, segment), enc_hook=as_builtin)
    write_atomic(folder / SUMMED_ROUND, [data], durable=True)


def read_round(folder: Path, round: int) -> SavedRound | None:
    """Return the file's content, if it is about ``round``."""
    path = folder / SUMMED_ROUND
    try:
        saved = msgspec.msgpack.decode(path.read_bytes(), type=SavedRound)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise CheckpointError(
            f"{path} cannot be read: {error}. Delete it to train round {round} again, but only "
            "if all its sites are there: a second mean without one could reveal that site's update."
        ) from None
    return saved if saved.record.round == round else None


def _find(
    mean: ModelAtNodes, survey: Mapping[int, SiteProgress]
) -> tuple[ModelAtNodes, frozenset[int]] | None:
    """Return a sum with the holders of its most complete copies, and the slots that these lack."""
    opened = _copies(survey, mean.round, mean.number)
    sealed = _copies(survey, mean.round, mean.sealed.slot) if mean.sealed else {}
    absent = min([*opened.values(), *sealed.values()], key=len, default=None)
    if absent is None:
        return None
    holders = tuple(node for node, missing in opened.items() if missing == absent)
    mean = replace(mean, holders=holders, stored=mean.round if holders else 0)
    if mean.sealed:
        holders = tuple(node for node, missing in sealed.items() if missing == absent)
        mean = replace(mean, sealed=replace(mean.sealed, holders=holders))
    return mean, absent


def _copies(survey: Mapping[int, SiteProgress], round: int, slot: int) -> dict[int, frozenset[int]]:
    """Return holder -> the slots missing from its copy of the sum with this id."""
    return {
        node: frozenset(mean.missing_slots)
        for node, progress in sorted(survey.items())
        for mean in progress.means
        if (mean.round, mean.slot) == (round, slot)
    }
