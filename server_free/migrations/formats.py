"""The registry of stored formats, with their version numbers and migration steps.

Old formats are known only here and, for checkpoints, in ``addons/resume/migrations.py``. Code that
reads a file passes the content to :meth:`Format.upgrade`, and gets it back in the current format.
The upgrade happens in memory, so old data can also be read on a full disk, and a crash cannot harm
them. Each file has its own number. A run that goes on with old data can therefore replace one file
after another, each of them atomically.

To change a format, raise its number here and add a step from the former number. CONTRIBUTING.md has
the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from flwr_gossip.server_free.errors import (
    CheckpointError,
    GossipError,
    PeerError,
    PlanError,
    RunError,
)
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.versions import plugin_version

from . import fields, run_folders, stores

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Format:
    """A kind of stored data.

    Parameters
    ----------
    name : str
        Its name in messages.
    number : int
        The format that this release writes.
    error : type
        The exception for data that cannot be upgraded.
    steps : mapping of int to callable
        Old number -> the function that upgrades it to the next listed number, or to the current
        one. ``dict``, ``list`` or ``tuple`` means no change. Numbers that no release wrote are left
        out.
    unnumbered : callable, optional
        Infers the number of content that has none. By default, such content is refused.
    """

    name: str
    number: int
    error: type[GossipError]
    steps: Mapping[int, Callable[[Any], Any]] = field(default_factory=dict)
    unnumbered: Callable[[Any], int] | None = None

    def check(self, stated: object, where: object, version: object = "") -> int:
        """Return the ``stated`` number; raise ``error`` if this release cannot read that format.

        ``where`` names the data, and ``version`` the release that wrote them, if it is known.
        """
        text = sanitize(str(stated), 18)
        number = int(text) if text.isdecimal() else -1
        if number == self.number or number in self.steps:
            return number
        if number > self.number:
            writer = f" ({sanitize(str(version), 40)})" if version else ""
            raise self.error(
                f"{where} was written by a newer release of flwr-gossip{writer}: it has "
                f"{self.name} format {number}, and version {plugin_version()} reads up to "
                f"{self.number}. Upgrade flwr-gossip on this machine."
            )
        raise self.error(
            f"{where} has {self.name} format {text}, which no release of flwr-gossip writes. "
            "Restore it from a copy, or open it with the program that wrote it."
        )

    def upgrade(self, content: T, stated: object, where: object, version: object = "") -> T:
        """Return ``content`` in the current format; ``stated`` is its number, None if it has none.

        Raises ``error`` as :meth:`check` does, and if old content is damaged.
        """
        if stated is None and self.unnumbered:
            stated = self.unnumbered(content)
        stored_number = self.check(stated, where, version)
        try:
            for number in sorted(self.steps):
                if number >= stored_number:
                    content = self.steps[number](content)
        except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
            reason = f"it has no {error}" if isinstance(error, KeyError) else str(error)
            raise self.error(f"{where} is damaged: {sanitize(reason, 200)}.") from None
        return content


def _format_1(content: object) -> int:
    return 1


RUN_CONFIG = Format("run folder", 2, RunError, {1: run_folders.config_1_to_2})
RUN_ROWS = Format(
    "run folder", RUN_CONFIG.number, RunError, {1: run_folders.rows_1_to_2}, _format_1
)
SAVED_MODEL = Format(
    "saved model", 1, RunError, {0: run_folders.model_0_to_1}, run_folders.model_number
)
MODEL_FILE = Format(
    "model file",
    7,
    PeerError,
    {
        1: stores.model_1_to_3,
        3: stores.model_3_to_4,
        4: tuple,  # format 5 adds encodings of compressed tensors, and keeps the former ones
        5: tuple,  # format 6 adds excerpts, whose tensors are in another file
        6: tuple,  # format 7 adds the initial model as a base, which a message has to name
    },
)
STORE = Format(
    "store",
    4,
    PeerError,
    {
        1: stores.record_1_to_2,
        2: stores.record_2_to_3,
        3: dict,  # 3 also has the ServerApp's certificate, which is ignored
    },
    stores.record_number,
)
AWAITED_MODEL = Format(
    "awaited model",
    4,
    PeerError,
    {
        1: stores.awaited_1_to_2,
        2: dict,  # 2 also lists forwarded pairs, which are ignored
        3: dict,  # so is the ServerApp's certificate in 3
    },
    _format_1,
)
SUPERVISION = Format("supervised training", 2, RunError, {1: dict})  # 1 keeps no stopped run
OWN_STATE = Format("strategy state", 2, CheckpointError, {1: fields.own_state_1_to_2})
PRIVACY_COUNT = Format("privacy count", 1, PeerError, unnumbered=_format_1)
SUM_LEDGER = Format("ledger of secure sums", 2, PeerError, {1: dict})  # 1 has no conditions
SAVED_STATE = Format("saved state", 2, PeerError, {1: lambda state: state})  # 1 also logs rounds
COORDINATOR = Format("coordinator", 1, RunError)
INVITATION = Format("invitation", 1, RunError)
# The next three store their number only from format 2 on. In a history, the number would be a new
# column for users' programs, and checkpoints identify a topology by the digest of its bytes.
HISTORY = Format("history", 1, PlanError, unnumbered=_format_1)
PLAN = Format(
    "plan",
    6,
    PlanError,
    {0: fields.plan_0_to_1, 1: dict, 2: dict, 3: dict, 4: dict, 5: dict},
    fields.plan_number,
)
TOPOLOGY = Format("topology", 2, PlanError, {1: dict}, _format_1)  # only contact traces use 2
