"""A script's command as a list of arguments, and its text in the run config."""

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
    """An input with its value. An option that takes none has None."""

    input: Input
    value: str | None
    more: tuple[str, ...] = ()  # further values of an option

    @property
    def is_unknown(self) -> bool:
        """True if somebody has to fill in the value."""
        return any(UNKNOWN in one for one in (self.value or "", *self.more))

    def __str__(self) -> str:
        if self.value is None:
            return self.input.prefix.strip()
        blank = self.input.key.upper()
        values = [_quoted(one.replace(UNKNOWN, blank)) for one in (self.value, *self.more)]
        prefix = self.input.prefix
        if prefix.startswith("--") and self.value.startswith("-"):
            prefix = f"{prefix.strip()}="
        return prefix.removeprefix("<<< ") + " ".join(values)


@dataclass(frozen=True)
class Command:
    """A script with its arguments. ``launch`` is the place in the project that shows it."""

    script: Script
    arguments: tuple[Argument, ...] = ()
    launch: Launch | None = None

    @property
    def unknown(self) -> list[str]:
        """The names of the inputs whose values somebody has to fill in."""
        return [one.input.name for one in self.arguments if one.is_unknown]

    @property
    def meaning(self) -> tuple[str, frozenset[str]]:
        """Equal for commands that differ only in order, addresses and repeated defaults."""
        effective = [
            str(one)
            for one in self.arguments
            if one.input.purpose is not Purpose.ADDRESS and one.value != str(one.input.default)
        ]
        return self.script.name, frozenset(effective)

    @property
    def inputs(self) -> list[Input]:
        """The inputs of the script, without those of other subcommands."""
        chosen = [one.value for one in self.arguments if one.input.is_subcommand]
        return [one for one in self.script.inputs if one.within in ("", TOP, *chosen)]

    @property
    def role(self) -> str | None:
        """The role that the command chooses, if the script asks for one."""
        roles = (dict(one.roles).get(self.value(one) or str(one.default)) for one in self.inputs)
        return next(filter(None, roles), None)

    def value(self, one: Input) -> str | None:
        """Return the value that the command gives an input."""
        return next((given.value for given in self.arguments if given.input == one), None)

    def giving(self, one: Input, value: str) -> Command:
        """Return the command with this value for an input."""
        if all(given.input != one for given in self.arguments):
            new, old = (Argument(one, value),), self.arguments
            return replace(self, arguments=new + old if one.within == TOP else old + new)
        arguments = [Argument(one, value) if a.input == one else a for a in self.arguments]
        return replace(self, arguments=tuple(arguments))

    def in_role(self, role: str) -> Command:
        """Return the command that starts the "server" or a "client", if the script asks which."""
        command = self
        for one in self.script.inputs:
            values = [value for value, own in one.roles if (own == "client") == (role == "client")]
            if values and self.value(one) not in values:
                usual = one.default if one.default in values else UNKNOWN
                command = command.giving(one, usual if values[1:] else values[0])
        return command

    def completed(self) -> Command:
        """Return the command with all required inputs, whose values may be unknown."""
        command = self
        given = [one.input for one in self.arguments]
        inputs = self.inputs
        last = max(
            (i for i, one in enumerate(inputs) if one in given and not one.prefix), default=0
        )
        for index, one in enumerate(inputs):
            is_needed = one.is_required or (not one.prefix and index < last)
            if one not in given and is_needed:
                default = UNKNOWN if one.default is None or one.is_required else str(one.default)
                command = command.giving(one, default)
        for argument in command.arguments:
            if argument.is_unknown and argument.input.any_address:
                command = command.giving(argument.input, argument.input.any_address)
        return command

    def __str__(self) -> str:
        order = {one: index for index, one in enumerate(self.script.inputs)}
        # Positions and answers have to follow the script's order; options keep their own.
        ordered = sorted(self.arguments, key=lambda one: order.get(one.input, len(order)))
        environment = [one for one in self.arguments if one.input.is_environment]
        positions = [one for one in ordered if not one.input.prefix]
        answers = [one for one in ordered if one.input.prefix == "<<< "]
        options = [one for one in self.arguments if one not in (*environment, *positions, *answers)]
        # A subcommand would not accept the options that stand before it.
        place = next((i for i, one in enumerate(self.arguments) if one.input.is_subcommand), 0)
        rest = sorted([*positions, *options], key=lambda one: one not in self.arguments[:place])
        words = [*environment, shlex.quote(self.script.name), *rest]
        return " ".join(map(str, [*words, *(["<<<", *answers] if answers else [])]))


def command_of(launch: Launch, script: Script) -> Command | None:
    """Return the command of a launch, or None if the script would reject it."""
    arguments = _arguments(launch.call.words, script)
    if arguments is None:
        return None
    variables = {one.name: one for one in script.inputs if one.is_environment}
    for name, value in launch.call.environment:
        # A Python variable of the same name does not read the environment.
        is_named = re.search(rf"""(["']|\$\{{?){re.escape(name)}\b""", script.text)
        may_be_read = script.may_read_more or is_named or "hydra" in script.text
        if may_be_read and not FOR_THE_MACHINE.fullmatch(name) and not _SECRET.fullmatch(name):
            arguments.append(Argument(variables.get(name, Input(name, f"{name}=")), value))
    checked = [replace(one, value=UNKNOWN) if _is_blank(one) else one for one in arguments]
    # A variable of the user's own shell reaches the script anyway.
    kept = [
        one
        for one in checked
        if not (one.input.is_environment and one.is_unknown and one.input.name not in variables)
    ]
    return Command(script, tuple(kept), launch)


def script_settings(command: Command, folder: Path) -> Settings:
    """Return the configuration that a script has if it is started with this command."""
    script = command.script
    values = [one.value or "" for one in command.arguments]
    words = [word for one in command.arguments for word in shlex.split(str(one))]
    settings = file_settings(script.modules, folder, values)
    settings |= hydra_settings(script.modules, folder, words)
    given = {one.input.name: one for one in command.arguments}
    for one in command.inputs:
        key = one.name if one.is_environment else one.variable or one.key
        argument = given.get(one.name)
        if one.prefix.startswith("+") or (argument and argument.is_unknown):
            continue
        if argument and argument.value is None:
            is_on = one.default is not True and not argument.input.prefix.startswith("--no-")
            settings[key] = ProjectSetting(one.name, is_on, "the server's command")
        elif argument:
            is_text = one.is_environment or not one.type
            value = argument.value if is_text else typed(str(argument.value))
            settings[key] = ProjectSetting(one.name, value, "the server's command")
        elif one.default is not None:
            settings[key] = ProjectSetting(one.name, one.default, script.name)
    return settings


def for_all_nodes(commands: Sequence[Command]) -> Command | None:
    """Return one command that gives each node its own, if they differ only in a running number."""
    first = commands[0]
    shapes = {(one.script.name, *((a.input, a.more) for a in one.arguments)) for one in commands}
    if len(shapes) > 1:
        return None
    arguments = []
    for column in zip(*(one.arguments for one in commands), strict=True):
        values = [one.value for one in column]
        value = values[0]
        if len(set(values)) > 1:
            value = _numbered([str(one) for one in values])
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
    plain = re.sub(_NODE_KEY, "0", value)
    return value if shlex.quote(plain) == plain else shlex.quote(value)


def _arguments(words: Sequence[str], script: Script) -> list[Argument] | None:
    """Assign the words after a script's name to its inputs."""
    overrides = {one.name: one for one in script.inputs if one.prefix.startswith("+")}
    is_strict = not script.may_read_more and "parse_known_args" not in script.text
    is_hydra = "hydra" in script.text
    arguments: list[Argument] = []
    left = list(words)
    while left:
        so_far = Command(script, tuple(arguments))
        options = [one for one in so_far.inputs if one.prefix.startswith("-")]
        positions = [one for one in so_far.inputs if not one.prefix and so_far.value(one) is None]
        word = left.pop(0)
        name, sign, value = word.partition("=")
        if (_is_option(word) or (sign and is_hydra)) and not re.fullmatch(r"[\w+.@/~-]+", name):
            return None
        if _is_option(word) and (options or not positions):
            if is_hydra and name in ("-m", "--multirun"):
                return None
            known = _option(name, options)
            if known is None and is_strict and not is_hydra:
                return None
            one = known or Input(name, f"{name} ")
            has_value = one.type != "bool" and bool(left) and not _is_option(left[0])
            if sign or has_value:
                arguments.append(Argument(one, value if sign else left.pop(0)))
            else:
                arguments.append(Argument(replace(one, prefix=name), None))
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
    exact = [one for one in options if name in (one.name, *one.aliases)]
    shortened = [one for one in options if name.startswith("--") and one.name.startswith(name)]
    found = exact[-1:] or shortened  # a subcommand may repeat an option of the main parser
    return found[0] if len(found) == 1 else None


def _is_blank(argument: Argument) -> bool:
    """Return True if a value only stands for one, or cannot be written into the run config."""
    one = argument.input
    value = argument.value
    if value is None:
        return False
    is_word = re.fullmatch(r"[A-Z][A-Z_]+", value) and value != one.default
    is_named = is_word and re.search(
        rf"^{re.escape(one.key.upper())}$|(^|_)(ID|IP|PATH|NAME)$", value
    )
    is_invalid = one.type in ("int", "float") and not re.fullmatch(r"[-+\d.e]+", value)
    is_excluded = one.choices and one.type != "float" and value not in map(str, one.choices)
    is_special = re.search(r"\{[A-Za-z]| ; |<<<|path/to/|://.*@", value) or _SECRET.fullmatch(
        one.key
    )
    return bool(is_named or is_invalid or is_excluded or is_special)
