"""Inspects and rewraps the mods (Flower's middleware) of a ClientApp.

Flower gives a mod access to neither its app nor the other mods. ``gossip_mod`` needs both to check
the mods' order and privacy noise, so they are read from the call stack and from the closures of
Flower's wrappers. If that fails, the run is refused: without these checks, a mod could be silently
skipped or miscounted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass
from functools import cache
from inspect import getclosurevars
from itertools import islice
from traceback import walk_stack
from types import CodeType

from flwr.app import Context, Message, Metadata, RecordDict
from flwr.clientapp import ClientApp
from msgspec import Struct

from .lookup import missing

ClientAppCallable = Callable[[Message, Context], Message]
Mod = Callable[[Message, Context, ClientAppCallable], Message]

_FEATURE = "gossip_mod, which checks the order and the noise of the app's mods,"
_MAX_DEPTH = 200


@dataclass(frozen=True, slots=True)
class _Wrapper:
    """The function that Flower puts around a mod: its code, and the names in its closure.

    Compare the code by value: an app that Ray has sent to another process has a copy of it.
    """

    code: CodeType
    mod: str
    call_next: str


@cache
def _probe_wrapper() -> _Wrapper:
    """Find out how this Flower release stores and wraps mods, by building a probe app."""

    def mod(msg: Message, ctxt: Context, call_next: ClientAppCallable) -> Message:
        return call_next(msg, ctxt)

    def train(msg: Message, ctxt: Context) -> Message:
        return msg

    if getattr(ClientApp(mods=[mod]), "_mods", None) != [mod]:
        raise missing("ClientApp._mods", _FEATURE)
    wrapped = _wrap(train, [mod])
    try:
        names = {id(value): name for name, value in getclosurevars(wrapped).nonlocals.items()}
        return _Wrapper(wrapped.__code__, names[id(mod)], names[id(train)])
    except (TypeError, KeyError):
        raise missing("the closures of make_ffn", _FEATURE) from None


def _wrap(function: ClientAppCallable, mods: list[Mod]) -> ClientAppCallable:
    """Wrap ``function`` in ``mods``, as a ClientApp does."""
    app = ClientApp(mods=mods)
    app.train()(function)
    try:
        return app._registered_funcs["train.default"]
    except (AttributeError, KeyError, TypeError):
        raise missing("ClientApp._registered_funcs", _FEATURE) from None


class Placement(Struct, frozen=True):
    """Position of a running mod in its ClientApp.

    Attributes
    ----------
    num_mods_before : int
        Number of mods that were called before it.
    legacy : bool
        Whether the app was created with ``client_fn``.
    app : ClientApp or None
        The app, or None if the mod was called outside one.
    """

    num_mods_before: int
    legacy: bool
    app: ClientApp | None = None

    @property
    def mods(self) -> list[Mod] | None:
        """The app's ``mods``, excluding mods registered for a single function; None if unknown."""
        return getattr(self.app, "_mods", None)

    def has_function(self, category: str) -> bool:
        """Return True if the app has, or may have, a function for ``category``, such as "train"."""
        functions = getattr(self.app, "_registered_funcs", None)
        return self.legacy or functions is None or f"{category}.default" in functions

    def evaluate_function(self, call_next: ClientAppCallable) -> ClientAppCallable:
        """Return the app's evaluate function, for a mod that was called with ``call_next``.

        It includes the app's mods. A ``client_fn`` handles all messages in one function.
        """
        functions = getattr(self.app, "_registered_funcs", {})
        evaluate: ClientAppCallable = functions.get("evaluate.default", call_next)
        return evaluate


def find_placement() -> Placement:
    """Return the placement of the calling mod.

    This counts Flower's mod wrappers on the call stack, up to the nearest ``ClientApp.__call__``.
    A mod that is called outside an app, for instance in a test, is treated as the first mod of an
    app without ``client_fn``.
    """
    wrapper_code = _probe_wrapper().code
    num_wrappers = 0
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if frame.f_code == wrapper_code:
            num_wrappers += 1
        elif frame.f_code.co_name == "__call__":
            app = frame.f_locals.get("self")
            if isinstance(app, ClientApp):
                legacy = not app._registered_funcs  # an app has these or a client_fn
                return Placement(max(0, num_wrappers - 1), legacy, app)
    return Placement(num_mods_before=0, legacy=False)


def message_with(content: RecordDict, metadata: Metadata) -> Message:
    """Return a message for calling the app's function, with a received message's ``metadata``."""
    message: Message = Message(content=content, metadata=metadata)  # type: ignore[call-overload]
    return message


def without_lifespan(app: ClientApp) -> ClientApp:
    """Return a copy of an app with a no-op lifespan, for calls from within the real lifespan."""

    def no_op(ctxt: Context) -> Iterator[None]:
        yield

    copied = copy(app)
    copied.lifespan()(no_op)
    return copied


def mods_in(call_next: ClientAppCallable) -> list[Mod]:
    """Return the mods that run in ``call_next``, the outermost one first.

    Unlike :attr:`Placement.mods`, the list includes mods registered for a single function.
    """
    return _unwrap(call_next)[1]


def with_mods(call_next: ClientAppCallable, mods: list[Mod]) -> ClientAppCallable:
    """Return ``call_next`` with its mods (see :func:`mods_in`) replaced by ``mods``."""
    return _wrap(_unwrap(call_next)[0], mods)


def with_first_mods(app: ClientApp, mods: list[Mod], without: Mod | None = None) -> ClientApp:
    """Return a copy of an app with ``mods`` prepended, and its mod ``without`` removed."""

    def rewrap(function: ClientAppCallable) -> ClientAppCallable:
        return with_mods(function, [*mods, *(m for m in mods_in(function) if m is not without)])

    copied = copy(app)
    try:
        copied._mods = [*mods, *(mod for mod in app._mods if mod is not without)]
        copied._call = app._call and rewrap(app._call)
    except AttributeError:
        raise missing("ClientApp._call", "flwr-gossip compare") from None
    copied._registered_funcs = {k: rewrap(f) for k, f in app._registered_funcs.items()}
    return copied


def _unwrap(function: ClientAppCallable) -> tuple[ClientAppCallable, list[Mod]]:
    """Return the function inside Flower's wrappers, and its mods, the outermost first."""
    wrapper = _probe_wrapper()
    mods = []
    while getattr(function, "__code__", None) == wrapper.code:
        closure = getclosurevars(function).nonlocals
        mods.append(closure[wrapper.mod])
        function = closure[wrapper.call_next]
    return function, mods
