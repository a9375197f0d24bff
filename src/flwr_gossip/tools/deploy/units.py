"""Writes the systemd unit that runs a command as this user, in this folder."""

from __future__ import annotations

import getpass
import os
import re
import urllib.request
from collections.abc import Sequence
from pathlib import Path

from ...server_free.files import flower_home, write_whole
from ..cli.peer import find_program

_UNIT = """\
# Save this as /etc/systemd/system/{name}.service, and run:
#   systemctl enable --now {name}
[Unit]
Description=flwr-gossip {command}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
User={user}
WorkingDirectory={cwd}
Environment={variables}
ExecStart={words}
{further}Restart=always
RestartSec=10
# The command ends its programs itself, in the right order.
KillMode=mixed
# An app that runs out of memory must not take the other programs with it.
OOMPolicy=continue
NoNewPrivileges=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target"""


def unit(words: Sequence[str], folder: Path, has_low_port: bool) -> str:
    """Return the unit for the arguments ``words`` of ``flwr-gossip``.

    The proxy's variables go into a private file in ``folder``, since they may have a password.
    """
    further = "AmbientCapabilities=CAP_NET_BIND_SERVICE\n" if has_low_port else ""
    if proxies := urllib.request.getproxies_environment():
        escaped = {kind: re.sub(r'["\\`$]', r"\\\g<0>", url) for kind, url in proxies.items()}
        lines = [f'{kind}_proxy="{url}"\n'.encode() for kind, url in escaped.items()]
        write_whole(folder / "proxy.env", lines)
        further += f"EnvironmentFile={_path(folder / 'proxy.env')}\n"
    variables = [f"FLWR_HOME={flower_home().absolute()}", f"PATH={os.environ.get('PATH', '')}"]
    arguments = [word.replace("$", "$$") for word in words]
    return _UNIT.format(
        name=f"flwr-gossip-{words[0]}",
        command=words[0],
        user=getpass.getuser(),
        cwd=_path(Path.cwd()),
        variables=" ".join(map(_quoted, variables)),
        words=" ".join(map(_quoted, [find_program("flwr-gossip"), *arguments])),
        further=further,
    )


def _quoted(word: str) -> str:
    """Return a word as systemd.syntax(7) quotes it."""
    if re.fullmatch(r"[\w/=:,.-]+", word):
        return word
    escaped = re.sub(r'["\\\x00-\x1f\x7f]', lambda one: f"\\x{ord(one[0]):02x}", word)
    return f'"{escaped.replace("%", "%%")}"'


def _path(path: Path) -> str:
    """Return a path for a setting that knows no quotes."""
    text = str(path)
    if not text.isprintable() or "\\" in text or text.endswith(" "):
        raise ValueError(f"a unit cannot name the folder {text!r}. Work in another one.")
    return text.replace("%", "%%")
