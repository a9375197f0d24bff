"""Finds the Git URL from which other machines could install this package.

``flwr-gossip convert`` suggests it as an alternative to vendoring the package in the app.
"""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import suppress
from importlib.metadata import distribution
from urllib.parse import urlsplit
from urllib.request import url2pathname


def remote_url() -> str:
    """Return the first remote of the clone that this package was installed from, or ""."""
    origin = json.loads(distribution("flwr-gossip").read_text("direct_url.json") or "{}")
    clone = url2pathname(urlsplit(origin.get("url", "")).path)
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
