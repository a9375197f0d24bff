"""Follow a page of the manual from top to bottom, as its reader would.

- A block with ``title="FILE"`` is written to that file. A ``diff`` with a title is applied to it;
  a line ``@@`` separates its hunks.
- ``sh`` runs in bash, and a ``cd`` lasts. ``python`` runs in the page's one Python process.
- ``text`` or ``diff`` without a title is output of the last block that ran; see `missing_line`.

A comment above a block changes that:

- ``<!-- no-run: REASON -->``: it is only shown.
- ``<!-- background -->``, or a final ``&``: the command keeps running until the page ends.
- ``<!-- exit: N -->``: the command ends with this code.
- ``<!-- varies: REASON -->``: the numbers in this output may differ.
- ``<!-- excerpt: FILE -->``: its lines are in that file.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from harness.local_processes import Program, private_folder, read, start, wait_until
from support.code_blocks import Block

DEADLINE_S = 600.0
DECIMAL = r"\d+\.\d+"
ANY_NUMBER = r"(?:\b[0-9a-f]{8,}\b|\d+(?:[.,]\d+)*)"

PYTHON_SESSION = """
def _run_cells(folder):
    import itertools, os, pathlib, time
    for number in itertools.count():
        cell = pathlib.Path(folder, f"cell-{number}.py")
        while not cell.exists():
            time.sleep(0.05)
        os.chdir(pathlib.Path(folder, "cwd").read_text())
        exec(compile(cell.read_text(), str(cell), "exec"), globals())
        cell.with_suffix(".done").touch()
"""


def follow(blocks: Sequence[Block], folder: Path) -> list[str]:
    """Run the blocks in a folder, and return where the page shows what did not happen."""
    with ExitStack() as programs:
        terminal = _Terminal(folder, programs.enter_context(private_folder()), programs)
        problems = []
        for block in blocks:
            if not block.why_not and (line := _take(block, terminal)):
                problems.append(f"{block.path.name}:{block.line}: not found: {line}")
        return problems


def _take(block: Block, terminal: _Terminal) -> str:
    """Do what a block says. Return the first line that it shows wrongly, or ""."""
    if "excerpt" in block.marks:
        return missing_line(block.code, (terminal.folder / block.marks["excerpt"]).read_text())
    if block.title:
        file = terminal.folder / block.title
        file.parent.mkdir(parents=True, exist_ok=True)
        is_diff = block.language == "diff"
        file.write_text(patched(file.read_text(), block.code) if is_diff else block.code)
    elif block.language == "sh":
        terminal.run_shell(block)
    elif block.language == "python":
        terminal.run_python(block)
    elif block.language in ("text", "diff"):
        return terminal.missing_output(block)
    return ""


def patched(text: str, diff: str) -> str:
    """Return the text with the changes of a diff that has no line numbers."""
    text = "\n" + text
    for hunk in filter(str.strip, re.split(r"(?m)^@@.*\n", diff)):
        lines = hunk.splitlines()
        old = "\n" + "".join(f"{line[1:]}\n" for line in lines if not line.startswith("+"))
        new = "\n" + "".join(f"{line[1:]}\n" for line in lines if not line.startswith("-"))
        assert text.count(old) == 1, f"the file has this {text.count(old)} times:{old}"
        text = text.replace(old, new)
    return text[1:]


def missing_line(shown: str, printed: str, numbers_vary: bool = False) -> str:
    """Return the first line of ``shown`` that does not end a printed line, in order; or "".

    ``...`` stands for any text. Processors round differently, so a decimal may be off by two in
    its last digit, if that is within 2 %.
    """
    remaining = (" ".join(line.split()) for line in printed.splitlines())
    for line in (" ".join(line.split()) for line in shown.splitlines()):
        if line not in ("", "...") and not any(_ends(one, line, numbers_vary) for one in remaining):
            return line
    return ""


def _ends(printed: str, shown: str, numbers_vary: bool) -> bool:
    number = ANY_NUMBER if numbers_vary else DECIMAL
    texts = [".*?".join(map(re.escape, text.split("..."))) for text in re.split(number, shown)]
    found = re.search(r"(?<![\w.])" + f"({number})".join(texts) + "$", printed)
    if not found or numbers_vary:
        return bool(found)
    return all(map(_is_close, found.groups(), re.findall(number, shown)))


def _is_close(printed: str, shown: str) -> bool:
    last_digit = 10 ** -len(shown.partition(".")[2])
    return abs(float(printed) - float(shown)) <= min(2.5 * last_digit, 0.02 * float(shown))


class _Terminal:
    """Runs a page's code with a home folder of its own, and keeps the last block's output."""

    def __init__(self, folder: Path, home: Path, programs: ExitStack) -> None:
        self._home = home
        self._programs = programs
        self._cwd_file = home / "cwd"
        self._cwd_file.write_text(str(folder))
        self._python: Program | None = None
        self._background: Program | None = None
        self._output = ""

    @property
    def folder(self) -> Path:
        return Path(self._cwd_file.read_text())

    def run_shell(self, block: Block) -> None:
        name, code = f"line-{block.line}", block.code.rstrip()
        if "background" in block.marks or code.endswith(" &"):
            self._background = self._start(name, ["bash", "-ec", f"{code}\nwait"])
            return
        code += f'\nprintf %s "$PWD" > {shlex.quote(str(self._cwd_file))}'
        program = self._start(name, ["bash", "-ec", code])
        wait_until(lambda: not program.running, DEADLINE_S)
        self._keep(block, read(program.log))
        expected = int(block.marks.get("exit", 0))
        assert program.process.returncode == expected, block.code + self._output

    def run_python(self, block: Block) -> None:
        if self._python is None:
            session = f"{PYTHON_SESSION}\n_run_cells({str(self._home)!r})"
            self._python = self._start("python", [sys.executable, "-c", session])
        before = len(read(self._python.log))
        cell = self._home / f"cell-{len(list(self._home.glob('cell-*.py')))}.py"
        draft = cell.with_suffix(".tmp")
        draft.write_text("\n" * block.line + block.code)
        draft.rename(cell)
        self._python.wait_ready(cell.with_suffix(".done").exists, DEADLINE_S)
        self._keep(block, read(self._python.log)[before:])

    def missing_output(self, block: Block) -> str:
        varies, program = "varies" in block.marks, self._background
        if program is None:
            return missing_line(block.code, self._output, varies)

        def missing() -> str:
            return missing_line(block.code, read(program.log), varies)

        wait_until(lambda: not program.running or not missing(), DEADLINE_S)
        print(f"--- until line {block.line}\n{read(program.log)}")
        return missing()

    def _keep(self, block: Block, output: str) -> None:
        self._background, self._output = None, output
        print(f"--- {block.path.name}:{block.line}\n{output}")

    def _start(self, name: str, command: list[str]) -> Program:
        variables = os.environ | {
            "HOME": str(self._home),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "BROWSER": "true",
            "COLUMNS": "100",
            "MPLBACKEND": "agg",
            "MPLCONFIGDIR": str(Path.home() / ".cache" / "matplotlib"),  # its list of fonts is slow
            "PYTHONUNBUFFERED": "1",
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "UV_OFFLINE": "1",
        }
        variables.pop("FLWR_GOSSIP_RUNS", None)
        program = start(name, command, self._home / ".flwr", variables, cwd=self.folder)
        return self._programs.enter_context(program)
