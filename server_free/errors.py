"""The exceptions of this package.

GossipError
├── PlanError(ValueError)          an invalid topology, schedule, plan or argument
│   ├── PlanMismatch               ServerApp and client disagree on the plan (versions differ)
│   └── NoRoundFits                the first round takes longer than max_seconds
├── RosterError                    too few nodes, or duplicate or missing identities
├── ModError                       the ClientApp lacks gossip_mod or misuses it
├── ModelError(ValueError)         arrays that cannot be mixed: names, shapes, dtypes, NaN
├── RunError(ValueError)           a run folder is missing, damaged or not writable
├── RunStopped                     the user has stopped a run that has no model to return
├── CheckpointError                a checkpoint is damaged, in use or belongs to another run
├── FlowerVersionError             Flower has removed or changed something that a feature needs
├── NoNodesLeft                    the nodes failed or stopped responding
└── PeerError                      the connections between nodes
    ├── PeerUnreachable            no peer answers at an address
    ├── MailboxFull                the memory limit of a peer is exceeded
    └── WireError(ValueError)      received or stored data is malformed
"""

from __future__ import annotations

__all__ = [
    "CheckpointError",
    "FlowerVersionError",
    "GossipError",
    "MailboxFull",
    "ModError",
    "ModelError",
    "NoNodesLeft",
    "NoRoundFits",
    "PeerError",
    "PeerUnreachable",
    "PlanError",
    "PlanMismatch",
    "RosterError",
    "RunError",
    "RunStopped",
    "WireError",
    "one_line",
]


class GossipError(Exception):
    """Base class of all exceptions of this package."""


class PlanError(GossipError, ValueError):
    """A topology, schedule, plan or argument is invalid."""


class PlanMismatch(PlanError):
    """ServerApp and client compute different plans from the same description."""


class NoRoundFits(PlanError):
    """The first round on a simulated network takes longer than ``max_seconds``."""


class RosterError(GossipError):
    """There are too few nodes, or their identities are missing, duplicated or not consecutive."""


class ModError(GossipError):
    """The ClientApp lacks ``gossip_mod`` or uses it in a wrong way."""


class ModelError(GossipError, ValueError):
    """A model cannot be mixed: wrong names, shapes or dtypes, or NaN or infinite values."""


class RunError(GossipError, ValueError):
    """A run folder is missing, damaged or not writable."""


class RunStopped(GossipError):
    """The user has stopped a run that has no model to return, as before its first round."""


class CheckpointError(GossipError):
    """A checkpoint is damaged, in use, or does not belong to the run being resumed."""


class FlowerVersionError(GossipError):
    """The installed Flower has removed or changed an internal that a feature needs."""


class NoNodesLeft(GossipError):
    """No node is left, or none can complete a round; the message lists the reasons."""


class PeerError(GossipError):
    """Base class of the errors of peers and the connections between them."""


class PeerUnreachable(PeerError):
    """No peer answers at an address."""


class MailboxFull(PeerError):
    """The memory limit of a peer is exceeded."""


class WireError(PeerError, ValueError):
    """Received or stored data is malformed."""


def causes(error: BaseException) -> list[BaseException]:
    """Return an exception followed by its chain of causes or contexts, the latest first."""
    chain = [error]
    while (cause := chain[-1].__cause__ or chain[-1].__context__) and cause not in chain:
        chain.append(cause)
    return chain


def one_line(error: BaseException) -> str:
    """Return an exception as one line, with its type unless it is one of ours."""
    if isinstance(error, GossipError):
        return str(error)
    return " ".join(f"{type(error).__name__}: {error}".split())
