"""Checks that the sites' peers have room for a masked run, so that it does not stop halfway."""

from __future__ import annotations

import math
from collections.abc import Iterable

from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.support.logs import format_list, size_text
from flwr_gossip.strategies.values.spec import RunSpec

from .joining import Member

NUM_MODELS = 7
"""The most models that a peer holds at once in a masked run, including the masked vector."""

_STATES_IF_PLANNED, _STATES_IF_DIRECTED = 3, 6
"""The most states of a server optimizer that a peer holds at once. Each has two or three models."""

_HEADROOM = 1.05
"""The advice leaves room for the metadata of the models."""


def check_room(spec: RunSpec, members: Iterable[Member]) -> None:
    """Raise ``RosterError`` if the updates are masked, and a peer's memory limit is too low."""
    if not (spec.is_masked or spec.settings.secure):
        return
    num_states = _STATES_IF_DIRECTED if spec.orders_models else _STATES_IF_PLANNED
    num_models = NUM_MODELS + num_states * len(spec.settings.method.own)
    needed = num_models * spec.model_bytes
    if short := [member for member in members if 0 < member.join_reply.max_bytes < needed]:
        sites = [f"{size_text(member.join_reply.max_bytes)} at {member.name}" for member in short]
        raise RosterError(
            f"each peer needs room for {num_models} models of {size_text(spec.model_bytes)}, but "
            f"the limit is {format_list(sites)}. Restart each such site with flwr-gossip join "
            f"--max-memory={math.ceil(_HEADROOM * needed / 10**6)}MB, or give that flag to its "
            "peer or supernode."
        )
