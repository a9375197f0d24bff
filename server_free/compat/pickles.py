"""Upgrades the settings and attributes of a strategy that an earlier release has pickled.

``Settings`` and the strategies run this code in ``__setstate__``, while they are unpickled.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

from .arguments import current_value

T = TypeVar("T")

_INSERTED_SETTINGS = {
    20: "final_average algorithm momentum robust max_staleness compare rehearsal private "
    "max_epsilon",
    29: "admit_new_nodes weighting overlap relay roles",
    34: "wait_for secure site_metrics unreturned",
}
"""Number of settings in a release -> the settings that the next release inserted among them."""


def with_old_settings(settings_cls: type[T]) -> type[T]:
    """Let ``Settings`` load the pickles of all releases, which store its values by position."""

    def restore(self: Any, state: list[Any]) -> None:
        inserted = [names for count, names in _INSERTED_SETTINGS.items() if len(state) <= count]
        missing = " ".join(inserted).split()
        values = iter(state)
        for field in fields(self):
            value = field.default if field.name in missing else next(values, field.default)
            object.__setattr__(self, field.name, value)
        object.__setattr__(self, "unreachable", current_value("unreachable", self.unreachable))

    settings_cls.__setstate__ = restore  # type: ignore[attr-defined]
    return settings_cls


def rename_sampling(attributes: dict[str, Any]) -> None:
    """Copy the attributes that version 0.11 set for "sampled" to their ``_gossip`` names."""
    # In all other pickles, the old names belong to a user's subclass.
    if attributes.get("num_active") == "sampled":
        for old in ("_is_sampled", "_draws_seed"):
            attributes.setdefault(f"_gossip{old}", attributes.get(old))
