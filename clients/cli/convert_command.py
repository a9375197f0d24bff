"""The steps of ``flwr-gossip convert``, and what it prints. ``convert.py`` plans the changes."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from difflib import unified_diff
from pathlib import Path

import typer

from .convert import plan_conversion
from .dependency import VENDORED


def convert_app(
    folder: Path, check: bool, apply: bool, server: str | None = None, clients: Sequence[str] = ()
) -> int:
    """Show or apply the changes that make a project decentralized, and return the exit code.

    The code is 1 if something stands in the way. Raises ``PlanError`` if ``folder`` has no project
    or several, or if a file cannot be parsed or written.
    """
    conversion = plan_conversion(folder, server, clients)
    if not check and not conversion.obstacles:
        for path, (old, new) in conversion.changes.items():
            if path.parent.name != VENDORED:
                _print_diff(conversion.name(path), old, new)
    notes = {} if conversion.obstacles else conversion.notes
    for kind, color, advice in (
        ("In the way", typer.colors.RED, conversion.obstacles),
        ("Note", typer.colors.YELLOW, notes),
    ):
        for text, places in advice.items():
            typer.secho(f"{kind}: {', '.join(dict.fromkeys(places))}", fg=color)
            print(f"{text}\n")
    name = shlex.quote(str(conversion.folder))
    if conversion.obstacles:
        print(f"Nothing was changed. Once this is solved: flwr-gossip convert {name}")
        return 1
    if conversion.changes and (check or not apply):
        print(f"Nothing was changed yet. To apply the changes: flwr-gossip convert {name} --apply")
        return 0
    existing = [str(path) for path in conversion.changes if path.exists()]
    conversion.apply()
    print("Done." if conversion.changes else "Nothing is left to do.")
    if existing:
        files = shlex.join(existing)
        print(f"In a Git repository, this returns to your last commit: git checkout {files}")
    if not conversion.is_loose:
        print(f"To run the app: flwr-gossip simulate {name} --nodes {conversion.num_nodes or 8}")
    return 0


def _print_diff(name: str, old: str, new: str) -> None:
    colors = {"+": typer.colors.GREEN, "-": typer.colors.RED, "@": typer.colors.CYAN}
    lines = old.splitlines(), new.splitlines()
    for line in unified_diff(*lines, f"a/{name}", f"b/{name}", lineterm=""):
        typer.secho(line, fg=colors.get(line[0]))
    print()
