"""The ways in which real sites are connected; ``behind_nat.py`` describes each."""

from __future__ import annotations

from common.real_sites import HUB
from support import nats
from support.sites import PEER_PORT

VARIANTS = ("open", "direct", "random", "relayed")
NUM_RANDOM = 2


def kinds_of(variant: str, num_sites: int) -> dict[str, str]:
    """Return the kind of each host of a variant."""
    kinds = {HUB: nats.OPEN}
    for number in range(num_sites):
        kind = nats.OPEN if variant == "open" else nats.ORDINARY
        if variant == "random" and number >= num_sites - NUM_RANDOM:
            kind = nats.RANDOM
        kinds[f"site{number}"] = kind
    return kinds


def join_options(variant: str, host: nats.Host) -> list[str]:
    """Return a site's options of ``join``."""
    if variant == "open":
        return [f"--advertise={host.public_address}:{PEER_PORT}"]
    return [] if variant == "relayed" else ["--direct"]
