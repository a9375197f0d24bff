"""The section of a node's report that concerns checkpoints.

A resumed run first *surveys* the nodes: it asks which models their peers have.
"""

from __future__ import annotations

import msgspec

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Report

NAME = "resume"


class StoredMean(msgspec.Struct, frozen=True, array_like=True):
    """A model at a node's peer that is no failure notice; ``slot`` is that of its id."""

    round: int
    slot: int
    missing_slots: tuple[int, ...]


class SiteProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The work that a node has saved for earlier runs, and the models that its peer still has."""

    has_saved: bool = False
    """False if its peer has nothing that a client has saved."""
    means: list[StoredMean] = []
    """The masked means that its peer has, from the checkpoint's round on."""
    trained: list[int] = []
    """The rounds whose trained model its peer has."""
    ordered: list[tuple[int, int]] = []
    """The round and the number of each model that it keeps for a project's strategy."""

    @property
    def last(self) -> int:
        """The latest round that it has finished, or 0."""
        return max(self.trained, default=0)

    def has_mean(self, round: int) -> bool:
        """Return whether the node has the masked mean of a planned round."""
        return any(mean.round == round for mean in self.means)


class SiteSection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The answer to a survey, and the reason why ``Context.state`` was not saved or restored."""

    progress: SiteProgress | None = None
    warning: str = ""


def section_in(report: Report) -> SiteSection:
    """Return a node's section. An invalid one has only a warning."""
    try:
        return report.section(NAME, SiteSection) or SiteSection()
    except PlanError as error:
        return SiteSection(warning=str(error))
