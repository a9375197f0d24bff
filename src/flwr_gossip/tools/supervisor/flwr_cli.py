"""Talks to a SuperLink through the command ``flwr``, whose options and JSON output are public."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import msgspec

from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.support.offline_ray import offline_ray_variables
from flwr_gossip.server_free.support.platforms import own_path

_CALL_S = 120.0
_UNAVAILABLE = "SuperLink is unavailable"
_OWN_LINES = ("Using SuperLink:",)  # of `flwr log`, before those of the run

Answer = TypeVar("Answer")


class FlwrError(GossipError):
    """A call of ``flwr`` has failed."""


class Unavailable(FlwrError):
    """The SuperLink does not answer."""


class FlowerRun(msgspec.Struct, frozen=True, rename="kebab"):
    """A run as ``flwr list`` shows it."""

    run_id: str
    status: str
    status_details: str = ""
    fab_hash: str = ""

    @property
    def is_live(self) -> bool:
        """True until Flower considers the run finished."""
        return not self.status.startswith("finished")


class _Node(msgspec.Struct, rename="kebab"):
    node_id: str
    status: str  # "registered", "online", "offline" or "unregistered"
    offline_at: str = "N/A"


class _Reply(msgspec.Struct, rename="kebab"):
    success: bool
    error_message: str = ""
    run_id: str = ""
    runs: list[FlowerRun] = []
    node_id: int | str = 0
    nodes: list[_Node] = []


class LogStream:
    """A running ``flwr log``, which passes each line to a function."""

    def __init__(self, command: Sequence[str], on_line: Callable[[str], None]) -> None:
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # `flwr list` then meets the same error
            env=_environment(),
            start_new_session=True,  # Ctrl-C is for us alone
            encoding="utf-8",
            errors="replace",
        )
        self._thread = threading.Thread(target=self._read, args=[on_line], daemon=True)
        self._thread.start()

    def has_ended(self, wait_s: float = 0.0) -> bool:
        """Return whether all lines have been passed on, after waiting up to ``wait_s`` for that."""
        self._thread.join(wait_s)
        return not self._thread.is_alive()

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.wait()
        self._thread.join()

    def _read(self, on_line: Callable[[str], None]) -> None:
        if self._process.stdout:
            with self._process.stdout as lines:
                for number, line in enumerate(lines):
                    if number or not line.startswith(_OWN_LINES):
                        on_line(line.removesuffix("\n"))


@dataclass(frozen=True, slots=True)
class Flwr:
    """Runs ``flwr`` against a connection named in Flower's configuration; "" is the default."""

    connection: str

    def submit(self, app: Path, options: Sequence[str]) -> str:
        """Start a run, and return its id."""
        return self._ask(["run", str(app)], options).run_id

    def runs(self) -> list[FlowerRun]:
        """Return all runs that the SuperLink knows."""
        return self._ask(["list"]).runs

    def stop(self, run_id: str) -> None:
        """Stop a run."""
        self._ask(["stop", run_id])

    def register(self, public_key: Path) -> int:
        """Register the key of a SuperNode, and return its Flower node id."""
        return int(self._ask(["supernode", "register", str(public_key)]).node_id)

    def unregister(self, node_id: int) -> None:
        """Make the SuperLink refuse a SuperNode for good."""
        self._ask(["supernode", "unregister", str(node_id)])

    def nodes(self) -> dict[int, _Node]:
        """Return the SuperNodes by their Flower node ids."""
        return {int(node.node_id): node for node in self._ask(["supernode", "list"]).nodes}

    def create_config(self) -> None:
        """Have Flower write its default config.toml, if there is none."""
        with suppress(FlwrError):  # its answer has another form
            self._ask(["config", "list"])

    def log(self, run_id: str, on_line: Callable[[str], None]) -> LogStream:
        """Follow the log of a run from its first line."""
        return LogStream(self._command(["log", run_id], ["--stream"]), on_line)

    def _command(self, words: Sequence[str], options: Sequence[str]) -> list[str]:
        program = shutil.which("flwr", path=own_path())
        if program is None:
            raise FlwrError("the command flwr was not found. Add its folder to PATH.")
        return [program, *words, *([self.connection] if self.connection else []), *options]

    def _ask(self, words: Sequence[str], options: Sequence[str] = ()) -> _Reply:
        try:
            process = subprocess.run(
                self._command(words, [*options, "--format", "json"]),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=_environment(),
                start_new_session=True,
                timeout=_CALL_S,
                encoding="utf-8",
                errors="replace",
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Unavailable(f"flwr {words[0]} got no answer in {_CALL_S:.0f} s.") from None
        if process.returncode < 0:  # as when the machine shuts down
            raise Unavailable(f"flwr {words[0]} was ended by signal {-process.returncode}.")
        _, brace, rest = f"\n{process.stdout}".partition("\n{")  # notices may come first
        try:
            reply = msgspec.json.decode(brace + rest, type=_Reply)
        except msgspec.DecodeError:
            message = (process.stderr or process.stdout).strip()[-2000:]
            raise FlwrError(f"flwr {words[0]} failed: {message}") from None
        if reply.success:
            return reply
        lines = [line.strip() for line in reply.error_message.splitlines()]
        message = " ".join(
            line for line in lines if not line.startswith((*_OWN_LINES, "Listing all"))
        )
        kind = Unavailable if _UNAVAILABLE in message else FlwrError
        raise kind(f"flwr {words[0]} failed: {message.strip()}")


def _environment() -> dict[str, str]:
    plain_output = {"NO_COLOR": "1", "PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
    env = {
        name: v for name, v in os.environ.items() if name not in ("FORCE_COLOR", "TTY_COMPATIBLE")
    }
    env |= offline_ray_variables()  # a local SuperLink simulates on Ray
    return env | plain_output | {"PATH": own_path(), "FLWR_DISABLE_UPDATE_CHECK": "1"}
