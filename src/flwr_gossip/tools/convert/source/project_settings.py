"""Reads a project's default settings: run config, Hydra, and YAML, JSON or TOML files.

``flwr-gossip convert`` uses them to work out which code runs by default.
"""

from __future__ import annotations

import ast
import json
import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from .modules import Module, argument_of, find_module, name_in

_MAX_BYTES = 200_000
_MAX_DEPTH = 6
_MAX_SETTINGS = 5_000


@dataclass(frozen=True, eq=False)
class ProjectSetting:
    """A value of the configuration, with its name and the file that gives it."""

    name: str
    value: Any
    location: str


Settings = dict[str, ProjectSetting]
"""Settings by the keys that the code reads, such as "strategy.name"."""


def read_table(file: Path) -> dict[str, Any]:
    """Return the content of a YAML, JSON or TOML file; nothing if it has no readable table."""
    readers: dict[str, Any] = {".json": json.loads, ".toml": tomllib.loads}
    try:
        if not file.is_file() or file.stat().st_size > _MAX_BYTES:
            return {}
        content = readers.get(file.suffix, yaml.safe_load)(file.read_text("utf-8-sig"))
    except (OSError, ValueError, RecursionError, yaml.YAMLError):
        return {}
    return content if isinstance(content, dict) else {}


def flattened(table: Mapping[str, Any], location: str, prefix: str = "") -> Settings:
    """Return the values in nested tables, under keys with dots."""
    settings: Settings = {}
    for key, value in table.items():
        name = f"{prefix}{key}"
        if not isinstance(value, dict):
            settings[name] = ProjectSetting(name, value, location)
        elif name.count(".") < _MAX_DEPTH and len(settings) < _MAX_SETTINGS:
            settings |= flattened(value, location, f"{name}.")
    return settings


def file_settings(modules: Sequence[Module], folder: Path, names: Sequence[str] = ()) -> Settings:
    """Return the values in the config files among ``names``, or else named in the code.

    Keys on which these files disagree are left out.
    """
    texts = [n.value for module in modules for n in module.nodes if isinstance(n, ast.Constant)]
    pattern = re.compile(r"(?!.*\.\.)\w[\w./-]{0,200}\.(ya?ml|json|toml)")
    provided = [name.removeprefix("./") for name in names]
    named = [text.removeprefix("./") for text in texts if isinstance(text, str)]
    selected = list(filter(pattern.fullmatch, provided)) or list(filter(pattern.fullmatch, named))
    bases = dict.fromkeys([modules[0].path.parent, folder])
    files = dict.fromkeys(base / name for name in selected for base in bases)
    settings: Settings = {}
    disputed = set()
    for file in files:
        is_config = file.suffix != ".json" or re.search(r"conf|setting|param", file.as_posix())
        if is_config and file.name != "pyproject.toml":
            for key, setting in flattened(read_table(file), name_in(folder, file)).items():
                if settings.setdefault(key, setting).value != setting.value:
                    disputed.add(key)
    return {key: setting for key, setting in settings.items() if key not in disputed}


def hydra_settings(
    modules: Sequence[Module], folder: Path, arguments: Sequence[str] = ()
) -> Settings:
    """Return the config that ``@hydra.main`` composes for a script with these arguments."""
    mains = [
        (m, call) for m in modules for call in m.calls if m.full_name(call.func) == "hydra.main"
    ]
    if not mains:
        return {}
    module, call = mains[0]
    path = constant_text(argument_of(call, "config_path", 0))
    name = constant_text(argument_of(call, "config_name", 1))
    name_flag = re.search(r"(?:--config-name|-cn)[ =](\S+)", " ".join(arguments))
    pairs = [word.lstrip("+").partition("=") for word in arguments if not word.startswith("-")]
    overrides = {key: value for key, sign, value in pairs if sign}
    directory = module.path.parent / path
    settings = _composed(directory, name_flag[1] if name_flag else name, "", overrides, folder)
    for key, text in overrides.items():
        if not (directory / key).is_dir():
            settings[key] = ProjectSetting(key, typed(text), "the command")
    for _ in range(_MAX_DEPTH):
        for key, setting in settings.items():
            reference = (
                re.fullmatch(r"\$\{([\w.]+)\}", setting.value)
                if type(setting.value) is str
                else None
            )
            if reference and reference[1] in settings:
                settings[key] = settings[reference[1]]
    return {key: setting for key, setting in settings.items() if not _is_unresolved(setting.value)}


def constant_text(node: ast.expr | None) -> str:
    """Return the text of a string or of an f-string without fields; "" for anything else."""
    match node:
        case ast.Constant(str(text)) | ast.JoinedStr([ast.Constant(str(text))]):
            return text
    return ""


def strategy_files(settings: Settings, roots: Sequence[Path]) -> list[Path]:
    """Return the project's modules from which Hydra imports a strategy."""
    targets = [s for key, s in settings.items() if re.search(r"strateg.*_target_$", key)]
    return [path for s in targets for path in find_module(str(s.value).rpartition(".")[0], roots)]


def typed(text: str) -> Any:
    """Return the number or the truth value that a word of a command stands for, or the word."""
    if re.fullmatch(r"-?\d{1,18}", text):
        return int(text)
    if re.fullmatch(r"-?\d*\.\d+", text):
        return float(text)
    return {"true": True, "false": False}.get(text.lower(), text)


def _is_unresolved(value: Any) -> bool:
    return isinstance(value, str) and (value == "???" or "${" in value)


def _composed(
    directory: Path, name: str, prefix: str, groups: Mapping[str, str], folder: Path, depth: int = 0
) -> Settings:
    """Return the settings of a Hydra config file, merged with its defaults list."""
    stem = re.sub(r"\.ya?ml$", "", name)
    files = [directory / f"{stem}{suffix}" for suffix in (".yaml", ".yml")]
    file = next((path for path in files if path.is_file()), None)
    if file is None or depth > _MAX_DEPTH:
        return {}
    table = read_table(file)
    defaults = table.pop("defaults", None)
    defaults = defaults if isinstance(defaults, list) else []
    if re.match(rb"\s*# *@package +_global_", file.read_bytes()):
        prefix = ""
    settings: Settings = {}
    for entry in defaults if "_self_" in defaults else [*defaults, "_self_"]:
        if entry == "_self_":
            settings |= flattened(table, name_in(folder, file), prefix)
        elif isinstance(entry, str):
            settings |= _composed(directory, entry, prefix, groups, folder, depth + 1)
        elif isinstance(entry, dict):
            for group, option in entry.items():
                selected = str(groups.get(group, option))
                inner = f"{prefix}{str(group).replace('/', '.')}."
                settings |= _composed(
                    directory / str(group), selected, inner, {}, folder, depth + 1
                )
    return settings
