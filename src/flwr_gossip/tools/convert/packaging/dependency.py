"""Adds flwr-gossip to an app's pyproject.toml, in a way that works on other machines too.

``flwr-gossip convert`` and ``new`` use this. Flower installs an app's dependencies with
``uv sync``, at the SuperLink and at each SuperNode that allows it. This package is on no index, and
the bare name could be a stranger's there, so the requirement names a URL, or a vendored copy of the
package inside the app.

The requirement follows from where this installation came from. A source that the project already
names is kept, and a Poetry project also gets the source in its own table.

- A Git URL: ``flwr-gossip @ git+URL@COMMIT``.
- The URL of a wheel or an archive: ``flwr-gossip @ URL#sha256=...``.
- A clone or a local wheel, if Hatch can build the app from its bundle:
  ``flwr-gossip @ {root:uri}/vendored-flwr-gossip``.
- Otherwise ``flwr-gossip==VERSION+vendored``, with that folder in ``[tool.uv.sources]``.

The copy is one generated ``setup.py`` of a few megabytes, since Flower packs no wheels.
"""

from __future__ import annotations

import base64
import io
import re
import tomllib
import zipfile
from importlib import resources
from importlib.metadata import distribution
from pathlib import Path, PureWindowsPath
from typing import Any

import tomlkit
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from .origin import installed_url, source_table
from .poetry import specifier

NAME = "flwr-gossip"

VENDORED = "vendored-flwr-gossip"
"""The app's folder for a copy of this package. No build backend takes this name for a package."""

COPY = f"{VENDORED}/setup.py"

ATTRIBUTES = f"{COPY} -diff linguist-generated"
"""The line of .gitattributes that keeps the copy out of diffs."""

_COPY_URL = f"{{root:uri}}/{VENDORED}"

# One Python file, because Flower leaves wheels and inner pyproject.toml files out of an app, and
# whatever its .gitignore names, such as every folder `runs`.
_SETUP = '''\
"""A copy of flwr-gossip {version}, from which `flwr run` installs it on other machines.

Generated; keep it with the app. After an upgrade, `flwr-gossip convert --apply` renews it.

Why is it one encoded file? flwr-gossip is on no package index, so it travels with your app.
Flower leaves wheels, HTML templates and all that .gitignore names out of an app, but it does send
a Python file. ZIP_FILE is an ordinary zip file of the package's source, in Base64. The few lines
at the end of this file unpack it into a temporary folder, and pass that to setuptools.

To unpack it without running any of it, go to this folder and run:

    COPY=$(mktemp -d)
    sed '1,/^ZIP_FILE/d; /^"/,$d' setup.py | python -m base64 -d > "$COPY/source.zip"
    python -m zipfile -e "$COPY/source.zip" "$COPY"

To check it, compare it with a flwr-gossip of this version that you have installed from a source
that you trust. diff prints nothing if they are the same:

    TRUSTED=$(python -c 'import flwr_gossip; print(flwr_gossip.__path__[0])')
    diff -r -x __pycache__ "$COPY/flwr_gossip" "$TRUSTED"

To use a Git repository that all sites can reach instead, delete this folder, change the
requirement in pyproject.toml to "flwr-gossip @ git+URL", and run `flwr-gossip convert --apply`.
In Poetry's own table, write flwr-gossip = {{ git = "URL" }}.
"""

import base64
import contextlib
import io
import tempfile
import zipfile

from setuptools import find_packages, setup

ZIP_FILE = """
{archive}"""

with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    zipfile.ZipFile(io.BytesIO(base64.b64decode(ZIP_FILE))).extractall()
    setup(
        name="flwr-gossip",
        version="{version}",
        packages=find_packages(),
        package_data={{"": ["*.html", "*.tmpl", "*.pyi", "py.typed"]}},
        install_requires={required!r},
        extras_require={extras!r},
        entry_points={{"console_scripts": {scripts!r}}},
    )
'''


def with_dependency(text: str) -> dict[str, str]:
    """Return the files of an app whose pyproject.toml is ``text``, with this package added.

    The result maps "pyproject.toml", and a copy of this package if it has no URL, to their texts.
    Limits that exclude our versions of Flower or Python are raised. A source that the app already
    names is kept. Raises ``ValueError`` for invalid TOML or an invalid requirement.
    """
    document: Any = tomlkit.parse(text)
    project = table_at(document, "project")
    if python := _raised_python(project.get("requires-python", "")):
        project["requires-python"] = python
    poetry = table_in(document, "tool", "poetry").get("dependencies")
    if poetry and "dependencies" not in project:
        has_copy = _add_for_poetry(poetry)
    else:
        has_copy = _add(document)
        if poetry:  # Poetry 1 reads only its own table, and Poetry 2 wants both to agree
            has_copy |= _add_for_poetry(poetry)
    included = table_in(document, "tool", "flwr", "app").get("fab-include", [])
    if COPY in included:
        if not has_copy:
            included.remove(COPY)  # Flower refuses a pattern without a file
    elif has_copy and included and "**/*.py" not in included:
        included.append(COPY)
    copy = {COPY: _setup_script()} if has_copy else {}
    return {"pyproject.toml": tomlkit.dumps(document), **copy}


def conflicts(text: str) -> list[str]:
    """Return advice on the requirements in a pyproject.toml that are too old for this package."""
    lines = tomlkit.parse(text).get("project", {}).get("dependencies", [])
    declared = {canonicalize_name(r.name): r for r in map(Requirement, lines)}
    pins = [
        f'"{declared[name]}" to "{ours}"'
        for ours in map(Requirement, distribution(NAME).requires or [])
        if not ours.marker and (name := canonicalize_name(ours.name)) in declared.keys() - {"flwr"}
        for limit in ours.specifier
        if limit.operator == ">=" and _is_too_old(declared[name].specifier, limit.version)
    ]
    advice = f"Raise {', '.join(pins)}. These pins are too old to be installed with flwr-gossip."
    return [advice] if pins else []


def local_source(text: str) -> str:
    """Return the path outside the app from which a pyproject.toml takes this package, or ""."""
    content = tomllib.loads(text)
    source = table_in(content, "tool", "uv", "sources").get(NAME)
    path = str(source.get("path", "")) if isinstance(source, dict) else ""
    if PureWindowsPath(path).anchor or path.startswith(".."):  # also true for "/home"
        return path
    declared = map(Requirement, content.get("project", {}).get("dependencies", []))
    urls = [r.url or "" for r in declared if canonicalize_name(r.name) == NAME]
    return next((url for url in urls if url.startswith("file:")), "")


def raised_limits(old: str, new: str) -> list[str]:
    """Return a note on the Python and Flower version limits that ``new`` changes from ``old``."""

    def limits(text: str) -> dict[str, str]:
        project = tomllib.loads(text).get("project", {})
        declared = map(Requirement, project.get("dependencies", []))
        flower = [str(r.specifier) for r in declared if canonicalize_name(r.name) == "flwr"]
        return {"Python": project.get("requires-python", ""), "flwr": ",".join(flower)}

    new_limits = limits(new)
    raised = [
        f'{name} "{limit}" is raised to "{new_limits[name]}"'
        for name, limit in limits(old).items()
        if limit != new_limits[name]
    ]
    return [f"{' and '.join(raised)}, since flwr-gossip needs that."] if raised else []


def _raised_python(allowed: str) -> str:
    """Return a range of Python without the versions before 3.11; "" if it has none of them."""
    # Older tools took ">=3.8.*", which is invalid today.
    python = SpecifierSet(re.sub(r"([<>]=? *[\d.]+)\.\*", r"\1", allowed))
    if _is_too_old(python, "3.11"):
        return ">=3.11"
    # uv resolves for every version of Python that the app allows, so the oldest one counts.
    if python and "3.10.99" in python:
        caps = sorted(str(limit) for limit in python if limit.operator in ("<", "<=", "!="))
        return ",".join([">=3.11", *caps])
    return ""


def _add(document: Any) -> bool:
    """Add this package to the dependencies, and return whether they refer to the app's copy."""
    project = document["project"]
    if "dependencies" in project.get("dynamic", []):  # uv installs this group too
        lines = table_at(document, "dependency-groups").setdefault("dev", [])
    else:
        lines = project.setdefault("dependencies", [])
        group = document.get("dependency-groups", {}).get("dev", [])
        for line in [line for line in group if str(line).endswith("+vendored")]:
            group.remove(line)  # from the time when they were dynamic; its version would conflict
    ours = Requirement(NAME)
    position = None
    for index, line in enumerate(lines):
        declared = Requirement(line if isinstance(line, str) else "a-group")
        if canonicalize_name(declared.name) == NAME:
            ours, position = declared, index
        elif canonicalize_name(declared.name) == "flwr" and _is_too_old(declared.specifier, "1.38"):
            declared.specifier = SpecifierSet(">=1.38")
            lines[index] = str(declared)
            _raise_target(table_in(document, "tool", "flwr", "app"))
    tool = document.get("tool", {})
    source = table_in(tool, "uv", "sources").get(NAME)
    is_copy = source == {"path": VENDORED}
    is_whole = _has_whole_metadata(project, table_in(tool, "flwr", "app"))
    if ours.url == _COPY_URL and not is_whole:
        ours.url = None
    if ours.url and is_copy:  # uv would prefer the copy to the URL that the user has written
        del tool["uv"]["sources"][NAME]
    has_hatch = document.get("build-system", {}).get("build-backend") == "hatchling.build"
    url = ours.url or ("" if source else _public_url())
    if not url and not source and has_hatch and is_whole:
        url = _COPY_URL
    if url and has_hatch:
        table_at(document, "tool", "hatch", "metadata")["allow-direct-references"] = True
    if ours.url or (source and not is_copy and position is not None):
        return VENDORED in url
    if not url and not source:
        if "uv" in tool:  # below a dotted key, tomlkit would misplace a table that is not inline
            tool["uv"].setdefault("sources", inline_table())
        table_at(document, "tool", "uv", "sources")[NAME] = inline_table(path=VENDORED)
    is_copy = VENDORED in url or (not url and (is_copy or not source))
    line = f"{NAME}[{','.join(sorted(ours.extras))}]" if ours.extras else NAME
    if url:
        line += f" @ {url}"
    elif is_copy:  # pip ignores uv's sources, but PyPI accepts no version with a "+"
        line += f"=={_version_of_copy()}"
    if position is None and lines and "\n" not in lines.as_string():
        lines.insert(1, lines[0])  # at index 0, tomlkit writes no space after the comma
        lines[0] = line
    elif position is None:
        lines.insert(0, line)
    elif lines[position] != line:
        lines[position] = line
    return is_copy


def _has_whole_metadata(project: Any, app: Any) -> bool:
    """Return True if the bundle has each file that Hatch reads for ``[project]``.

    With {root:uri} in a requirement, uv asks Hatch for the metadata, which fails without them.
    """
    if "dynamic" in project:
        return False
    if "fab-include" in app:
        has_license_file = "license-files" in project or isinstance(project.get("license"), dict)
        return "readme" not in project and not has_license_file
    return str(project.get("readme", ".md")).endswith(".md")


def _raise_target(app: Any) -> None:
    """Raise flwr-version-target with the requirement, since Flower refuses one below it."""
    if Version(str(app.get("flwr-version-target", "1.38"))) < Version("1.38"):
        app["flwr-version-target"] = "1.38.0"


def _add_for_poetry(dependencies: Any) -> bool:
    """Do the same as ``_add`` in [tool.poetry.dependencies]."""
    for name in ("flwr", "python"):
        table, key = dependencies, name
        if isinstance(table.get(name), dict):
            table, key = table[name], "version"
        try:
            allowed = specifier(table.get(key, "*"))
        except ValueError:  # alternatives, which the user has to sort out
            continue
        if name == "flwr" and _is_too_old(SpecifierSet(allowed), "1.38"):
            table[key] = ">=1.38"
        elif name == "python" and (python := _raised_python(allowed)):
            table[key] = python if "<" in python else f"{python},<4"  # as Flower's own range
    if not isinstance(dependencies.get(NAME), dict):
        url = _public_url()
        source = source_table(url) if url else {"path": VENDORED}
        dependencies[NAME] = inline_table(**source)
    return bool(dependencies[NAME].get("path") == VENDORED)


def inline_table(**values: Any) -> Any:
    """Return an inline TOML table, without the values that are empty."""
    table = tomlkit.inline_table()
    table.update({key: value for key, value in values.items() if value})
    return table


def _version_of_copy() -> str:
    return f"{Version(distribution(NAME).version).public}+vendored"


def _is_too_old(allowed: SpecifierSet, minimum: str) -> bool:
    """Return whether ``allowed`` excludes version ``minimum`` and all later ones."""
    named = [limit.version.removesuffix(".*") for limit in allowed]
    tried = [minimum, f"{minimum}.99", *named, *(f"{Version(v).base_version}.1" for v in named)]
    return not any(Version(v) >= Version(minimum) and v in allowed for v in tried)


def table_in(table: Any, *keys: str) -> Any:
    """Return an inner table, or an empty one if it is missing."""
    for key in keys:
        table = table.get(key, {})
    return table


def table_at(table: Any, *keys: str) -> Any:
    """Return an inner table, which is made if it is missing."""
    for key in keys:
        if key not in table:
            is_inline = isinstance(table, tomlkit.items.InlineTable)
            table[key] = tomlkit.inline_table() if is_inline else tomlkit.table(key != keys[-1])
        table = table[key]
    return table


def _public_url() -> str:
    """Return the URL that this package was installed from; "" if other machines cannot use it."""
    url = installed_url()
    return "" if url.startswith(("file:", "git+file:")) else url


def our_requirements() -> tuple[list[str], dict[str, list[str]]]:
    """Return the requirements of the installed release of this package, and its extras."""
    required: list[str] = []
    extras: dict[str, list[str]] = {}
    for line in distribution(NAME).requires or []:
        requirement, _, extra = line.replace("'", '"').partition('; extra == "')
        (extras.setdefault(extra.rstrip('"'), []) if extra else required).append(requirement)
    return required, extras


def _archive() -> bytes:
    """Return the files of this package as a zip file."""
    root = Path(str(resources.files("flwr_gossip")))
    # In a checkout the subpackages are symbolic links, which rglob does not enter.
    paths = {path for entry in root.iterdir() for path in (entry, *entry.rglob("*"))}
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for path in sorted(
            p for p in paths if p.suffix in (".py", ".pyi", ".html", ".tmpl", ".typed")
        ):
            undated = zipfile.ZipInfo(path.relative_to(root.parent).as_posix())
            archive.writestr(undated, path.read_bytes(), zipfile.ZIP_DEFLATED)
    return content.getvalue()


def _setup_script() -> str:
    """Return a setup.py that installs the files of this package, which it contains."""
    installed = distribution(NAME)
    required, extras = our_requirements()
    return _SETUP.format(
        version=_version_of_copy(),
        archive=base64.encodebytes(_archive()).decode(),
        required=required,
        extras=extras,
        scripts=[f"{point.name} = {point.value}" for point in installed.entry_points],
    )
