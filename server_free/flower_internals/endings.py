"""The ways in which Flower ends the process of a ServerApp.

``flwr stop`` revokes the process's token. The next call of the SuperLink is refused, and Flower
then sends SIGINT to its own process. It does the same when the parent process has died. Its
handler exits within five seconds, by ``SystemExit`` or by force.
"""

from __future__ import annotations

import traceback
from http import HTTPStatus

_TRANSPORTS = ("httpx", "httpcore", "grpc")
_CLIENTS = ("flwr.supercore.", "flwr.superlink.")


def is_flowers_handler(handler: object) -> bool:
    """Return whether a signal handler is the one with which Flower ends a process."""
    return str(getattr(handler, "__module__", "")).startswith("flwr.")


def is_exit_of_flower(error: BaseException) -> bool:
    """Return whether Flower has raised this to end the process, and not code of the app."""
    modules = _modules_of(error)
    is_exit = isinstance(error, SystemExit) or _is_not_running(error)
    return is_exit and bool(modules) and modules[-1].startswith("flwr.")


def is_from_superlink(error: BaseException) -> bool:
    """Return whether a call of the SuperLink has failed with this error."""
    if _is_not_running(error):
        return True
    if type(error).__module__.partition(".")[0] not in _TRANSPORTS:
        return False
    # The app may use these libraries too. Its frames then come after the last one of Flower's.
    own = [name for name in _modules_of(error) if name.partition(".")[0] not in _TRANSPORTS]
    own = [name for name in own if name != "contextlib"]
    return bool(own) and own[-1].startswith(_CLIENTS)


def is_refusal(error: BaseException) -> bool:
    """Return whether a call of the SuperLink has failed because the run is over for it."""
    status = getattr(getattr(error, "response", None), "status_code", None)
    return status == HTTPStatus.UNAUTHORIZED or _is_not_running(error)


def _is_not_running(error: BaseException) -> bool:
    return type(error).__name__ == "RunNotRunningException"


def _modules_of(error: BaseException) -> list[str]:
    frames = traceback.walk_tb(error.__traceback__)
    return [str(frame.f_globals.get("__name__", "")) for frame, _ in frames]
