"""Parses and formats the command line of a project's server or client script.

``flwr-gossip convert`` stores these commands in the run config of the app that runs the scripts. An
``Input`` is a value that a script reads, such as an option or an environment variable.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from flwr_gossip.server_free.support.shells import for_shell
from flwr_gossip.tools.convert.source.project_settings import (
    ProjectSetting,
    Settings,
    file_settings,
    hydra_settings,
    typed,
)

from .launches import Launch
from .script_arguments import Input, Purpose, Script
from .shell import UNKNOWN
from .subcommands import TOP

_NODE_KEY = r"\{(?:partition-id(?:\+\d+)?|num-partitions)\}"
FOR_THE_MACHINE = re.compile(r"(PYTHON|CUDA|OMP|MKL|TF_|GRPC|LD_|NVIDIA).*|PATH|HOME")
# The run config is committed, and sent to all sites.
_SECRET = re.compile(r"(?i)(.*_)?(token|secret|password|passwd|(api|access|secret)_?key)")


@dataclass(frozen=True)
class Argument:
    """An input with its value, which is None for a flag."""

    input: Input
    value: str | None
    more: tuple[str, ...] = ()  # further values of an option

    @property
    def is_unknown(self) -> bool:
        """True if somebody has to fill in the value."""
        return any(UNKNOWN in v for v in (self.value or "", *self.more))

    def __str__(self) -> str:
        if self.value is None:
            return self.input.prefix.strip()
        blank = self.input.key.upper()
        values = [_quoted(v.replace(UNKNOWN, blank)) for v in (self.value, *self.more)]
        prefix = self.input.prefix
        if prefix.startswith("--") and self.value.startswith("-"):
            prefix = f"{prefix.strip()}="
        return prefix.removeprefix("<<< ") + " ".join(values)


@dataclass(frozen=True)
class Command:
    """A script with its arguments. ``launch`` is where the project's files show this command."""

    script: Script
    arguments: tuple[Argument, ...] = ()
    launch: Launch | None = None

    @property
    def unknown(self) -> list[str]:
        """The names of the inputs whose values somebody has to fill in."""
        return [arg.input.name for arg in self.arguments if arg.is_unknown]

    @property
    def meaning(self) -> tuple[str, frozenset[str]]:
        """A key for comparison, which ignores addresses, explicit defaults and argument order."""
        effective = [
            str(arg)
            for arg in self.arguments
            if arg.input.purpose is not Purpose.ADDRESS and arg.value != str(arg.input.default)
        ]
        return self.script.name, frozenset(effective)

    @property
    def inputs(self) -> list[Input]:
        """The script's inputs, except the inputs of other subcommands."""
        selected = [arg.value for arg in self.arguments if arg.input.is_subcommand]
        return [inp for inp in self.script.inputs if inp.within in ("", TOP, *selected)]

    @property
    def role(self) -> str | None:
        """The role, such as "client", that the command selects, if the script has several."""
        roles = (dict(inp.roles).get(self.value(inp) or str(inp.default)) for inp in self.inputs)
        return next(filter(None, roles), None)

    def value(self, inp: Input) -> str | None:
        """Return the value that the command gives an input."""
        return next((arg.value for arg in self.arguments if arg.input == inp), None)

    def giving(self, inp: Input, value: str) -> Command:
        """Return the command with this value for an input."""
        if all(arg.input != inp for arg in self.arguments):
            new, old = (Argument(inp, value),), self.arguments
            return replace(self, arguments=new + old if inp.within == TOP else old + new)
        arguments = [Argument(inp, value) if a.input == inp else a for a in self.arguments]
        return replace(self, arguments=tuple(arguments))

    def in_role(self, role: str) -> Command:
        """Return the command that starts the "server" or a "client", if the script asks which."""
        command = self
        for inp in self.script.inputs:
            values = [value for value, r in inp.roles if (r == "client") == (role == "client")]
            if values and self.value(inp) not in values:
                default = inp.default if inp.default in values else UNKNOWN
                command = command.giving(inp, default if values[1:] else values[0])
        return command

    def completed(self) -> Command:
        """Return the command with all required inputs, whose values may be unknown."""
        command = self
        provided = [arg.input for arg in self.arguments]
        inputs = self.inputs
        last = max(
            (i for i, inp in enumerate(inputs) if inp in provided and not inp.prefix), default=0
        )
        for index, inp in enumerate(inputs):
            is_needed = inp.is_required or (not inp.prefix and index < last)
            if inp not in provided and is_needed:
                default = UNKNOWN if inp.default is None or inp.is_required else str(inp.default)
                command = command.giving(inp, default)
        for argument in command.arguments:
            if argument.is_unknown and argument.input.any_address:
                command = command.giving(argument.input, argument.input.any_address)
        return command

    def __str__(self) -> str:
        order = {inp: index for index, inp in enumerate(self.script.inputs)}
        # Positional arguments and answers to input() follow the script's order; options keep
        # theirs.
        ordered = sorted(self.arguments, key=lambda arg: order.get(arg.input, len(order)))
        environment = [arg for arg in self.arguments if arg.input.is_environment]
        positions = [arg for arg in ordered if not arg.input.prefix]
        answers = [arg for arg in ordered if arg.input.prefix == "<<< "]
        options = [arg for arg in self.arguments if arg not in (*environment, *positions, *answers)]
        # A subcommand would not accept the options that stand before it.
        split = next((i for i, arg in enumerate(self.arguments) if arg.input.is_subcommand), 0)
        tail = sorted([*positions, *options], key=lambda arg: arg not in self.arguments[:split])
        words = [*environment, shlex.quote(self.script.name), *tail]
        return " ".join(map(str, [*words, *(["<<<", *answers] if answers else [])]))


def command_of(launch: Launch, script: Script) -> Command | None:
    """Return the command of a launch, or None if the script would reject it."""
    arguments = _arguments(launch.call.words, script)
    if arguments is None:
        return None
    variables = {inp.name: inp for inp in script.inputs if inp.is_environment}
    for name, value in launch.call.environment:
        # A Python variable of the same name does not read the environment.
        is_named = re.search(rf"""(["']|\$\{{?){re.escape(name)}\b""", script.text)
        may_be_read = script.may_read_more or is_named or "hydra" in script.text
        if may_be_read and not FOR_THE_MACHINE.fullmatch(name) and not _SECRET.fullmatch(name):
            arguments.append(Argument(variables.get(name, Input(name, f"{name}=")), value))
    checked = [replace(arg, value=UNKNOWN) if _is_blank(arg) else arg for arg in arguments]
    # A variable of the user's own shell reaches the script anyway.
    retained = [
        arg
        for arg in checked
        if not (arg.input.is_environment and arg.is_unknown and arg.input.name not in variables)
    ]
    return Command(script, tuple(retained), launch)


def script_settings(command: Command, folder: Path) -> Settings:
    """Return the configuration that a script has if it is started with this command."""
    script = command.script
    values = [arg.value or "" for arg in command.arguments]
    words = [word for arg in command.arguments for word in shlex.split(str(arg))]
    settings = file_settings(script.modules, folder, values)
    settings |= hydra_settings(script.modules, folder, words)
    by_name = {arg.input.name: arg for arg in command.arguments}
    for inp in command.inputs:
        key = inp.name if inp.is_environment else inp.variable or inp.key
        argument = by_name.get(inp.name)
        if inp.prefix.startswith("+") or (argument and argument.is_unknown):
            continue
        if argument and argument.value is None:
            is_on = inp.default is not True and not argument.input.prefix.startswith("--no-")
            settings[key] = ProjectSetting(inp.name, is_on, "the server's command")
        elif argument:
            is_text = inp.is_environment or not inp.type
            value = argument.value if is_text else typed(str(argument.value))
            settings[key] = ProjectSetting(inp.name, value, "the server's command")
        elif inp.default is not None:
            settings[key] = ProjectSetting(inp.name, inp.default, script.name)
    return settings


def for_all_nodes(commands: Sequence[Command]) -> Command | None:
    """Merge per-node commands into one template, if they differ only in a running number."""
    first = commands[0]
    shapes = {(c.script.name, *((a.input, a.more) for a in c.arguments)) for c in commands}
    if len(shapes) > 1:
        return None
    arguments = []
    for column in zip(*(c.arguments for c in commands), strict=True):
        values = [arg.value for arg in column]
        value = values[0]
        if len(set(values)) > 1:
            value = _numbered([str(v) for v in values])
            if value is None:
                return None
        arguments.append(replace(column[0], value=value))
    return replace(first, arguments=tuple(arguments))


def node_number(first: int) -> str:
    """Return the placeholder for a node's number, counted from ``first``."""
    return f"{{partition-id+{first}}}" if first else "{partition-id}"


def as_flags(flag: str, commands: Iterable[Command | str]) -> str:
    """Return commands as flags of ``convert``, ready to be pasted into a shell."""
    texts = map(str, commands)
    return " ".join(
        f"{flag} {for_shell(text)}" if re.search(r'["$`\\!]', text) else f'{flag} "{text}"'
        for text in texts
    )


def _numbered(values: Sequence[str]) -> str | None:
    """Return a template with placeholders for running numbers; None if the values fit none."""
    pieces = [re.split(r"(\d{1,9})", value) for value in values]
    if len(set(map(len, pieces))) > 1:
        return None
    text = ""
    for column in zip(*pieces, strict=True):
        first = int(column[0]) if column[0].isdecimal() else 0
        if len(set(column)) == 1:
            text += column[0]
        elif list(column) == [str(first + index) for index in range(len(column))]:
            text += node_number(first)
        else:
            return None
    return text


def _quoted(value: str) -> str:
    filled = re.sub(_NODE_KEY, "0", value)
    return value if shlex.quote(filled) == filled else shlex.quote(value)


def _arguments(words: Sequence[str], script: Script) -> list[Argument] | None:
    """Assign the words after a script's name to its inputs."""
    overrides = {inp.name: inp for inp in script.inputs if inp.prefix.startswith("+")}
    is_strict = not script.may_read_more and "parse_known_args" not in script.text
    is_hydra = "hydra" in script.text
    arguments: list[Argument] = []
    remaining = list(words)
    while remaining:
        so_far = Command(script, tuple(arguments))
        options = [inp for inp in so_far.inputs if inp.prefix.startswith("-")]
        positions = [inp for inp in so_far.inputs if not inp.prefix and so_far.value(inp) is None]
        word = remaining.pop(0)
        name, sign, value = word.partition("=")
        if (_is_option(word) or (sign and is_hydra)) and not re.fullmatch(r"[\w+.@/~-]+", name):
            return None
        if _is_option(word) and (options or not positions):
            if is_hydra and name in ("-m", "--multirun"):
                return None
            option = _option(name, options)
            if option is None and is_strict and not is_hydra:
                return None
            inp = option or Input(name, f"{name} ")
            has_value = inp.type != "bool" and bool(remaining) and not _is_option(remaining[0])
            if sign or has_value:
                arguments.append(Argument(inp, value if sign else remaining.pop(0)))
            else:
                arguments.append(Argument(replace(inp, prefix=name), None))
        elif sign and is_hydra:
            other = Input(f"the override {name}", f"{name}=")  # such as a group of the config
            arguments.append(Argument(overrides.get(name.lstrip("+"), other), value))
        elif positions:
            arguments.append(Argument(positions[0], word))
        elif arguments and arguments[-1].value is not None and word != UNKNOWN:
            arguments[-1] = replace(arguments[-1], more=(*arguments[-1].more, word))
        elif word != UNKNOWN:  # which stands for "[options]" here
            if is_strict and "add_subparsers" not in script.text:
                return None
            arguments.append(Argument(Input(f"argument {len(arguments) + 1}", ""), word))
    return arguments


def _is_option(word: str) -> bool:
    return bool(re.match(r"--?[A-Za-z]", word))


def _option(name: str, options: Sequence[Input]) -> Input | None:
    exact = [inp for inp in options if name in (inp.name, *inp.aliases)]
    shortened = [inp for inp in options if name.startswith("--") and inp.name.startswith(name)]
    matches = exact[-1:] or shortened  # a subcommand may repeat an option of the main parser
    return matches[0] if len(matches) == 1 else None


def _is_blank(argument: Argument) -> bool:
    """Return True if a value is a placeholder, or cannot be written into the run config."""
    inp = argument.input
    value = argument.value
    if value is None:
        return False
    is_word = re.fullmatch(r"[A-Z][A-Z_]+", value) and value != inp.default
    is_named = is_word and re.search(
        rf"^{re.escape(inp.key.upper())}$|(^|_)(ID|IP|PATH|NAME)$", value
    )
    is_invalid = inp.type in ("int", "float") and not re.fullmatch(r"[-+\d.e]+", value)
    is_excluded = inp.choices and inp.type != "float" and value not in map(str, inp.choices)
    is_special = re.search(r"\{[A-Za-z]| ; |<<<|path/to/|://.*@", value) or _SECRET.fullmatch(
        inp.key
    )
    return bool(is_named or is_invalid or is_excluded or is_special)
