"""Runs ``flwr-gossip convert``, which edits a Flower project to train without a server.

It plans the changes, checks the app's bundle and requirements, prints a diff with advice, and
writes the files if ``--apply`` is given.

Apart from the diff, the warnings and the command for an installation from Git,
the output has at most fifteen lines.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from difflib import unified_diff
from pathlib import Path

import tomlkit
import typer

from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.flower_internals.bundles import app_files
from flwr_gossip.server_free.support.logs import printable, size_text
from flwr_gossip.server_free.support.shells import for_shell, shell_line
from flwr_gossip.tools.cli.flower_warnings import flower_warnings
from flwr_gossip.tools.cli.strategy_flag import choice_line

from .choice import next_step, what_sites_see
from .conversion import Answer, Conversion
from .packaging import origin, resolution
from .packaging.bundle import Bundle, ask_about_files, build_bundle, plan_gitignore
from .packaging.dependency import COPY, conflicts
from .packaging.project_table import some_of
from .planning import plan_conversion
from .scripts.script_inputs import BLANK
from .scripts.script_project import has_scripts

_PROJECT = "pyproject.toml"
_BY_HAND = "To check them yourself: uv sync --dry-run --no-install-project"
_HAS_COPY = "Commit vendored-flwr-gossip/: our package as one generated, encoded file ({})"
_NO_COPY = "A conversion needs no copy after: pip install --force-reinstall --no-deps {}"
_BLANKS = "Replace VALUE with a value, and ARGUMENTS with the script's arguments or with nothing."
_NOTE_LINES = 4  # the other lines that count are eleven at most
_SECURE = (
    "Secure aggregation needs three or more nodes in each round, and on real machines peers with "
    "TLS, not --insecure. A site insists on it with gossip-min-group=3 or more in its node-config. "
    "See docs/security.md."
)


def convert_app(
    folder: Path,
    check: bool,
    apply: bool,
    server: str | None = None,
    clients: Sequence[str] = (),
    strategy: str | None = None,
) -> int:
    """Show or apply the changes that make a project decentralized, and return the exit code.

    The code is 1 if something stands in the way, or if Flower cannot build the converted app. A dry
    run makes the same checks as ``apply``. Raises ``PlanError`` if ``folder`` has no project or
    several, or if a file cannot be parsed or written.
    """
    print(
        "Checking the code, and the requirements with uv. This may take a minute or two.",
        flush=True,
    )
    conversion = plan_conversion(folder, server, clients, strategy)
    bundle = None if conversion.is_loose or conversion.obstacles else _plan_bundle(conversion)
    given = Answer(server, clients)
    if conversion.obstacles:
        _print_advice("In the way", conversion.obstacles)
        modes = ["--check"] * check + ["--apply"] * apply
        _print_next_attempt(conversion, given, strategy, modes)
        return 1
    retry_command = _command_line(conversion.folder, given, strategy)
    unresolved = "" if conversion.is_loose else _check_requirements(conversion)
    # A pin that is too old may be among the requirements that uv has left out.
    is_ready = not (unresolved or conflicts(conversion.own_project))
    if conversion.strategies:
        print(choice_line(conversion.strategies, what_sites_see(conversion)))
    copy = conversion.folder / COPY
    for path, (old, new) in {} if check else conversion.changes.items():
        if path != copy:
            _print_diff(conversion.name(path), old, new)
    warnings = flower_warnings("" if conversion.is_loose else conversion.text(_PROJECT))
    _print_advice("Warning", conversion.warnings | {text: ["Flower"] for text in warnings})
    if bundle:
        _print_advice("Warning", bundle.warnings)
        _print_advice("Stops `flwr run`", bundle.problems)
        is_ready &= not bundle.problems
    if unresolved:
        _print_advice("Stops `flwr run`", {unresolved: [_PROJECT]})
    # Notes on pyproject.toml are the first to be cut, since the diff shows what they say.
    first = {
        text: locations for text, locations in conversion.notes.items() if _PROJECT not in locations
    }
    _print_notes({**first, **(bundle.notes if bundle else {}), **conversion.notes}, shows_all=check)
    for line in dict.fromkeys(conversion.differences):
        print(line)
    if copy in conversion.changes:
        print(_HAS_COPY.format(size_text(len(conversion.text(copy)))))
        if url := origin.remote_url():
            print(printable(_NO_COPY.format(for_shell(f"flwr-gossip @ git+{url}"))))
    code = 1 if bundle and not bundle.is_built else 0
    if conversion.changes and (check or not apply):
        print(f"Nothing was changed yet. To apply the changes: {retry_command} --apply")
        return code
    conversion.apply()
    state = "The changes are written" if conversion.changes else "The project is converted"
    if conversion.outdated:
        locations = printable(", ".join(dict.fromkeys(conversion.outdated)))
        print(
            f"{state}, but {locations} will fail with this Flower. Update the code as noted above."
        )
    elif is_ready:
        print("Done." if conversion.changes else "Nothing is left to do.")
    else:
        print(f"{state}, but `flwr run` needs the corrections above. `simulate` does not.")
    if conversion.is_secure:
        print(_SECURE)
    if line := next_step(conversion):
        print(line)
    if not conversion.is_loose:
        _print_commands(conversion)
    return code


def _command_line(folder: Path, commands: Answer, strategy: str | None, *modes: str) -> str:
    words = ["flwr-gossip", "convert", str(folder)]
    if commands.server:
        words += ["--server", commands.server]
    for client in commands.clients:
        words += ["--client", client]
    if strategy:
        words += ["--strategy", strategy.lower()]
    return printable(shell_line([*words, *modes]))


def _print_next_attempt(
    conversion: Conversion, given: Answer, strategy: str | None, modes: Sequence[str]
) -> None:
    """Print the lines that answer the questions, or else the line to repeat."""
    if not conversion.answers:
        if any("--strategy" in advice for advice in conversion.obstacles):
            strategy = None  # it is the cause
        line = _command_line(conversion.folder, given, strategy, *modes)
        print(f"Nothing was changed. Once this is solved: {line}")
        return
    lines = [_command_line(conversion.folder, a, strategy, *modes) for a in conversion.answers]
    which = "one of these lines" if len(lines) > 1 else "this line"
    print(f"Nothing was changed. Check {which} against how you start the scripts, and run it.")
    if any(map(BLANK.search, lines)):
        print(_BLANKS)
    for line in lines:
        print(f"    {line}")


def _plan_bundle(conversion: Conversion) -> Bundle | None:
    """Plan what the sites get, and return the app's bundle; None if Flower's API has changed."""
    try:
        files = app_files(conversion.folder)
        ask_about_files(conversion, files)
        text, notes = plan_gitignore(conversion, files)
        if text:
            conversion.write(conversion.folder / ".gitignore", text)
        # If the file cannot be completed, code that is not the app's may reach the sites.
        kind = conversion.notes if text else conversion.warnings
        for note in notes:
            kind[note].append(".gitignore")
        return build_bundle(conversion, files)
    except FlowerVersionError as error:
        advice = f"Could not check what `flwr run` sends; `flwr build` shows it. {error}"
        conversion.warnings[advice].append(_PROJECT)
        return None


def _check_requirements(conversion: Conversion) -> str:
    """Try to resolve the requirements; return advice if the sites certainly cannot install them."""
    converted = resolution.resolve(conversion.text(_PROJECT))
    if converted.is_solved:
        skipped = (
            f" Left out, since they have no wheel on the index: {', '.join(converted.skipped)}."
        )
        print(f"The requirements resolve.{skipped if converted.skipped else ''}")
        return ""
    if converted.is_solved is None:
        reason = printable(" ".join(converted.reason.split()))
        print(f"Could not check that the requirements resolve: {reason} {_BY_HAND}")
        return ""
    print("The requirements conflict. Waiting for uv to try them without flwr-gossip.", flush=True)
    original = resolution.resolve(conversion.own_project, with_us=False)
    reason = converted.reason
    if original.is_solved:
        cause = "The requirements resolve without flwr-gossip, but not with it."
    elif original.is_solved is None:
        cause = "The requirements do not resolve. Whether they did before could not be checked."
    else:
        cause = "The requirements do not resolve, and did not without flwr-gossip either."
        if "flwr-gossip" in reason:  # uv stops at the first conflict, so these are two
            reason += f"\nWithout flwr-gossip, {original.reason}"
    return f"{cause} Change the requirements that uv names, and run this command again. {reason}"


def _print_commands(conversion: Conversion) -> None:
    name = for_shell(str(conversion.folder))
    nodes = conversion.num_nodes or "N"
    flags = "".join(f" --node-config {for_shell(c)}" for c in conversion.node_configs)
    arguments = printable(f"{name} --nodes {nodes}{flags}")
    print(printable(conversion.count_source))
    print(f"To run the app: flwr-gossip simulate {arguments}")
    print(f"To compare: flwr-gossip compare {arguments} --network sites --server-mbits 100")
    if flags:
        return  # Flower's simulation has no such option
    command = f"flwr run {name} --stream --federation-config num-supernodes={nodes}"
    if has_scripts(tomllib.loads(conversion.text(_PROJECT))["tool"]["flwr"]["app"]):
        path = tomlkit.string(conversion.folder.resolve().as_posix()).as_string()
        command += f" --run-config {for_shell(f'project-dir={path}')}"
    print(f"To run it in Flower: {command}")


def _print_notes(notes: Mapping[str, Sequence[str]], shows_all: bool) -> None:
    lines = [f"{some_of([*dict.fromkeys(locations)])}: {text}" for text, locations in notes.items()]
    if len(lines) > _NOTE_LINES and not shows_all:
        hint = f"--check shows all {len(lines)} notes, as long as the changes are not applied."
        lines[_NOTE_LINES - 1 :] = [hint]
    for line in lines:
        print(printable(line))


def _print_advice(kind: str, advice: Mapping[str, Sequence[str]]) -> None:
    color = typer.colors.YELLOW if kind == "Warning" else typer.colors.RED
    for text, locations in advice.items():
        typer.secho(printable(f"{kind}: {', '.join(dict.fromkeys(locations))}"), fg=color)
        print(printable(text, "\n"), end="\n\n")


def _print_diff(name: str, old: str, new: str) -> None:
    colors = {"+": typer.colors.GREEN, "-": typer.colors.RED, "@": typer.colors.CYAN}
    lines = old.splitlines(), new.splitlines()
    for line in unified_diff(*lines, f"a/{name}", f"b/{name}", lineterm=""):
        typer.secho(line, fg=colors.get(line[0]))
    print()
