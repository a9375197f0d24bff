"""Works out which commands a shell script would run without arguments. Nothing is executed.

``flwr-gossip convert`` uses this interpreter to learn how a project starts its scripts.

Variables, arrays, arithmetic, ``seq``, ``for`` loops, functions and ``cd`` are followed. A value
that depends on anything else is ``UNKNOWN``, and conditions are never decided.
"""

from __future__ import annotations

import ast
import glob
import operator
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError

from .shell_syntax import Branches, Function, ShellLoop, Simple, Statement, Subshell, end_of, parse

UNKNOWN = "\0"
_AND_SO_ON = "\1"  # ends a sequence whose last value is unknown
_BREAK = "\2"  # between the words that an expansion gives
_MAX_STEPS = 50_000
_MAX_VALUES = 5_000
_MAX_CHARACTERS = 50_000
_MAX_DEPTH = 6

_ASSIGNMENT = re.compile(r"(?s)([A-Za-z_]\w*)(\+?)=(.*)")
# Commands that may mention a script, but do not start it.
_QUOTING = {"echo", "printf", "trap", "pkill", "pgrep", "grep", "kill", "ps", "sed", "alias", "git"}
_DETACHING = re.compile(r".*term(inal)?|tmux|screen|konsole|start|osascript|sbatch")
_OPERATIONS = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.Mod: operator.mod,
}


@dataclass(frozen=True)
class Invocation:
    """A command with its expanded words, and the circumstances under which it runs."""

    words: tuple[str, ...] = ()
    environment: tuple[tuple[str, str], ...] = ()
    directory: Path = Path()
    line: int = 0
    is_background: bool = False
    branch: tuple[int, ...] = ()  # identifies the conditional blocks around it
    is_open: bool = False  # True in a loop whose end is unknown
    is_certain: bool = True  # False if a loop may skip it for some values


@dataclass
class Shell:
    """The state of a shell that runs ``file``. It sees only the files under ``root``."""

    root: Path
    file: Path
    directory: Path
    variables: dict[str, list[str]] = field(default_factory=dict)  # a scalar has one item
    exported: frozenset[str] = frozenset()
    functions: dict[str, list[Statement]] = field(default_factory=dict)
    depth: int = 0
    steps: Iterator[int] = field(default_factory=count)  # shared with subshells

    def run(self, text: str) -> list[Invocation]:
        """Return the commands of a text. Raises ``PlanError`` if there are far too many."""
        return self._block(parse(text))

    def _block(self, body: Sequence[Statement]) -> list[Invocation]:
        return [call for statement in body for call in self._statement(statement)]

    def _statement(self, statement: Statement) -> list[Invocation]:
        self._step()
        match statement:
            case Simple():
                return self._simple(statement)
            case ShellLoop():
                return self._loop(statement)
            case Branches(bodies):
                return self._branches(bodies)
            case Subshell(body, is_background):
                calls = self._child()._block(body)
                return [replace(c, is_background=c.is_background or is_background) for c in calls]
            case Function(name, body):
                self.functions[name] = body
        return []

    def _step(self) -> int:
        step = next(self.steps)
        if step > _MAX_STEPS:
            raise PlanError(f"{self.file} runs more than {_MAX_STEPS} commands.")
        return step

    def _child(self, arguments: Sequence[str] = ()) -> Shell:
        numbered = {str(number): [arg] for number, arg in enumerate(arguments, 1)}
        everything = {"@": list(arguments)} if arguments else {}
        return replace(self, variables=self.variables | numbered | everything)

    def _branches(self, bodies: Sequence[list[Statement]]) -> list[Invocation]:
        calls = []
        changed = {}
        for body in bodies:
            number = self._step()
            child = self._child()
            calls += [replace(call, branch=(number, *call.branch)) for call in child._block(body)]
            for name, value in child.variables.items():
                # An unknown value probably comes from an argument, and we assume none.
                keeps_default = value == [UNKNOWN] and name in self.variables
                if value != self.variables.get(name) and not keeps_default:
                    changed[name] = [UNKNOWN]
            self.exported |= child.exported
        self.variables |= changed
        return calls

    def _loop(self, loop: ShellLoop) -> list[Invocation]:
        name, values = self._loop_values(loop.head)
        is_open = any(UNKNOWN in value or _AND_SO_ON in value for value in values)
        calls = []
        for value in values:
            self._step()
            if _AND_SO_ON not in value:
                self.variables[name] = [value]
                calls += self._block(loop.body)
        may_skip = any(call.words[0] in ("continue", "break") for call in calls)
        return [
            replace(
                call,
                # Otherwise iterations would look like alternatives.
                branch=(),
                is_open=call.is_open or is_open,
                is_certain=call.is_certain and not (may_skip or call.branch),
            )
            for call in calls
        ]

    def _loop_values(self, head: Sequence[str]) -> tuple[str, list[str]]:
        if len(head) > 1 and head[1] == "in":
            return head[0], self._words(head[2:])
        text = "".join(head).replace(" ", "")
        counting = re.fullmatch(r"\(\((\w+)=(.+);\$?\1<(=?)(.+);(\1\+\+|\+\+\1|\1\+=1)\)\)", text)
        if not counting:
            return re.sub(r"^\W*(\w*).*", r"\1", text), [UNKNOWN]
        last = counting[4] if counting[3] else f"({counting[4]})-1"
        return counting[1], _sequence(self._arithmetic(counting[2]), "1", self._arithmetic(last))

    def _simple(self, simple: Simple) -> list[Invocation]:
        words = list(simple.words)
        if words[0] in ("export", "local", "declare", "readonly"):
            names = [word for word in words[1:] if not word.startswith("-")]
            if words[0] == "export":
                self.exported |= {name.partition("=")[0] for name in names}
            self.variables |= self._assigned(names)
            return []
        if words[0] == "let" or words[0].startswith("(("):
            changed = re.findall(r"(\w+) *(?:\+\+|--|[-+*]?=(?!=))", " ".join(words))
            self.variables |= {name: [UNKNOWN] for name in changed}
            return []
        prefix = []
        while words and _ASSIGNMENT.fullmatch(words[0]):
            prefix.append(words.pop(0))
        assigned = self._assigned(prefix)
        words = self._words(words)
        if not words:
            self.variables |= assigned
            return []
        if words[0] in ("cd", "pushd"):
            target = self._inside(words[-1])
            if target and target.is_dir():  # else it is the folder of a fresh clone
                self.directory = target
            return []
        if words[0] in _QUOTING:
            return []
        child = self._child()
        child.variables |= assigned
        child.exported |= set(assigned)
        is_detached = bool(_DETACHING.fullmatch(words[0]))
        return [
            replace(call, line=simple.line, is_background=call.is_background or is_detached)
            for call in child._command(words)
        ]

    def _command(self, words: list[str]) -> list[Invocation]:
        """Return a command, or the commands of the function, script or quoted text that it runs."""
        self.depth += 1
        if self.depth > _MAX_DEPTH:
            return []
        if words[0] in self.functions:
            return self._child(words[1:])._block(self.functions[words[0]])
        for index, word in enumerate(words):
            if re.search(r"\.py$|python[\d.]*$", word) and " " not in word:
                break
            script = self._inside(word) if word.endswith(".sh") else None
            if script and script.is_file() and words[0] not in ("chmod", "cat", "source", "."):
                child = replace(self._child(words[index + 1 :]), file=script)
                return child.run(script.read_text("utf-8", "replace"))
            if re.search(r"python[\d.]* |\.(py|sh) ", word):  # as in `bash -c "..."`
                return self.run(word)
        environment = [(name, self._variable(name)[0]) for name in sorted(self.exported)]
        return [Invocation(tuple(words), tuple(environment), self.directory)]

    def _inside(self, name: str) -> Path | None:
        path = Path(os.path.normpath(self.directory / name))
        is_usable = UNKNOWN not in name and len(name) < 250
        return path if is_usable and path.is_relative_to(self.root) else None

    def _assigned(self, words: Sequence[str]) -> dict[str, list[str]]:
        child = self._child()
        assigned = {}
        for match in filter(None, map(_ASSIGNMENT.fullmatch, words)):
            name, plus, text = match.groups()
            if plus:
                value = [UNKNOWN]
            elif text.startswith("("):
                lines = [s for s in parse(text[1:-1]) if isinstance(s, Simple)]
                value = child._words([word for line in lines for word in line.words])
            else:
                value = [child._expand(text, is_quoted=False).replace(_BREAK, " ")]
            assigned[name] = child.variables[name] = value
        return assigned

    def _variable(self, name: str) -> list[str]:
        builtin = {"0": self.file, "BASH_SOURCE": self.file, "PWD": self.directory}
        return self.variables.get(name) or [str(builtin.get(name, UNKNOWN))]

    def _words(self, words: Sequence[str]) -> list[str]:
        """Return the words after all expansions."""
        expanded = []
        for word in words:
            if word in ('"$@"', "$@", "$*", '"${@}"'):
                expanded += self.variables.get("@", [])
                continue
            for variant in _braces(word):
                parts = self._expand(variant, is_quoted=False).split(_BREAK)
                if "*" in re.sub(r"\".*?\"|'.*?'|\$[({].*[)}]", "", variant):
                    parts = [name for part in parts for name in self._matching(part)]
                expanded += [part for part in parts if part or variant in ('""', "''")]
        return expanded if len(expanded) <= _MAX_VALUES else [UNKNOWN]

    def _matching(self, pattern: str) -> list[str]:
        names = glob.glob(pattern, root_dir=self.directory) if self._inside(pattern) else []
        return sorted(name.replace(os.sep, "/") for name in names) or [UNKNOWN]

    def _expand(self, text: str, is_quoted: bool) -> str:
        expanded = ""
        position = 0
        while position < len(text):
            name = re.compile(r"\$([A-Za-z_]\w*|[\d@*#!?$])").match(text, position)
            is_plain = text[position] == "(" or (is_quoted and text[position] == "'")
            end = name.end() if name else position + 1 if is_plain else end_of(text, position)
            part = text[position:end]
            position = end
            if len(part) == 1:
                expanded += part
            elif part[0] == "\\":
                expanded += part[1:].strip("\n")
            elif part[0] == "'":
                expanded += part[1:-1]
            elif part[0] == '"':
                expanded += self._expand(part[1:-1], is_quoted=True)
            else:
                value = self._variable(name[1])[0] if name else self._substitution(part)
                expanded += value if is_quoted else re.sub(r"\s+", _BREAK, value)
            if len(expanded) > _MAX_CHARACTERS:
                return UNKNOWN
        return expanded

    def _substitution(self, part: str) -> str:
        if part.startswith("$(("):
            return self._arithmetic(part[3:-2])
        if part.startswith("${"):
            return self._parameter(part[2:-1])
        calls = self._child().run(part[1:-1].removeprefix("("))
        match calls[-1].words if calls else ():
            case ("seq", last):
                return " ".join(_sequence("1", "1", last))
            case ("seq", first, last):
                return " ".join(_sequence(first, "1", last))
            case ("seq", first, step, last):
                return " ".join(_sequence(first, step, last))
            case ("expr", *operands):
                return self._arithmetic(" ".join(operands))
            case ("pwd", *_):
                return str(calls[-1].directory)
            case ("dirname", *_, path) if UNKNOWN not in path:
                return os.path.dirname(path) or "."
            case ("realpath" | "readlink", *_, path):
                return str(self._inside(path) or UNKNOWN)
        return UNKNOWN

    def _parameter(self, text: str) -> str:
        """Return the value of ``${text}``."""
        match = re.fullmatch(r"(?s)([#!]?)(\w+)(?:\[(.+?)\])?(?::?[-=](.*))?", text)
        if not match:
            return UNKNOWN
        sign, name, index, default = match.groups()
        values = self._variable(name)
        if default is not None and name not in self.variables and values == [UNKNOWN]:
            return self._expand(default, is_quoted=True)
        if values == [UNKNOWN]:
            return UNKNOWN
        if index in ("@", "*"):
            indices = map(str, range(len(values)))
            return str(len(values)) if sign == "#" else _BREAK.join(indices if sign else values)
        position = self._arithmetic(index or "0")
        is_known = not sign and position.isdecimal() and int(position) < len(values)
        return values[int(position)] if is_known else UNKNOWN

    def _arithmetic(self, text: str) -> str:
        def value(node: ast.expr) -> int:
            match node:
                case ast.Constant(int(number)):
                    return number
                case ast.Name(name):
                    return int(self._variable(name)[0])
                case ast.BinOp(left, operation, right):
                    return int(_OPERATIONS[type(operation)](value(left), value(right)))
            raise ValueError(text)

        try:
            return str(value(ast.parse(self._expand(text, True).strip(), mode="eval").body))
        except (SyntaxError, ValueError, KeyError, ZeroDivisionError):
            return UNKNOWN


def _sequence(first: str, step: str, last: str) -> list[str]:
    """Return the numbers of ``seq``. If the end is unknown, three of them show the pattern."""
    if not re.fullmatch(r"\d{1,9} [1-9]\d{0,8}", f"{first} {step}"):
        return [UNKNOWN]
    if re.fullmatch(r"\d{1,9}", last):
        numbers = range(int(first), int(last) + 1, int(step))
        if len(numbers) < _MAX_VALUES:
            return [str(number) for number in numbers]
    return [*(str(int(first) + index * int(step)) for index in range(3)), _AND_SO_ON]


def _braces(word: str) -> list[str]:
    """Return the words that ``{1..3}`` or ``{a,b}`` in a word stands for."""
    match = re.fullmatch(r"([^'\"]*)(?<!\$)\{(?:(\d+)\.\.(\d+)|([\w.-]+(?:,[\w.-]+)+))\}(.*)", word)
    if not match:
        return [UNKNOWN if re.match(r"\{.*\.\..*\}", word) else word]
    prefix, first, last, listed, suffix = match.groups()
    if listed:
        return [prefix + choice + suffix for choice in listed.split(",")]
    width = len(first) if first.startswith("0") else 0
    return [prefix + number.zfill(width) + suffix for number in _sequence(first, "1", last)]
