"""Tells the user how to go on after a run has lost its nodes."""

from __future__ import annotations

from .checkpoint import Checkpoint


def way_to_resume(checkpoint: Checkpoint | None) -> str:
    """Return a sentence for the end of an error."""
    if checkpoint is None:
        return (
            "This run has no checkpoint. To be able to resume the next one, start it with "
            "'flwr-gossip run', or give the strategy checkpoint=DIR."
        )
    how = f"give the strategy resume={str(checkpoint.folder)!r} and start another run"
    if checkpoint.is_unattended:
        how = "repeat the same 'flwr-gossip run'"
    return f"To go on after round {checkpoint.round} when the nodes are back, {how}."
