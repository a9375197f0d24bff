"""Warns if the train loss does not fall in ``Teleportation.for_devices``.

At a learning rate with which FedAvg still learns a little, Teleportation may learn nothing at all.
The loss then stays finite, so nothing else reveals the problem. The run's log checks this once,
after round 16.
"""

from __future__ import annotations

from collections.abc import Mapping
from logging import WARNING
from math import nan
from statistics import fmean
from typing import Any

from flwr_gossip.server_free.support.logs import log, sanitize

# Round 1 is left out, since its loss falls even if the training destroys the model.
_EARLY, _LATE = range(2, 7), range(12, 17)
CHECKED_AFTER = _LATE[-1]

_STALLED = (
    "%s was %.3g in rounds 2 to 6, and is %.3g in rounds 12 to 16. If the model does not improve, "
    "lower the learning rate: for_devices needs about half of FedAvg's."
)


def warn_if_stalled(metrics: Mapping[int, Mapping[str, Any]]) -> None:
    """Warn if the train loss has fallen by less than 5 %; ``metrics`` are by round."""
    name = next((key for key in metrics.get(CHECKED_AFTER, ()) if "loss" in key.lower()), "")
    losses = {round: m[name] for round, m in metrics.items() if type(m.get(name)) is float}
    early, late = (fmean(losses.get(round, nan) for round in rounds) for rounds in (_EARLY, _LATE))
    if late > 0.95 * early > 0:
        log(WARNING, _STALLED, sanitize(name, 40), early, late)
