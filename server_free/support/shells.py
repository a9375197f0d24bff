"""Shell splitting and quoting that also works on Windows, where paths contain backslashes.

It splits the commands that users write, and quotes the commands that we print for users to paste.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from .platforms import is_windows

_BACKSLASH_MARK = "\ud800"  # hides a backslash from shlex; valid text never contains it


def split_command(command: str) -> list[str]:
    """Split like ``shlex.split``, but keep the backslashes of paths on Windows.

    On Windows, backslashes escape only a pair of double quotes, so a quoted path may end with a
    backslash.
    """
    if is_windows():
        command = command.replace("\\", _BACKSLASH_MARK)
        command = re.sub(r'\ud800"(?!\s)([^"]*)\ud800"', r'\\"\1\\"', command)
    return [word.replace(_BACKSLASH_MARK, "\\") for word in shlex.split(command)]


def keep_backslashes(command: str) -> str:
    """Double each backslash that ``split_command`` would drop although it escapes nothing."""
    pattern = r"""'[^']*'|"(?:\\.|[^"\\])*"|(\\)(?=[\w.]|\{[\w+-]+\}|$)|\\."""
    return command if is_windows() else re.sub(pattern, r"\1\g<0>", command)


def for_shell(word: str) -> str:
    """Quote a path, a config or a script's command for this system's shells."""
    if not is_windows():
        return shlex.quote(word)
    if re.fullmatch(r"[\w./:=+-]+", word):
        return word
    # cmd.exe and PowerShell disagree on inner double quotes. Configs and commands take single ones.
    if not re.search(r"['\\]", word):
        word = word.replace('"', "'")
    word = re.sub(r'(\\+)(?="|$)', r"\1\1", word).replace('"', '""')
    return f'"{word}"'


def shell_line(words: Iterable[object]) -> str:
    """Join words to a command that can be pasted into this system's shells."""
    return " ".join(for_shell(str(word)) for word in words)
