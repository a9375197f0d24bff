"""Access to the internals of Flower's ``Grid``, through which a ServerApp sends its messages.

This package's grids use it to set ids and run data as Flower's grids do. The ServerApp uses it to
notice replies whose upload broke, without waiting for a timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Lock, get_ident
from types import SimpleNamespace
from typing import Any

from flwr.app import Message, MessageType, RecordDict, UserConfig
from flwr.serverapp import Grid

from .lookup import find, full_name, missing, warn_missing

_OWN_GRIDS = "Simulating in this process (InProcessGrid, flwr-gossip simulate)"
_BROKEN_UPLOADS = "Noticing a broken upload before the timeout"
_IDENTITY = ("task_id", "run_id", "node_id")


def set_message_id(message: Message, message_id: str) -> None:
    """Set the id of a message, as Flower's grids do when they send it."""
    metadata = message.metadata
    metadata.__dict__["_message_id"] = message_id
    if metadata.message_id != message_id:
        raise missing("Metadata._message_id", _OWN_GRIDS)


def set_task_identity(identity: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
    """Set (task id, run id, node id) of this process and return the previous values.

    A ``Message`` cannot be created without them, and only Flower's own runtimes set them.
    """
    task = find("TaskIdentity") or SimpleNamespace()  # a later Message may need none
    previous = _swap_identity(task, identity)
    if None not in identity:
        try:
            Message(RecordDict(), dst_node_id=1, message_type=MessageType.QUERY)
        except Exception as error:
            _swap_identity(task, previous)
            raise missing(full_name("TaskIdentity"), _OWN_GRIDS) from error
    return previous


def _swap_identity(task: Any, identity: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
    previous = []
    for name, value in zip(_IDENTITY, identity, strict=True):
        try:
            previous.append(getattr(task, name, None))
        except RuntimeError:  # it is not set
            previous.append(None)
        setattr(task, name, value)
    return previous[0], previous[1], previous[2]


def empty_run(run_id: int, config: UserConfig) -> Any:
    """Return a value for ``Grid.run``: Flower's ``Run``, or else a namespace with the same data."""
    try:
        run = find("Run").create_empty(run_id)
    except (AttributeError, TypeError):
        run = SimpleNamespace(run_id=run_id)
    run.override_config = config
    return run


def is_simulation(grid: Grid) -> bool:
    """Return True for the grid of Flower's simulation, which runs in this process."""
    return type(grid).__name__ == "InMemoryGrid"


@contextmanager
def announced_replies(grid: Grid) -> Iterator[set[str]]:
    """Collect the ids of the messages whose replies the SuperLink announces during the block.

    Flower's grid first gets a list of replies, and then their contents. If a reply's upload broke,
    Flower 1.43 drops the reply and logs only the reply's id, so only that list shows which message
    it answers. The set stays empty for a grid without a SuperLink.
    """
    announced: set[str] = set()
    client: Any = getattr(grid, "_runtime_client", None)
    if getattr(client, "PullMessages", None) is None:
        if type(grid).__module__.startswith("flwr.") and not is_simulation(grid):
            warn_missing(f"{type(grid).__name__}._runtime_client.PullMessages", _BROKEN_UPLOADS)
        yield announced
        return
    with _observing:
        if not isinstance(client.PullMessages, _ObservedPull):
            client.PullMessages = _ObservedPull(client.PullMessages)
        observed = client.PullMessages
        observed.by_thread[get_ident()] = announced
    try:
        yield announced
    finally:
        with _observing:
            del observed.by_thread[get_ident()]
            if not observed.by_thread:
                client.PullMessages = observed.pull


_observing = Lock()


@dataclass(slots=True)
class _ObservedPull:
    """Wraps ``PullMessages`` to record the announced replies separately for each calling thread."""

    pull: Callable[..., Any]
    by_thread: dict[int, set[str]] = field(default_factory=dict)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        response = self.pull(*args, **kwargs)
        announced = self.by_thread.get(get_ident(), set())
        try:
            announced.update(reply.metadata.reply_to_message_id for reply in response.messages_list)
        except AttributeError:
            warn_missing("PullMessages(...).messages_list", _BROKEN_UPLOADS)
        return response
