"""Shares a peer with ClientApps that run as another user, through a Unix group (``--group``).

The group gets access to the peer's local socket (mode 660). Clients connect to other peers
themselves, so it also gets copies of the TLS key and certificates (640), which lie beside the
socket until the peer exits. Clients write large models to files (620) in a folder in ``/dev/shm``
that the group can enter but not list. The original key and the peer's model store stay private.

In separate containers, mount the folder of the socket at the same path in both. Without a common
``/dev/shm``, models go through the socket, which is slower.

``--group`` also works with a public address, and with certificates of a CA.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.peers.types import PeerInfo

_FILES = ("certfile", "keyfile", "ca_certfile")


class ClientGroup:
    """Shares the unix socket ``local``, and the files that clients need, with the group ``name``.

    Raises ``ValueError`` if this user is not in the group, or if other users could replace the
    socket.
    """

    def __init__(self, name: str, local: str | None) -> None:
        import grp  # missing on Windows

        try:
            self.id = grp.getgrnam(name).gr_gid
        except KeyError:
            raise ValueError(f"group is {name!r}, which does not exist; see groupadd") from None
        if os.geteuid() and self.id not in (os.getegid(), *os.getgroups()):
            raise ValueError(f"group is {name!r}, of which this user is no member; see usermod -aG")
        if not (local or "").startswith("unix:"):
            raise ValueError(f"group is {name!r}, which needs --local unix:PATH")
        self._socket = Path(str(local).removeprefix("unix:").removeprefix("//")).absolute()
        folder = self._socket.parent
        if folder.is_dir() and folder.stat().st_mode & 0o022:
            raise ValueError(
                f"local is {local!r}, in a folder where other users can write. With a group, give "
                f"one that it can only enter: install -d -m 750 -g {name} FOLDER"
            )

    def share(self, path: str | Path, mode: int) -> None:
        """Assign a private file to the group, and only then widen its permissions to ``mode``."""
        os.chown(path, -1, self.id)
        os.chmod(path, mode)

    def with_copies(self, info: PeerInfo) -> PeerInfo:
        """Return ``info`` pointing to current copies of its files; the originals stay private."""
        files = info.tls_files
        for field in _FILES:
            if files is not None and (original := getattr(files, field)):
                copy, content = Path(f"{self._socket}.{field}"), Path(original).read_bytes()
                if not copy.exists() or copy.read_bytes() != content:
                    # Share before renaming, so that clients never see an unreadable copy.
                    write_atomic(temporary := Path(f"{copy}.new"), [content])
                    self.share(temporary, 0o640)
                    temporary.replace(copy)
                files = replace(files, **{field: str(copy)})  # type: ignore[arg-type]
        return replace(info, tls_files=files)

    def delete_copies(self) -> None:
        """Delete the copies of the TLS files, including any that a killed peer has left."""
        for field in _FILES:
            Path(f"{self._socket}.{field}").unlink(missing_ok=True)
