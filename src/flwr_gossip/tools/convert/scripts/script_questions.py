"""Settles the commands of a project's scripts for ``flwr-gossip convert``, or asks for them.

A wrong command would train a node on the wrong data without any error. So arguments come only from
``--server`` and ``--client``. Without these flags, a server's script is taken if it is the only
one, and a client's script if it is the only one and reads no argument, variable or prompt.

A question is an obstacle, and comes with the flags of the lines that may answer it.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.shells import keep_backslashes, split_command
from flwr_gossip.tools.convert.conversion import Answer, Conversion
from flwr_gossip.tools.convert.hints import lines_about, shows_arguments

from .script_children import as_parent
from .script_inputs import BLANK, Input, draft, inputs_of
from .script_project import SECRETS, without_secrets
from .script_roles import SIMULATIONS, Roles, script_modules

_HOW = (
    "Give --client once for each node, or once with {partition-id} for a node's number from 0 "
    "({partition-id+1} counts from 1)."
)
_NOT_COPIED = "convert takes no arguments from shell scripts, documents or settings."
_HAS_SECRET = (
    f"A command seems to have a secret. {SECRETS} If it is no secret, you can write it into "
    "pyproject.toml after the conversion."
)
_MAX_QUOTED = 6


@dataclass(frozen=True)
class Command:
    """A script's command as the run config has it, without an interpreter."""

    path: Path
    text: str
    is_only_name: bool = False  # True for a path alone, which may still need arguments
    is_module: bool = False  # True for `python -m`


def parse_command(command: str, folder: Path) -> Command:
    """Parse a value of --server or --client; raise ``PlanError`` if it names no script."""
    path = command.replace("\\", "/")
    if os.path.isfile(folder / path):  # a path alone may have spaces without inner quotes
        command = shlex.quote(path)
    command = keep_backslashes(command)
    interpreter = r"((poetry|uv) run +)?(py(thon[\d.]*)?(\.exe)? +(-3[\d.]* +)?(-u +)?)?"
    text = re.sub(rf"^((?:\w+=\S* +)*){interpreter}", r"\1", command)
    text, num_modules = re.subn(
        r"^((?:\w+=\S* +)*)-m +([\w.]+)",
        lambda match: f"{match[1]}{match[2].replace('.', '/')}.py",
        text,
    )
    try:
        words = split_command(text.partition(" ; ")[0].partition("<<<")[0])
    except ValueError as error:
        raise PlanError(f"{command!r} is no command: {error}.") from error
    name = next((word for word in words if word.endswith(".py")), "")
    script = Path(name.replace("\\", "/"))
    if not (folder / script).is_file() or ".." in script.parts or script.anchor:
        raise PlanError(
            f"{command!r} names no script in {folder}; write its path from there, in quotes of "
            "its own if it has spaces."
        )
    text = text.replace(name, name.replace("\\", "/"))  # the app may be deployed on Linux
    return Command(folder / script, text, len(split_command(command)) == 1, num_modules > 0)


def settle_commands(
    conversion: Conversion, roles: Roles, server: str | None, clients: Sequence[str]
) -> list[Command]:
    """Return the server's command and then those of the clients; nothing if it has to ask."""
    folder = conversion.folder
    given = [text for text in (server, *clients) if text]
    if any(without_secrets(text, folder) != text for text in given):
        conversion.obstacles[_HAS_SECRET].append(str(folder))
        safe = [without_secrets(text, folder) for text in clients]
        conversion.answers.append(Answer(server and without_secrets(server, folder), safe))
        return []
    if any(map(BLANK.search, given)):
        conversion.obstacles["A command still has a blank to fill in."].append(str(folder))
        conversion.answers.append(Answer(server, clients))
        return []
    questions = _Questions(conversion, roles)
    mains = [parse_command(server, folder)] if server else questions.servers()
    if not mains:
        text = "No script starts a server for this client. Name one with --server SCRIPT."
        conversion.obstacles[text] += map(conversion.name, roles)
        return []
    if len(mains) > 1:
        text = "Several scripts start a server. Choose one with --server."
        conversion.obstacles[text] += [conversion.name(main.path) for main in mains]
    for main in mains:
        server_text = questions.server_text(main, server)
        commands = [parse_command(text, folder) for text in clients] or questions.clients(main)
        for texts in questions.client_texts(main, commands, clients):
            conversion.answers.append(Answer(server_text, texts))
    if conversion.obstacles:
        return []
    conversion.answers.clear()
    return [main, *commands]


@dataclass(frozen=True)
class _Questions:
    """Adds the questions about a project's scripts, and drafts their answers."""

    conversion: Conversion
    roles: Roles

    def servers(self) -> list[Command]:
        """Return the scripts that start a server."""
        return [self._bare(path) for path, roles in self.roles.items() if roles - {"client"}]

    def clients(self, server: Command) -> list[Command]:
        """Return the scripts that may start a server's clients; none for a simulation."""
        roles = self.roles.get(server.path, set())
        if roles & SIMULATIONS:
            return []
        if self._is_parent(server.path):
            return [Command(server.path, server.text)]
        paths = [path for path, others in self.roles.items() if others == {"client"}]
        if not paths and "client" not in roles:
            text = 'No script starts a client. Name one with --client "SCRIPT ARGUMENTS".'
            self.conversion.obstacles[text].append(self.conversion.name(server.path))
        return [self._bare(path) for path in paths or [server.path] * ("client" in roles)]

    def server_text(self, server: Command, given: str | None) -> str:
        """Return the value of --server for an answer; ask if the script needs arguments."""
        inputs = self._inputs(server.path) if server.is_only_name else []
        if not inputs:
            return given or server.text
        is_needed = self._has_switch(server.path) or any(read.is_required for read in inputs)
        if not is_needed and not shows_arguments(self.conversion.folder, server.path):
            return given or server.text
        self._ask(server.path, inputs, 'Give its command with --server "python SCRIPT ARGUMENTS".')
        required = [read for read in inputs if read.is_required] or [Input("", "")]
        return re.sub(r"\{.*?\}", "VALUE", draft(self.conversion.name(server.path), required))

    def client_texts(
        self, server: Command, commands: Sequence[Command], given: Sequence[str]
    ) -> list[Sequence[str]]:
        """Return the values of --client for each answer; ask unless the commands are certain."""
        if len(given) > 1 or not any(command.is_only_name for command in commands):
            return [given]
        if len(commands) > 1:
            text = f"Several scripts start a client. {_HOW}"
            self.conversion.obstacles[text] += [self.conversion.name(c.path) for c in commands]
        nearness = {c: len(os.path.commonpath([c.path, server.path])) for c in commands}
        drafts = []
        for command in (c for c in commands if nearness[c] == max(nearness.values())):
            inputs = self._inputs(command.path)
            if inputs:
                self._ask(command.path, inputs, f"That may select a node's data. {_HOW}")
            name = self.conversion.name(command.path)
            drafts.append(draft(name, inputs) if inputs else command.text)
        # Each script may be one site, or the scripts may be alternatives.
        return [drafts, *([text] for text in drafts)] if len(drafts) > 1 else [drafts]

    def _ask(self, path: Path, inputs: Sequence[Input], request: str) -> None:
        names = ", ".join(read.name for read in inputs if read.name) or "arguments or variables"
        lines = [f"The script reads {names}. {request} {_NOT_COPIED}"]
        if quoted := lines_about(self.conversion.folder, path)[:_MAX_QUOTED]:
            lines += ["These lines mention it:", *(f"    {line[:200]}" for line in quoted)]
        self.conversion.obstacles["\n".join(lines)].append(self.conversion.name(path))

    def _bare(self, path: Path) -> Command:
        return Command(path, shlex.quote(self.conversion.name(path)), is_only_name=True)

    def _inputs(self, path: Path) -> list[Input]:
        inputs = inputs_of(script_modules(path, self.conversion.folder))
        return inputs or [Input("", "")] * self._has_switch(path)

    def _has_switch(self, path: Path) -> bool:
        """Return True if a script has several roles, among which its command has to choose."""
        return len(self.roles.get(path, ())) > 1 and not self._is_parent(path)

    def _is_parent(self, path: Path) -> bool:
        folder = self.conversion.folder
        return as_parent(script_modules(path, folder), folder) is not None
