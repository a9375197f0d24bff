"""Parses run configs as ``flwr run`` does, for the simulations and the command-line tools.

These functions reimplement Flower's internal ones, and a test compares the two.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import UserConfig

from flwr_gossip.server_free.support.validation import CONFIG_PAIR


def flatten_dict(table: Mapping[str, Any], prefix: str = "") -> UserConfig:
    """Return the values of nested TOML tables under dotted keys; raise ``ValueError`` for lists."""
    flat: UserConfig = {}
    for key, value in table.items():
        if isinstance(value, dict):
            flat |= flatten_dict(value, f"{prefix}{key}.")
        elif isinstance(value, bool | int | float | str):
            flat[prefix + key] = value
        else:
            raise ValueError(
                f"{prefix}{key} must be a number, a string, true or false, got {value!r:.80}."
            )
    return flat


def parse_config_args(texts: Iterable[str]) -> UserConfig:
    """Return the pairs in texts such as ``'key=1 name="text"'``; raise ``ValueError`` if bad."""
    tables: dict[str, Any] = {}
    for text in texts:
        if text.endswith(".toml"):
            raise ValueError("give either one TOML file or key=value pairs.")
        lines = [pair.group() for pair in CONFIG_PAIR.finditer(text)]
        try:
            tables |= tomllib.loads("\n".join(lines))
        except tomllib.TOMLDecodeError as error:
            raise ValueError(
                "invalid format. Write each key once, with spaces between the pairs and text in "
                "quotes: 'rounds=3 verbose=false name=\"text\"'."
            ) from error
    return flatten_dict(tables)
