"""Parses command-line flags that hold ``key=value`` pairs, such as ``--node-config``.

Placeholders such as ``{partition-id}`` let one flag give each node a node config of its own.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from logging import WARNING
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.validation import CONFIG_PAIR, check_pairs, check_size

_PLACEHOLDER = re.compile(r"\{\s*[A-Za-z][^{}]*\}")
_NOT_FILLED = (
    "--node-config has %s, which every node gets as it is. Only {partition-id}, {partition-id+N} "
    "and {num-partitions} are replaced; for other values, give the option once for each node."
)


def read_entries(flag: str, texts: Sequence[str]) -> tuple[dict[str, object], str | None]:
    """Return the entries of a flag, and the content of the TOML file if it names one."""
    from flwr_gossip.server_free.flower_internals import flatten_dict, parse_config_args

    is_file = len(texts) == 1 and texts[0].endswith(".toml")
    check_pairs(flag, () if is_file else texts)
    try:
        if not is_file:
            return {**parse_config_args(texts)}, None
        content = read_text(Path(texts[0]).expanduser())
        return {**flatten_dict(tomllib.loads(content))}, content
    except ValueError as error:
        raise PlanError(f"{flag}: {error}") from None


def node_configs(texts: Sequence[str], num_nodes: int) -> list[dict[str, Any]]:
    """Return each node's entries for the values of --node-config; raise ``ValueError`` if wrong."""
    from flwr_gossip.server_free.flower_internals import parse_config_args

    check_size("--nodes", num_nodes)
    if len(texts) not in (1, num_nodes):
        raise ValueError(
            f"--node-config is given {len(texts)} times for {num_nodes} nodes; give it once for "
            "all, or once for each."
        )
    configs = []
    for node in range(num_nodes):
        text = texts[node % len(texts)].replace("{num-partitions}", str(num_nodes))
        for placeholder, offset in re.findall(r"(\{partition-id(?:\+(\d+))?\})", text):
            text = text.replace(placeholder, str(node + int(offset or 0)))
        unknown = _PLACEHOLDER.search(text)
        if unknown and node == 0:  # no error, since the app may fill it in
            log(WARNING, _NOT_FILLED, unknown[0])
        try:
            if not text.strip() or CONFIG_PAIR.sub("", text).strip():
                raise ValueError("Flower would skip the rest")
            configs.append(dict(parse_config_args([text])))
        except ValueError as error:
            advice = "write key=value, without spaces around the = and with text in quotes."
            raise ValueError(f"--node-config is {text!r}; {advice}") from error
    return configs
