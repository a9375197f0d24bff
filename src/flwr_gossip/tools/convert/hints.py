"""Reads a project's shell scripts and documents, for the questions and warnings of ``convert``.

Nothing from these files is ever copied into the project. They may be out of date, so that a node
would train on the wrong data, and they may have secrets, which every site would get.
"""

from __future__ import annotations

import re
from pathlib import Path

from .source.modules import name_in, project_files

STARTERS = r".*\.(sh|bash|slurm|sbatch|bat|ps1)|(docker-)?compose.*\.ya?ml|dockerfile.*|makefile"
"""Matches the names, in lower case, of the files that may start a project's scripts."""

_MAX_BYTES = 500_000


def texts_of(folder: Path, names: str) -> dict[str, str]:
    """Return the texts of the project's files whose names match in lower case, by their paths."""
    return {
        name_in(folder, path): path.read_text("utf-8-sig", "replace")
        for path in project_files(folder, "*")
        if re.fullmatch(names, path.name.lower())
        and path.is_file()
        and path.stat().st_size <= _MAX_BYTES
    }


def lines_about(folder: Path, script: Path) -> list[str]:
    """Return the lines that mention a script, each after its location, and commands first."""
    lines = [
        f"{name}:{number}: {line.strip()}"
        for name, text in texts_of(folder, rf"{STARTERS}|.*\.(md|rst)|readme.*").items()
        for number, line in enumerate(text.splitlines(), 1)
        if re.search(_mention(script), line)
    ]
    return sorted(lines, key=lambda line: "python" not in line.lower())


def shows_arguments(folder: Path, script: Path) -> bool:
    """Return True if one of the project's files starts a script only with arguments."""
    by_file: dict[str, list[bool]] = {}
    for line in lines_about(folder, script):
        if "python" in line.lower():
            has_arguments = re.search(rf"{_mention(script)}[ \t]+(?!2>)[^\s&|>;#`]", line)
            by_file.setdefault(line.partition(":")[0], []).append(bool(has_arguments))
    return any(map(all, by_file.values()))


def written_paths(folder: Path, script: Path) -> set[str]:
    """Return the paths by which the project's files give a script of this name to Python."""
    command = r"python[\d.]* +(?:-u +)?(?:-m +([\w.]+)|(?:\./)?([\w./-]+\.py))"
    matches = re.findall(command, "\n".join(lines_about(folder, script)))
    return {path or f"{module.replace('.', '/')}.py" for module, path in matches}


def _mention(script: Path) -> str:
    stem = re.escape(script.stem)
    return rf"(?:(?<![\w-]){stem}\.py|-m +(?:\w+\.)*{stem})\b"
