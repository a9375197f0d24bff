"""Finds the commands with which a project's shell scripts and documents start its scripts.

``flwr-gossip convert`` infers the server's and the clients' arguments from them.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.convert.source.modules import project_files
from flwr_gossip.tools.convert.source.project_settings import read_table

from .shell import UNKNOWN, Invocation, Shell

_SHELL = re.compile(r".*\.(sh|bash|zsh|slurm|sbatch)")
_BATCH = re.compile(r".*\.(bat|cmd)")
_COMPOSE = re.compile(r"(docker-)?compose.*\.ya?ml")
_DOCUMENT = re.compile(r".*\.(md|rst|ps1)|(.*(read|usage|run|command|how|instruct).*\.txt|readme)")
_PYTHON = re.compile(rf"(.*[/\\])?(python[\d.]*|py)(\.exe)?|{UNKNOWN}")
_COMMAND_LINE = re.compile(
    r"(?s)(?:[^`]*?[:|]\**\s+)??"  # a label, such as "Terminal 2:"
    r"(?:`+(?P<marked>[^`]+)`+\W*"
    r"|(?P<bare>(\w+=\S* +)*(python[\d.]*|py|poetry|uv|pipenv|nohup|cd|export|flwr|for \w+ in) "
    r"(?![^#]*(, | \())"  # commas, brackets and full stops are signs of a sentence
    r".*(?<![\w)][.!?])))"
)
"""A line of a document that is a command, and not a sentence that mentions one."""
_PLACEHOLDER = re.compile(r"<[\w{][^<>\n]*>|(?<![$\w])\[[^\[\] ][^\[\]\n]*\]|(?<= )(\.\.\.|…)")
_MAX_BYTES = 500_000


@dataclass(frozen=True)
class Launch:
    """One start of a Python script. The words of ``call`` are the script's arguments."""

    script: Path
    call: Invocation
    location: str  # the file and the line
    directory: Path | None  # the working directory, if the script's path confirms it


@dataclass(frozen=True)
class LaunchGroup:
    """Clients that a file starts together, and the servers that it starts before them.

    A program, such as a shell script, starts exactly these clients. A document may show only some
    of them, or alternatives.
    """

    servers: tuple[Launch, ...]
    clients: tuple[Launch, ...]
    is_program: bool
    is_certain: bool = True  # False if conditions or mounted folders decide what a client does

    @property
    def is_open(self) -> bool:
        """True if a loop starts any number of clients."""
        return any(client.call.is_open for client in self.clients)


def find_runs(
    folder: Path, paths: Sequence[Path], is_client: Callable[[Launch], bool]
) -> list[LaunchGroup]:
    """Return how the project's files start these scripts; programs come first."""
    root = folder.resolve()
    scripts = {root / path.relative_to(folder): path for path in paths}
    runs: list[LaunchGroup] = []
    for file, text in _relevant_files(root, paths).items():
        name = file.relative_to(root).as_posix()
        try:
            calls, is_program = _calls(file, root, text)
        except (PlanError, RecursionError):  # too large to follow, so it says nothing
            continue
        launches: list[Launch | None] = []
        for call in calls:
            if call.words == ("wait",):
                launches.append(None)
            elif launch := _launch(call, file, scripts, f"{name}:{call.line}"):
                launches.append(launch)
        if _COMPOSE.fullmatch(file.name):  # services have no order
            launches.sort(key=lambda launch: launch is not None and is_client(launch))
        runs += _runs(launches, is_client, is_program)
    return sorted(runs, key=lambda run: not run.is_program)


def _relevant_files(root: Path, scripts: Sequence[Path]) -> dict[Path, str]:
    """Return the texts of the files that may start a script, directly or through another."""
    kinds = (_SHELL, _BATCH, _COMPOSE, _DOCUMENT, re.compile("makefile"))
    files = project_files(root, "*")
    texts = {f: _read(f) for f in files if any(k.fullmatch(f.name.lower()) for k in kinds)}
    # A loop may append the number, and `python -m` may name only the package.
    stems = [path.parent.name if path.stem == "__main__" else path.stem for path in scripts]
    names = "|".join(re.escape(re.sub(r"(?<=.)(\d+|_[a-z]|[A-Z])$", "", stem)) for stem in stems)
    pattern = re.compile(rf"({names})\S*\.py|\$\S+\.py|-m +\S*({names})")
    direct = [file for file, text in texts.items() if pattern.search(text)]
    helpers = [file.name for file in direct if file.suffix == ".sh"]
    return {
        file: text
        for file, text in texts.items()
        if file in direct or _COMPOSE.fullmatch(file.name) or any(name in text for name in helpers)
    }


def _runs(
    launches: Sequence[Launch | None], is_client: Callable[[Launch], bool], is_program: bool
) -> Iterator[LaunchGroup]:
    """Divide a file's launches into runs. None stands for the shell's ``wait``."""
    parts: list[tuple[list[Launch], list[Launch]]] = [([], [])]
    for launch in launches:
        servers, clients = parts[-1]
        if launch is None:
            parts.append(([] if clients else servers, []))
        elif is_client(launch):
            clients.append(launch)
            if is_program and not launch.call.is_background:  # the next one starts after its end
                parts.append((list(servers), []))
        elif clients:
            parts.append(([launch], []))
        else:
            servers.append(launch)
    for servers, clients in parts:
        branches = list(dict.fromkeys(c.call.branch for c in clients))
        is_certain = len(branches) < 2 and all(c.call.is_certain for c in clients)
        for branch in branches or [()]:
            together = tuple(c for c in clients if c.call.branch == branch)
            if servers or together:
                yield LaunchGroup(tuple(servers), together, is_program, is_certain)


def _launch(
    call: Invocation, file: Path, scripts: Mapping[Path, Path], location: str
) -> Launch | None:
    """Return the launch that a command is, if it starts one of the ``scripts``."""
    for index, word in enumerate(call.words):
        prefix = call.words[:index]
        if prefix[-1:] == ("-m",):
            names = [f"{word.replace('.', '/')}{end}" for end in (".py", "/__main__.py")]
        elif word.endswith(".py"):
            names = [word.replace("\\", "/")]
        else:
            continue
        is_run = any(_PYTHON.fullmatch(w) or w == "run" for w in prefix)
        if not is_run and not (word.startswith("./") and set(prefix) <= {"nohup", "exec"}):
            return None
        located = _locate(names, call.directory, file, scripts)
        if located is None:
            return None
        script, directory = located
        assigned = [w.partition("=")[::2] for w in prefix if re.match(r"\w+=", w)]
        environment = dict([*call.environment, *assigned])
        base = directory or call.directory
        script_call = replace(
            call,
            words=tuple(_relative(w, base) for w in call.words[index + 1 :]),
            environment=tuple((key, _relative(v, base)) for key, v in environment.items()),
        )
        return Launch(scripts[script], script_call, location, directory)
    return None


def _locate(
    names: Sequence[str], current: Path, file: Path, scripts: Mapping[Path, Path]
) -> tuple[Path, Path | None] | None:
    """Return the script that a command names, and the directory in which that name is right."""
    for directory in (current, *file.parents):
        for name in names:
            path = Path(os.path.normpath(directory / name))
            if path in scripts:
                return path, directory
            if UNKNOWN not in name and os.path.isfile(path):
                return None
    # Documents often leave out a `cd`, and containers have folders of their own.
    ending = re.sub(rf"^(/app|{UNKNOWN}|\.)?/", "", names[0])
    below = [path for path in scripts if path.is_relative_to(file.parent)]
    similar = [path for path in below if path.as_posix().endswith(f"/{ending}")]
    return (similar[0], None) if len(similar) == 1 else None


def _relative(word: str, directory: Path) -> str:
    """Return a word without an absolute path, which would be wrong on other machines."""
    word = word.replace(f"{directory}{os.sep}", "").replace(f"{directory}/", "")
    match = re.fullmatch(r"(?s)(.*?=)?(/|~|[A-Z]:[\\/]|path/to/).*", word)
    return f"{match[1] or ''}{UNKNOWN}" if match else word


def _calls(file: Path, root: Path, text: str) -> tuple[list[Invocation], bool]:
    """Return the commands in a file, and whether it is a program."""
    name = file.name.lower()
    shell = Shell(root, file, file.parent)
    if _SHELL.fullmatch(name):
        return shell.run(text), True
    if _BATCH.fullmatch(name):
        return shell.run(_from_batch(text)), True
    if _COMPOSE.fullmatch(name):
        return _services(file, root, text), True
    if name == "makefile":  # its targets are alternatives
        return shell.run(_from_makefile(text)), False
    calls = []
    for line, code in snippets(text):
        shell.directory = file.parent if re.match(r"\s*cd [^.]", code) else shell.directory
        calls += [replace(call, line=line + call.line - 1) for call in shell.run(code)]
    return calls, False


def _read(file: Path) -> str:
    with suppress(OSError):
        if file.is_file() and file.stat().st_size <= _MAX_BYTES:
            return re.sub("[\0-\2]", "", file.read_text("utf-8-sig", "replace"))
    return ""


def snippets(text: str) -> Iterator[tuple[int, str]]:
    """Yield the pieces of a document that are code and no prose, each with its first line."""
    fenced = r"^[ \t>]*(```|~~~)[^`\n]*\n(?P<block>(?s:.*?))^[ \t>]*\1"
    for match in re.finditer(rf"(?m){fenced}|^(?P<line>(.*\\\n)*.+)", text):
        line = text.count("\n", 0, match.start("line" if match["line"] else "block")) + 1
        code = match["line"] or match["block"]
        code = re.sub(r"\\[ \t]+\n", " \\\\\n", code)  # meant to continue the line
        code = re.sub(r"(?m)^[ \t]*(\(\w+\) *)?([$>%!*-]|\d+\.) +", "", code)
        code = re.sub(r"(?m)\$env:(\w+) *= *|^ *set (\w+)=", r"export \1\2=", code)
        if match["line"]:
            if not (command := _COMMAND_LINE.fullmatch(code.strip())):
                continue
            code = command["marked"] or command["bare"]
        windows = re.sub(r"(?<=[\w.])\\(?=\w|\.\.)", "/", code)
        yield line, _PLACEHOLDER.sub(UNKNOWN, windows)


def _from_makefile(text: str) -> str:
    """Return a Makefile's variables and recipes as a shell script with the same lines."""
    text = re.sub(r"(?<!\$)\$\((\w+)\)", r"${\1}", text).replace("$$", "$")
    lines = []
    for line in text.split("\n"):
        variable = re.fullmatch(r"(\w+) *[:?]?= *([^\"#]*?) *(#.*)?", line)
        if variable:
            lines.append(f'{variable[1]}="{variable[2]}"')
        else:
            lines.append(line.lstrip("\t@") if line[:1].isspace() else "")
    return "\n".join(lines)


def _from_batch(text: str) -> str:
    """Return the usual parts of a Windows batch file as a shell script with the same lines."""
    text = text.replace("\\", "/").replace("%~dp0", "./").replace("^\n", "\\\n")
    text = re.sub(r"%%(\w)", r"${\1}", text)
    text = re.sub(r"[%!](\w+)[%!]|%~?(\d)", r"${\1\2}", text)
    lines = []
    closers = []
    for line in text.split("\n"):
        line = line.strip().lstrip("@")
        line = re.sub(r"(?i)^(rem\b|::|echo\b).*", "", line)
        line = re.sub(r"(?i)^set +/[ap] +\"?(\w+).*", rf"\1={UNKNOWN}", line)
        line = re.sub(r"(?i)^set +\"?(\w+)=([^\"]*)\"?", r'export \1="\2"', line)
        line = re.sub(r"(?i)^start\b", "start", line)
        loop = re.fullmatch(r"(?i)for +(/l +)?\$\{(\w)\} +in +\((.*?)\) +do +(.*)", line)
        if loop:
            values = loop[3].replace(",", " ")
            head = f"for {loop[2]} in {f'$(seq {values})' if loop[1] else values}; do"
            line = head if loop[4] == "(" else f"{head} {loop[4]}; done"
            closers += ["done"] if loop[4] == "(" else []
        elif line.startswith(")") and line.endswith("("):
            line = "else"
        elif line.endswith("("):
            line = "if condition; then"
            closers.append("fi")
        elif line == ")" and closers:
            line = closers.pop()
        elif re.match(r"(?i)if ", line):
            line = f"test && {line[3:]}"
        lines.append(line)
    return "\n".join(lines)


def _services(file: Path, root: Path, text: str) -> list[Invocation]:
    """Return the commands of the services in a file of Docker Compose."""
    services = read_table(file).get("services")
    services = services if isinstance(services, dict) else {}
    calls = []
    for name, service in services.items():
        if not isinstance(service, dict):
            continue
        build = service.get("build") or "."
        build = build if isinstance(build, dict) else {"context": build}
        context = Path(os.path.normpath(file.parent / str(build.get("context", "."))))
        if not context.is_relative_to(root):
            continue
        image = _read(context / str(build.get("dockerfile", "Dockerfile")))
        entrypoint = service.get("entrypoint") or _instruction(image, "ENTRYPOINT")
        command = service.get("command") or _instruction(image, "CMD")
        exports = _exports(service.get("environment"))
        code = f"{exports}{_joined(entrypoint)} {_joined(command)}".replace("$$", "$")
        start = re.search(rf"(?m)^ +{re.escape(str(name))}:", text)
        # A folder or a file of variables that only this service has may hold its data.
        others = [s for s in services.values() if isinstance(s, dict) and s is not service]
        has_own_data = any(
            service.get(key) and all(other.get(key) != service[key] for other in others)
            for key in ("volumes", "env_file")
        )
        line = text.count("\n", 0, start.start() if start else 0) + 1
        calls += [
            replace(call, line=line, is_background=True, is_certain=not has_own_data)
            for call in Shell(root, file, context).run(code)
        ]
    return calls


def _exports(variables: Any) -> str:
    """Return a service's environment as commands of the shell."""
    if isinstance(variables, dict):
        variables = [f"{key}={value}" for key, value in variables.items() if value is not None]
    entries = map(str, variables) if isinstance(variables, list) else ()
    matches = (re.fullmatch(r"(\w+)=([^\"]*)", entry) for entry in entries)
    return "".join(f'export {match[1]}="{match[2]}"\n' for match in matches if match)


def _instruction(dockerfile: str, name: str) -> Any:
    """Return the last ``CMD`` or ``ENTRYPOINT`` of a Dockerfile, as a text or a list."""
    text = ["", *re.findall(rf"(?m)^{name} +(.*)", dockerfile.replace("\\\n", " "))][-1]
    try:
        return json.loads(text)
    except ValueError:
        return text


def _joined(command: Any) -> str:
    if not isinstance(command, list):
        return " ".join(str(command).split())
    words = map(str, command)
    return " ".join(word if re.fullmatch(r"\S+", word) else shlex.quote(word) for word in words)
