"""The member list of a training, which goes from the ServerApp to the clients and their peers."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Membership:
    """The member list of a training, as the ServerApp has sent it.

    Parameters
    ----------
    version : int (default: 0)
        Grows within a run. A peer keeps the list with the highest version.
    certificates : tuple[str, ...] (default: none)
        The self-signed certificate of each node's peer, in PEM; empty if the run uses none.
    removed : frozenset[int] (default: none)
        The nodes that peers no longer serve.
    """

    version: int = 0
    certificates: tuple[str, ...] = ()
    removed: frozenset[int] = frozenset()

    def certificate_of(self, node: int) -> str:
        """Return the self-signed certificate of ``node``, or "" if it has none."""
        return self.certificates[node] if 0 <= node < len(self.certificates) else ""


NO_MEMBERS = Membership()
