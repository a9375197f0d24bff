"""Predicts the bundle (FAB) that ``flwr run`` sends to every site after ``flwr-gossip convert``.

Flower's own code answers each question, in memory, so a dry run gets the same answers and writes
nothing.

By default, Flower packs every ``.py``, ``.json``, ``.jsonl``, ``.yaml``, ``.yml``, ``.toml`` and
``.md`` file that ``.gitignore`` lets pass. So an app without ``fab-include`` gets one that sends
only code, and ``convert`` lists the files that now stay behind. If the app names one of them,
``convert`` asks instead, and the user answers with a ``fab-include`` of their own.

Flower never sends ``lib/``, ``build/``, ``env/``, ``parts/``, ``test_*.py`` or symbolic links.
``convert`` names each imported module that is left out, with the remedy, and prints the
``fab-include`` entry for Hydra's configuration. If Flower refuses the bundle, the exit code is 1;
``--apply`` still writes the changes.

``convert`` adds virtual environments and hidden folders with unused code to ``.gitignore``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

import tomlkit

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.flower_internals.bundles import bundled_names, passing_names
from flwr_gossip.server_free.runs.ignore_files import GITIGNORE, escaped
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.scripts.script_project import (
    configured_modules,
    has_scripts,
    hydra_patterns,
)
from flwr_gossip.tools.convert.source.modules import (
    Module,
    find_module,
    project_files,
    read_modules,
)
from flwr_gossip.tools.supervisor.app_copy import (
    PROJECT,
    app_table,
    code_patterns,
    content_of,
    is_readme,
    left_out_of,
)

from .dependency import table_at
from .named_files import named_files, texts_in
from .project_table import some_of

Files = Mapping[str, Path | bytes]

_HIDDEN = re.compile(r"((?:[^/]+/)*?\.[^/]+)/")
_SETTINGS = (".yaml", ".yml", ".json", ".jsonl", ".toml")
_SMALLEST_APP = """\
project = { name = "app", version = "1.0.0" }
[tool.flwr.app]
publisher = "me"
components = { serverapp = "app:server", clientapp = "app:client" }
"""

_HYDRA = (
    "Only code is sent, so each site needs Hydra's configuration in its project-dir. To send it "
    "instead, if every site may see these files, add to fab-include: {}"
)
_NOT_SENT = (
    "Not sent: {}. The scripts find such files by relative paths in project-dir. To send one to "
    "every site, add its path to fab-include."
)
_NO_LONGER_SENT = (
    "`flwr run` has so far sent these files to every site, and the new fab-include keeps them "
    'here: {}. If the app reads one, add its path to fab-include, as in "/{}". Every site then '
    "gets that file."
)
_ARE_THEY_NEEDED = """\
The app names these files, which `flwr run` has so far sent to every site. A converted app sends \
only code. Do the sites or the ServerApp need them? To answer, add this line to [tool.flwr.app] in \
pyproject.toml:
    fab-include = {}
As it is, it keeps all these files here: {}. If the app needs one, and every site may see it, add \
"/" and its path to the list."""


@dataclass(frozen=True, slots=True)
class Bundle:
    """Advice on an app's bundle.

    ``is_built`` is False if Flower refuses the app. ``problems`` stop ``flwr run``; ``warnings``
    and ``notes`` do not. All three map advice to the files that it is about.
    """

    is_built: bool
    problems: Mapping[str, list[str]] = field(default_factory=dict)
    notes: Mapping[str, list[str]] = field(default_factory=dict)
    warnings: Mapping[str, list[str]] = field(default_factory=dict)


def include_only_code(document: Any) -> None:
    """Give the app in a parsed pyproject.toml a ``fab-include`` for its code, unless it has one."""
    app = table_at(document, "tool", "flwr", "app")
    if "fab-include" not in app:
        app["fab-include"] = code_patterns(app)


def plan_gitignore(conversion: Conversion, on_disk: Files) -> tuple[str, list[str]]:
    """Return the .gitignore that the converted app needs, and notes on what it adds.

    Flower applies that file to the bundle. It must let the conversion's new files pass, and hide
    code that is not the app's. The text is empty if nothing has to change.
    """
    files = _planned(conversion, on_disk)
    new = [conversion.name(path) for path in conversion.changes if not path.exists()]
    lines = []
    notes = []
    if hidden := _ignored(new, files):
        folders = {name.rpartition("/")[0] for name in hidden} - {""}
        lines.append("# `flwr run` needs these files, and leaves out what Git ignores.")
        lines += [f"!/{folder}/" for folder in sorted(folders)]
        lines += [f"!/{name}" for name in hidden]
        notes.append(
            f"{GITIGNORE} hides the new {', '.join(hidden)}, so Flower could not build the app. "
            "Exceptions are added at its end."
        )
    samples = [f"{folder}bin/activate_this.py" for folder in _environments(files)]
    if sent := _passing(samples, files, app_table(files)):
        lines.append("# Virtual environments, which `flwr run` would send too.")
        lines += [f"/{escaped(name.removesuffix('bin/activate_this.py'))}" for name in sent]
    if hidden_folders := _hidden_folders(conversion, files):
        lines.append("# Hidden folders, such as an editor's history, which would be sent as well.")
        lines += [f"/{escaped(name)}/" for name in hidden_folders]
    file = conversion.folder / GITIGNORE
    if not lines:
        return "", []
    try:
        old = read_text(file).replace("\r\n", "\n") if file.exists() else ""
    except PlanError as error:
        return "", [f"{error} Flower ignores it. Then run this command again."]
    if file.is_symlink() or set(lines) <= set(old.splitlines()):
        return "", [f"Flower does not read this file. It needs these lines: {', '.join(lines)}"]
    start = f"{old.rstrip(chr(10))}\n\n" if old else ""
    return start + "\n".join(lines) + "\n", notes


def _hidden_folders(conversion: Conversion, files: Files) -> list[str]:
    """Return the hidden folders whose code the bundle would have, although the app needs none."""
    app = app_table(files)
    environments = tuple(_environments(files))
    code = [name for name in files if name.endswith(".py") and not name.startswith(environments)]
    sent = _passing([name for name in code if _HIDDEN.match(name)], files, app)
    if not sent:
        return []
    needed = [conversion.name(module.path) for module in _modules(conversion.folder, app)]
    folders = {match[1] for match in map(_HIDDEN.match, sent) if match}
    return sorted(f for f in folders if not any(n.startswith(f"{f}/") for n in needed))


def build_bundle(conversion: Conversion, on_disk: Files) -> Bundle:
    """Return the bundle of the app as it is once the conversion is applied."""
    files = _planned(conversion, on_disk)
    try:
        names = bundled_names(files)
    except (ValueError, OSError) as error:
        return Bundle(False, problems={_refusal(error, conversion, files): [PROJECT]})
    app = app_table(files)
    modules = _modules(conversion.folder, app)
    needed = [conversion.name(module.path) for module in modules]
    needed += [conversion.name(path) for path in conversion.changes if path.suffix == ".py"]
    needed += _packages(needed, files)
    missing = [name for name in dict.fromkeys(needed) if name not in names]
    problems = _why_missing(missing, files)
    notes = []
    if has_scripts(app):
        left_out = [name for name in _passing(_settings(files), {}) if name not in names]
        if patterns := hydra_patterns(modules, conversion.folder, left_out):
            quoted = ", ".join(tomlkit.string(pattern).as_string() for pattern in patterns)
            notes.append(_HYDRA.format(quoted))
        if left_out:
            notes.append(_NOT_SENT.format(some_of(left_out)))
    warnings = {}
    if not has_scripts(app) and (kept := _no_longer_sent(on_disk)):
        example = next((name for name in kept if name.endswith(_SETTINGS)), kept[0])
        warnings[_NO_LONGER_SENT.format(format_list(kept, 50), escaped(example))] = [PROJECT]
    return Bundle(True, problems, {note: [PROJECT] for note in notes}, warnings)


def ask_about_files(conversion: Conversion, on_disk: Files) -> None:
    """Add a question if the app names files that Flower has sent, but will not any more."""
    files = _planned(conversion, on_disk)
    app = app_table(files)
    kept = [] if has_scripts(app) else _no_longer_sent(on_disk)
    candidates = [name for name in kept if not is_readme(name)]
    if not candidates:
        return
    modules = []
    code = map(conversion.name, project_files(conversion.folder, "*.py"))
    for name in _passing(code, files, app):  # also those that the app loads by their names
        with suppress(PlanError):  # code with a syntax error reads nothing
            modules.append(Module(conversion.folder / name))
    texts = [text for module in modules for text in texts_in(module)]
    texts += re.findall(r"[^\s'\"]+", str(app.get("config", "")))
    named = named_files(texts, candidates)
    if patterns := hydra_patterns(modules, conversion.folder, candidates):
        named += _passing(candidates, {}, {"fab-include": patterns})
    if named:
        line = tomlkit.item(code_patterns(app)).as_string()
        conversion.obstacles[_ARE_THEY_NEEDED.format(line, format_list(kept, 50))] += named[:50]


def _no_longer_sent(on_disk: Files) -> list[str]:
    try:
        return [] if "fab-include" in app_table(on_disk) else left_out_of(on_disk)
    except ValueError:  # Flower has refused the app until now
        return []


def _refusal(error: Exception, conversion: Conversion, files: Files) -> str:
    """Return Flower's reason for refusing the app, with the remedy if Flower gives none."""
    if (conversion.folder / PROJECT).is_symlink():
        return f"Flower does not follow symbolic links. Replace {PROJECT} with a copy."
    if _ignored([PROJECT], files):
        return f"{GITIGNORE} hides this file from Flower. Add this line to its end: !/{PROJECT}"
    return f"Flower cannot build the app. {error}"


def _why_missing(missing: Sequence[str], files: Files) -> dict[str, list[str]]:
    """Return the remedies for modules that the app imports, but that its bundle does not have."""
    linked = [name for name in missing if name not in files]
    present = [name for name in missing if name in files]
    allowed = _passing(present, {})
    ignored = _ignored(allowed, files)
    unnamed = [name for name in allowed if name not in ignored]
    exceptions = " ".join(f"!/{escaped(name)}" for name in ignored[:3])
    causes = {
        "Flower sends no symbolic links and nothing outside the project. Copy it here.": linked,
        "Flower never sends lib/, build/, env/, parts/, test_*.py or *_test.py. Rename it.": [
            name for name in present if name not in allowed
        ],
        f"{GITIGNORE} hides it from Flower. Remove that rule, or add lines such as {exceptions}": (
            ignored
        ),
        "Add it to fab-include, or take it out of fab-exclude.": unnamed,
    }
    start = "The app needs this code, but the sites would not get it."
    return {f"{start} {remedy}": names for remedy, names in causes.items() if names}


def _ignored(names: Sequence[str], files: Files) -> list[str]:
    """Return the ``names`` that Flower leaves out only because of .gitignore."""
    if GITIGNORE not in files:
        return []
    rules = content_of(files[GITIGNORE])
    passing = _passing(names, files)
    hidden = [name for name in _passing(names, {}) if name not in passing]
    if PROJECT in names:
        try:
            bundled_names({PROJECT: _SMALLEST_APP.encode(), GITIGNORE: rules})
        except ValueError:
            hidden.insert(0, PROJECT)
    return hidden


def _passing(names: Iterable[str], files: Files, app: Mapping[str, Any] | None = None) -> list[str]:
    """Return the names that a bundle would have, given the .gitignore among ``files``.

    With ``app``, its fab-include and fab-exclude count too.
    """
    try:
        return sorted(passing_names(names, content_of(files.get(GITIGNORE, b"")), app or {}))
    except (TypeError, ValueError):  # the real build reports it
        return []


def _modules(folder: Path, app: Mapping[str, Any]) -> list[Module]:
    """Return the project's modules that the app imports or runs."""
    if has_scripts(app):
        return configured_modules(folder, app.get("config", {}))
    roots = (folder, folder / "src")
    names = [str(reference).partition(":")[0] for reference in app["components"].values()]
    return read_modules([path for name in names for path in find_module(name, roots)[:1]], roots)


def _packages(names: Sequence[str], files: Files) -> list[str]:
    """Return the ``__init__.py`` files that Python runs before these modules."""
    folders = [folder for name in names for folder in PurePosixPath(name).parents[:-1]]
    return [name for folder in folders if (name := f"{folder}/__init__.py") in files]


def _settings(files: Files) -> list[str]:
    """Return the files that may hold settings or data, unless tools or environments own them."""
    environments = tuple(_environments(files))
    return [
        name
        for name in files
        if name.endswith(_SETTINGS)
        and not name.startswith(environments)
        and not re.search(r"(^|/)(\.|runs/)", name)
    ]


def _environments(files: Files) -> list[str]:
    """Return the folders of virtual environments, each with a slash at its end."""
    return [name.removesuffix("pyvenv.cfg") for name in files if name.endswith("/pyvenv.cfg")]


def _planned(conversion: Conversion, on_disk: Files) -> Files:
    changed = {
        conversion.name(path): new.encode()
        for path, (_, new) in conversion.changes.items()
        if conversion.name(path) in on_disk or not path.exists()  # Flower skips symbolic links
    }
    return {**on_disk, **changed}
