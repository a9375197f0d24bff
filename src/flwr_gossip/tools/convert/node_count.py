"""Infers a project's number of nodes, for the commands that ``flwr-gossip convert`` suggests.

It comes from a simulation's call, the scripts' commands, ``num-supernodes``, a setting such as
``num-clients``, or the strategy's ``min_available_nodes``. A note says which, or that nothing
states it.
"""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.files import read_text

from .packaging.dependency import table_in
from .scripts.launches import snippets
from .scripts.script_arguments import COUNT
from .source.configured_code import ConfiguredCode
from .source.modules import argument_of
from .source.project_settings import flattened, read_table

_MINIMUM = re.compile(r"min_(available|fit|train|evaluate)_(clients|nodes)")
_NOT_NODES = re.compile(r".*(worker|device|user|edge|center|centre).*")  # often something else


@dataclass(frozen=True)
class Count:
    """A number of nodes, and the words that say where it is stated."""

    number: int
    source: str
    may_be_more: bool = False  # True for documented examples, which may list only some clients


def settle_count(code: ConfiguredCode, stated: Sequence[Count], default: int) -> tuple[int, str]:
    """Return the number of nodes for a run, and a note that says where it comes from.

    ``stated`` has numbers from outside of the code, the most reliable first.
    """
    exact = next(_simulated(code), None)
    if exact:
        return exact.number, f"The run needs {_nodes(exact)}."
    counts = [*stated, *_named(code)]
    min_nodes = minimum(code)
    enough = [c for c in counts if not min_nodes or c.number >= min_nodes.number]
    if enough and enough[0].may_be_more:
        enough = [c for c in enough if c.number > enough[0].number] or enough
    if enough:
        other = next((c for c in counts if c.number != enough[0].number), None)
        caveat = f" Elsewhere it has {_nodes(other)}." if other else ""
        return enough[0].number, f"The project has {_nodes(enough[0])}.{caveat}"
    if min_nodes and min_nodes.number > 1:
        advice = "Use more if the project has more."
        return min_nodes.number, f"The strategy waits for at least {_nodes(min_nodes)}. {advice}"
    return (
        default,
        f"The project does not seem to state its number of nodes, so {default} is a guess.",
    )


def minimum(code: ConfiguredCode) -> Count | None:
    """Return the number of nodes without which the strategy does not start."""
    counts = [
        _count(code, node.value, str(node.arg))
        for node in code.live
        if isinstance(node, ast.keyword) and _MINIMUM.fullmatch(node.arg or "")
    ]
    # The fields of a configuration's class count only if no value reaches the strategy.
    for node in [] if any(counts) else code.live:
        match node:
            case ast.AnnAssign(ast.Name(name), _, ast.expr() as value) if _MINIMUM.fullmatch(name):
                counts.append(_count(code, value, name))
    for table in (node for node in code.live if isinstance(node, ast.Dict)):
        for key, value in zip(table.keys, table.values, strict=True):
            if isinstance(key, ast.Constant) and _MINIMUM.fullmatch(str(key.value)):
                counts.append(_count(code, value, str(key.value)))
    counts += _setting_counts(code, _MINIMUM.fullmatch)
    return max(filter(None, counts), key=lambda count: count.number, default=None)


def federation_counts(folder: Path) -> list[Count]:
    """Return the sizes of the simulations that an app's files describe, the default one first."""
    # Flower moves the federations to the user's own config, and leaves them here as comments.
    text = read_text(folder / "pyproject.toml").replace("\r\n", "\n")
    commented = re.findall(r"(?m)^# (\[tool\.flwr\.federations.*\n(?:(?:#.*)?\n)*(?:#.*)?)", text)
    tables = [read_table(folder / "pyproject.toml"), *map(_uncommented, commented)]
    groups = [(table_in(t, "tool", "flwr").get("federations"), "pyproject.toml") for t in tables]
    for name in (".flwr/config.toml", "config.toml"):
        groups.append((read_table(folder / name).get("superlink"), name))
    counts = []
    for group, file_name in groups:
        settings = flattened(group, file_name) if isinstance(group, dict) else {}
        default = f"{settings['default'].value}." if "default" in settings else ""
        for key in sorted(settings, key=lambda key: not key.startswith(default)):
            if _last_word(key) == "num_supernodes" and _is_count(settings[key].value):
                counts.append(Count(settings[key].value, f"num-supernodes in {file_name}"))
    return counts


def documented_counts(folder: Path) -> list[Count]:
    """Return the size of a simulation in an app's documented commands, if they agree."""
    counts = {}
    for file in sorted(path for kind in ("*.md", "*.sh") for path in folder.glob(kind)):
        text = file.read_text("utf-8", "replace") if file.is_file() else ""
        if file.suffix == ".md":
            text = "\n".join(code for _, code in snippets(text))
        for number in re.findall(r"num[-_]supernodes *[ =] *([1-9]\d{0,5})\b", text):
            counts[number] = Count(int(number), f"num-supernodes in {file.name}")
    return list(counts.values()) if len(counts) == 1 else []


def _setting_counts(code: ConfiguredCode, is_wanted: Callable[[str], object]) -> list[Count]:
    """Return the settings that are positive integers and whose names pass ``is_wanted``."""
    return [
        Count(setting.value, f"{setting.name} in {setting.location}")
        for key, setting in code.settings.items()
        if is_wanted(_last_word(key)) and _is_count(setting.value)
    ]


def _uncommented(text: str) -> dict[str, Any]:
    """Uncomment the lines, and parse their longest prefix that is valid TOML."""
    lines = [line.removeprefix("#") for line in text.split("\n")]
    for end in range(len(lines), 0, -1):
        try:
            return tomllib.loads("\n".join(lines[:end]))
        except tomllib.TOMLDecodeError:
            continue
    return {}


def _simulated(code: ConfiguredCode) -> Iterator[Count]:
    """Yield the numbers of clients that ``start_simulation`` and ``run_simulation`` ask for."""
    for call in code.calls(r"flwr\.(\w+\.)+(start|run)_simulation"):
        for name in ("num_supernodes", "clients_ids", "num_clients"):
            argument = argument_of(call, name, 2)  # only the first can be given by position
            count = argument and _count(code, argument, name)
            if count:
                yield count


def _named(code: ConfiguredCode) -> Iterator[Count]:
    """Yield the settings, variables and arguments whose names say that they count the nodes."""
    yield from _setting_counts(code, _counts_nodes)
    for node in code.live:
        match node:
            case (
                ast.Assign([ast.Name(name)], value)
                | ast.AnnAssign(ast.Name(name), _, ast.expr() as value)
                | ast.keyword(str(name), value)
            ) if _counts_nodes(name.lower()):
                count = _count(code, value, name)
                if count and count.number > 1:  # 1 is often a partitioner of test data
                    yield count


def _count(code: ConfiguredCode, node: ast.expr, name: str) -> Count | None:
    constant = None if code.is_skipped(node) else code.constant_value(node)
    if constant is None:
        return None
    number = len(constant.value) if isinstance(constant.value, list | range) else constant.value
    if not _is_count(number):
        return None
    if constant.sources and constant.sources[0].value == number:
        return Count(number, f"{constant.sources[0].name} in {constant.sources[0].location}")
    return Count(number, f"{name} in {code.location(node)}")


def _counts_nodes(name: str) -> bool:
    return bool(COUNT.fullmatch(name) and not _NOT_NODES.fullmatch(name))


def _last_word(key: str) -> str:
    return key.rpartition(".")[2].replace("-", "_").lower()


def _is_count(value: Any) -> bool:
    return type(value) is int and value > 0


def _nodes(count: Count) -> str:
    return f"{count.number} {'node' if count.number == 1 else 'nodes'} ({count.source})"
