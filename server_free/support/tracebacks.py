"""Tells the user's code from frameworks and libraries, so that errors point to the user's line.

It also formats short tracebacks without the frames of this package and of Flower, and gives
access to the stacks of other threads.
"""

from __future__ import annotations

import gc
import os
import sys
import sysconfig
import traceback
from pathlib import Path
from types import FrameType, FunctionType, ModuleType

from flwr_gossip.server_free.errors import one_line

_MAX_FRAMES = 3
_FRAMEWORKS = frozenset({"flwr", "flwr_gossip"})
_DEPENDENCIES = frozenset({"cryptography", "google", "grpc", "isal", "msgspec", "numpy"})
"""The libraries whose errors a client of this package quotes in its own."""
_INSTALLED = ("site-packages", "dist-packages")
_LIBRARIES = (*_INSTALLED, sysconfig.get_path("stdlib"))


def last_frame(error: BaseException) -> traceback.FrameSummary | None:
    """Return the innermost frame of the user's code, or None if there is no traceback."""
    return next(reversed(_user_frames(error)), None)


def is_from_user_code(error: BaseException) -> bool:
    """Return True if an exception has passed through a file of the user."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # Not __name__, which is "__main__" for a module of ours under `python -m`.
        package = (frame.f_globals.get("__package__") or "").partition(".")[0]
        file = frame.f_code.co_filename
        is_library = package in _FRAMEWORKS or any(part in file for part in _LIBRARIES)
        if not is_library and not file.startswith("<"):  # such as "<frozen os>"
            return True
    return False


def is_from_app_code(error: BaseException) -> bool:
    """Return True if an exception has passed through the user's files or the app's libraries."""
    return is_from_user_code(error) or any(
        any(part in frame.f_code.co_filename for part in _INSTALLED)
        and (frame.f_globals.get("__package__") or "").partition(".")[0]
        not in _FRAMEWORKS | _DEPENDENCIES
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def is_raised_by_us(error: BaseException) -> bool:
    """Return True if this package has raised an exception, whichever code has called it."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return not frames or str(frames[-1].f_globals.get("__package__")).startswith("flwr_gossip.")


def is_of_project(target: type | FunctionType | ModuleType) -> bool:
    """Return True for a class, function or module that is in a file of the user."""
    name = target.__name__ if isinstance(target, ModuleType) else target.__module__
    if isinstance(target, FunctionType):  # a decorator may have given it another module's name
        name = str(target.__globals__.get("__name__"))
        file = target.__code__.co_filename
    else:
        file = getattr(sys.modules.get(name), "__file__", None) or ""
    if name.partition(".")[0] in _FRAMEWORKS or any(part in file for part in _LIBRARIES):
        return False
    return name == "__main__" or (bool(file) and not file.startswith("<"))


def with_location(error: BaseException) -> str:
    """Return an exception as one line, with the file and the line of the user's code."""
    frame = last_frame(error)
    location = f" ({Path(frame.filename).name}, line {frame.lineno})" if frame else ""
    return f"{one_line(error)}{location}"


def location_in_app(error: BaseException) -> str:
    """Return an exception's file and line in parentheses, or "" if no file of the app has it.

    The path starts at the project's folder, so it shows none of the machine's other folders.
    """
    frames = _user_frames(error) if is_from_app_code(error) else []
    places = [(frame.filename, frame.lineno) for frame in frames]
    if isinstance(error, SyntaxError) and str(error.filename).endswith(".py"):
        places.append((str(error.filename), error.lineno))
    for name, line in reversed(places):
        if not name.startswith("<"):  # such as "<string>"
            file = Path(name)
            projects = (up for up in file.parents if os.path.isfile(up / "pyproject.toml"))
            return f" ({file.relative_to(next(projects, file.parent)).as_posix()}, line {line})"
    return ""


def location_of(function: object) -> str:
    """Return the file and the first line of a function in parentheses, or "" if it has none."""
    code = getattr(function, "__code__", None)
    return f" ({Path(code.co_filename).name}, line {code.co_firstlineno})" if code else ""


def short_traceback(error: BaseException) -> str:
    """Return a traceback in Python's format with the innermost frames of the user's code."""
    lines = []
    for frame in _user_frames(error)[-_MAX_FRAMES:]:
        lines.append(f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}')
        lines += [f"    {frame.line}"] if frame.line else []
    header = ["Traceback (most recent call last):"] if lines else []
    cause = error.__cause__
    because = [f"caused by {type(cause).__name__}: {cause}"] if cause else []
    return "\n".join([*header, *lines, f"{type(error).__name__}: {error}", *because])


def _user_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the user's frames; if there are none, the libraries' frames; else all frames."""
    trace = error.__traceback__
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(trace)]
    frames = list(traceback.extract_tb(trace))
    outside = [
        frame
        for module, frame in zip(modules, frames, strict=True)
        if module.partition(".")[0] not in _FRAMEWORKS and not frame.filename.startswith("<frozen")
    ]
    user_frames = [
        frame for frame in outside if not any(part in frame.filename for part in _LIBRARIES)
    ]
    return user_frames or outside or frames


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, by the thread's id."""
    # A garbage collection inside this call can deadlock CPython 3.11 (python/cpython#106883).
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames()
    finally:
        if was_enabled:
            gc.enable()
