"""Parses a shell script into statements, which ``shell.py`` interprets for ``convert``.

Invalid shell syntax yields harmless commands.
"""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass

_SPACE = re.compile(r"(?:[ \t\r]|\\\r?\n)+|#.*")
_REDIRECTION = re.compile(r"&>>?|\d*(?:>>|>&|<<<|<&|>|<)")
_OPERATOR = re.compile(r"&&|\|\||;;|\|&?|[;&)\n]|\((?!\()")
_HERE_DOCUMENT = re.compile(r"(?ms)(?<!<)<<-?\s*(['\"]?)(\w+)\1([^\n]*)(\n.*?^\s*\2$)")
_CLOSERS = {'"': '"', "$(": ")", "${": "}", "(": ")"}
_SEPARATORS = {"&&", "||", ";;", "|", "|&", ";", "&", "(", ")", "\n"}


@dataclass(frozen=True)
class Simple:
    """A command. Its words still have their quotes and variables."""

    words: list[str]
    line: int


@dataclass(frozen=True)
class ShellLoop:
    """A ``for`` loop; ``head`` has the words between ``for`` and ``do``."""

    head: list[str]
    body: list[Statement]


@dataclass(frozen=True)
class Branches:
    """Blocks that may or may not run: the bodies of ``if``, ``case`` and ``while``."""

    bodies: list[list[Statement]]


@dataclass(frozen=True)
class Function:
    """The definition of a function."""

    name: str
    body: list[Statement]


@dataclass(frozen=True)
class Subshell:
    """Commands whose variables and directory do not outlast them."""

    body: list[Statement]
    is_background: bool


Statement = Simple | ShellLoop | Branches | Function | Subshell


def parse(text: str) -> list[Statement]:
    """Return the statements of a script, without comments and redirections."""
    text = _HERE_DOCUMENT.sub(lambda match: match[3] + "\n" * match[4].count("\n"), text)
    return _Parser(_tokens(text)).block()


def end_of(text: str, start: int) -> int:
    """Return the position after the character, quotation or substitution at ``start``."""
    if text[start] == "\\":
        return start + 2
    if text[start] in "'`":
        return max(text.find(text[start], start + 1), start) + 1
    opener = next((key for key in _CLOSERS if text.startswith(key, start)), "")
    if not opener:
        return start + 1
    position = start + len(opener)
    while position < len(text) and text[position] != _CLOSERS[opener]:
        is_plain = opener == '"' and text[position] in "'("
        position = position + 1 if is_plain else end_of(text, position)
    return position + 1


def _tokens(text: str) -> deque[tuple[str, int]]:
    """Return the words and operators with their lines."""
    tokens: deque[tuple[str, int]] = deque()
    position = 0
    line = 1
    is_target = False
    while position < len(text):
        space = _SPACE.match(text, position)
        redirection = _REDIRECTION.match(text, position)
        match = space or redirection or _OPERATOR.match(text, position)
        end = match.end() if match else _end_of_word(text, position)
        if not space:
            if not redirection and (match or not is_target):
                tokens.append((text[position:end], line))
            is_target = bool(redirection)
        line += text.count("\n", position, end)
        position = end
    return tokens


def _end_of_word(text: str, start: int) -> int:
    position = end_of(text, start)
    while position < len(text) and text[position] not in " \t\r\n;&|<>)":
        if text[position] == "(" and text[position - 1] != "=":  # else it begins an array
            break
        position = end_of(text, position)
    return position


@dataclass
class _Parser:
    tokens: deque[tuple[str, int]]

    def block(self, *ends: str) -> list[Statement]:
        """Return the statements before one of the words ``ends``, which stays unread."""
        statements: list[Statement] = []
        chain: list[Statement] = []  # joined by pipes, && or ||
        is_conditional = False
        while self.tokens and self._next() not in ends:
            token = self._next()
            if token == "(" or token not in _SEPARATORS:
                parsed = self._statements()
                chain += [Branches([parsed])] if is_conditional else parsed
                continue
            self._take()
            if token in ("&&", "||", "|", "|&"):
                is_conditional |= token == "||" or (bool(chain) and _is_test(chain[-1]))
                continue
            statements += [Subshell(chain, is_background=True)] if token == "&" else chain
            chain = []
            is_conditional = False
        return statements + chain

    def _statements(self) -> list[Statement]:
        line = self.tokens[0][1]
        word = self._take()
        if word == "(":
            return [Subshell(self._closed_by(")"), is_background=False)]
        if word == "{":
            return self._closed_by("}")
        if word == "for":
            head = [token for token in self._up_to("do") if token not in _SEPARATORS]
            return [ShellLoop(head, self._closed_by("done"))]
        if word in ("while", "until"):
            condition = " ".join(self._up_to("do"))
            body = self._closed_by("done")
            # Such a loop reads the script's arguments. Without any, the defaults stay.
            return [] if re.search(r"\$#|\$1|getopts", condition) else [Branches([body])]
        if word == "if":
            return [self._if()]
        if word == "case":
            return [self._case()]
        if word == "function" or self._next() == "(":
            name = self._take() if word == "function" else word
            while self._next() in ("(", ")", "\n"):
                self._take()
            return [Function(name, self._statements())] if self._next() == "{" else []
        words = [word]
        while self.tokens and self._next() not in _SEPARATORS:
            words.append(self._take())
        return [Simple(words, line)]

    def _if(self) -> Branches:
        bodies = []
        word = "if"
        while word in ("if", "elif", "else"):
            if word != "else":
                self._up_to("then")
            bodies.append(self.block("elif", "else", "fi"))
            word = self._take()
        return Branches(bodies)

    def _case(self) -> Branches:
        bodies = []
        self._up_to("in")
        while self.tokens and self._next() != "esac":
            if self._take() == ")":
                bodies.append(self.block(";;", "esac"))
        self._take()
        return Branches(bodies)

    def _closed_by(self, end: str) -> list[Statement]:
        body = self.block(end)
        self._take()
        return body

    def _up_to(self, end: str) -> list[str]:
        words = []
        while self.tokens and self._next() != end:
            words.append(self._take())
        self._take()
        return words

    def _next(self) -> str:
        return self.tokens[0][0] if self.tokens else ""

    def _take(self) -> str:
        return self.tokens.popleft()[0] if self.tokens else ""


def _is_test(statement: Statement) -> bool:
    return isinstance(statement, Simple) and statement.words[0].startswith(("[", "((", "test"))
