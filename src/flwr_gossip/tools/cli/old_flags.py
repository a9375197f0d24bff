"""Aliases for renamed command-line flags. The old names work, but the help does not show them.

:mod:`.app` adds them to the commands as hidden options, and translates their values before a
command runs.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from inspect import Parameter
from typing import Annotated, Any

import typer

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import BYTES_PER_MBIT
from flwr_gossip.server_free.support.validation import check_int

from .flags import parse_size


class _Format(StrEnum):
    DEFAULT = "default"
    JSON = "json"


@dataclass(frozen=True, slots=True)
class OldFlag:
    """A flag of an earlier release, and its replacement."""

    commands: tuple[str, ...]
    old: str
    new: str
    difference: str = ""
    """How the values differ, if they do."""
    convert: Callable[[Any], Any] = lambda value: value
    """Returns the new flag's value for a value of the old one."""
    kind: type = float
    default: Any = None
    target: str = ""
    """The new flag's parameter, if that has another name than the flag."""

    @property
    def replacement(self) -> str:
        """The sentence for the reference and for error messages."""
        return f"Use {self.new}{self.difference and ', '}{self.difference}."

    def parameter(self) -> Parameter:
        """Return the hidden option, for the signature of a command."""
        option = typer.Option(self.old, hidden=True, case_sensitive=False, help=self.replacement)
        return Parameter(
            _parameter_name(self.old),
            Parameter.KEYWORD_ONLY,
            default=self.default,
            annotation=Annotated[self.kind, option],
        )


OLD_FLAGS = (
    OldFlag(("simulate", "compare"), "--loss-probability", "--drop-probability"),
    OldFlag(("topology",), "--train-time", "--train-seconds"),
    OldFlag(("topology",), "--latency", "--latency-seconds"),
    OldFlag(
        ("topology",),
        "--bandwidth",
        "--node-mbits",
        "in Mbit/s instead of bytes per second",
        lambda size: parse_size(size, "--bandwidth") / BYTES_PER_MBIT,
        kind=str,
    ),
    OldFlag(
        ("topology",),
        "--model-parameters",
        "--model-bytes",
        "with four bytes for each parameter",
        lambda count: str(4 * check_int("--model-parameters", count)),
        kind=int,
    ),
    OldFlag(  # flwr run has this flag, so commands that were written for it have it too
        ("run",),
        "--format",
        "--json",
        "which is the same as --format json",
        lambda name: name == _Format.JSON,
        kind=_Format,
        default=_Format.DEFAULT,
        target="as_json",
    ),
)


def used_flags(flags: Sequence[OldFlag], raw_arguments: Mapping[str, Any]) -> list[OldFlag]:
    """Return the old flags to which a command's arguments give a value other than the default."""
    return [flag for flag in flags if raw_arguments[_parameter_name(flag.old)] != flag.default]


def with_new_names(flags: Sequence[OldFlag], raw_arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a command, with the values of old flags under their new names.

    Raises ``PlanError`` if both names of a flag are given.
    """
    old_names = {_parameter_name(flag.old) for flag in flags}
    arguments = {name: value for name, value in raw_arguments.items() if name not in old_names}
    for flag in used_flags(flags, raw_arguments):
        name = flag.target or _parameter_name(flag.new)
        if arguments[name] is not None and arguments[name] is not False:  # 0 is a value
            raise PlanError(f"{flag.new} and {flag.old} say the same; give one of them.")
        arguments[name] = flag.convert(raw_arguments[_parameter_name(flag.old)])
    return arguments


def with_old_names(message: str, used_old_flags: Sequence[OldFlag]) -> str:
    """Return an error message that says which of its flags the user has given by an old name."""
    named = re.findall(r"--[\w-]+", message)
    for flag in used_old_flags:
        if flag.new in named and flag.old not in named:
            message += f" (You gave it as {flag.old}. {flag.replacement})"
    return message


def _parameter_name(flag: str) -> str:
    return flag.removeprefix("--").replace("-", "_")
