"""Finds where this package was installed from, so that an app can name that source."""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import suppress
from importlib.metadata import distribution
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname


def installed_url() -> str:
    """Return the URL that installs this package again with pip; "" if it came from an index."""
    origin = json.loads(distribution("flwr-gossip").read_text("direct_url.json") or "{}")
    url: str = origin.get("url", "")
    parts = [f"subdirectory={origin['subdirectory']}"] if "subdirectory" in origin else []
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    elif digest := origin.get("archive_info", {}).get("hashes", {}).get("sha256"):
        parts.insert(0, f"sha256={digest}")
    return f"{url}#{'&'.join(parts)}" if parts else url


def source_table(url: str) -> dict[str, str]:
    """Return a URL for pip as the table that uv and Poetry take for the source of a package."""
    if git := re.fullmatch(r"git\+(?P<git>.*)@(?P<rev>\w+)(#\w+=(?P<subdirectory>.*))?", url):
        return {key: value for key, value in git.groupdict().items() if value}
    if url.startswith("file:"):
        return {"path": Path(url2pathname(urlsplit(url).path)).as_posix()}
    return {"url": url}


def remote_url() -> str:
    """Return the first remote of the clone that this package was installed from, or ""."""
    url = installed_url()
    clone = url2pathname(urlsplit(source_table(url).get("git", url)).path)
    # With --git-dir, Git does not go on to a repository that merely contains the folder.
    command = [
        "git",
        f"--git-dir={clone}/.git",
        "config",
        "--local",
        "--get-regexp",
        r"^remote\..*\.url$",
    ]
    with suppress(OSError, IndexError, subprocess.SubprocessError):
        remotes = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
        return public_form(remotes.stdout.split()[1])
    return ""


def public_form(remote: str) -> str:
    """Return a remote as a URL for pip without credentials; "" for a path on this machine."""
    if "://" not in remote:  # as in git@host:path
        remote = re.sub(r"^([^/:]{2,}):/?", r"ssh://\1/", remote)
    url = re.fullmatch(r"(https?|ssh|git)://(.*@)?([^?#]+).*", remote)
    if url is None:
        return ""
    # Any other user name may be a token.
    user = "git@" if url[1] == "ssh" and url[2] == "git@" else ""
    return f"{url[1]}://{user}{url[3]}"
