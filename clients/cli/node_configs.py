"""The flag ``--node-config``: the entries that each simulated node gets in its node config."""

from __future__ import annotations

import re
from collections.abc import Sequence
from logging import WARNING
from typing import Any

from ...server_free.support.logs import log
from ...server_free.support.validation import CONFIG_PAIR, check_size

_PLACEHOLDER = re.compile(r"\{\s*[A-Za-z][^{}]*\}")
_NOT_FILLED = (
    "--node-config has %s, which every node gets as it is. Only {partition-id}, {partition-id+N} "
    "and {num-partitions} are replaced; for other values, give the option once for each node."
)


def node_configs(texts: Sequence[str], num_nodes: int) -> list[dict[str, Any]]:
    """Return each node's entries for the values of --node-config; raise ``ValueError`` if wrong."""
    from ...server_free.flower_internals import parse_config_args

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
        advice = "write key=value, without spaces around the = and with text in quotes."
        if not text.strip() or CONFIG_PAIR.sub("", text).strip():  # Flower would skip the rest
            raise ValueError(f"--node-config is {text!r}; {advice}")
        try:
            configs.append(dict(parse_config_args([text])))
        except ValueError as error:
            raise ValueError(f"--node-config is {text!r}; {advice}") from error
    return configs
