"""Runs Flower's ``Strategy.start`` on a simulated or ``serverless`` grid, which enforces timeouts.

Up to Flower 1.42, that loop calls the grid's ``send_and_receive``. From 1.43 on, it pushes its
messages and polls for the replies in real time, so the grid never learns the timeout. Proxies for
the grid and the strategy turn the loop's push back into a ``send_and_receive``. The strategy still
gets the real grid, so its own pushes and polls are unaffected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from inspect import signature
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from .error_replies import unavailable

_START = signature(Strategy.start).parameters

OWN_POLLING = (
    "The strategy polls for replies itself, and has waited %g seconds for them. If that loop has "
    "a timeout, it has no effect here, and late nodes count too. To leave them out, call "
    "grid.send_and_receive(messages, timeout=timeout) instead."
)
"""The warning for a project's own polling loop, whose wall-clock deadline never comes."""


def known_timeout(arguments: Mapping[str, Any]) -> Any:
    """Return the ``timeout`` among the arguments of a ``start``, or 0 if its deadline is unknown.

    A ``start`` that lacks this argument, or leaves it at Flower's default, may have a deadline of
    its own, of any length.
    """
    timeout = arguments.get("timeout", 0.0)
    return 0.0 if timeout == _START["timeout"].default else timeout


def start_without_polling(
    start: Callable[..., Any], strategy: Any, /, grid: Any, *args: Any, **kwargs: Any
) -> Any:
    """Call Flower's ``start`` with proxies in place of ``strategy`` and ``grid``."""
    arguments = dict(zip([*_START][2:], args, strict=False)) | kwargs
    grid = _LoopGrid(grid, arguments.get("timeout", _START["timeout"].default))
    proxy_cls = type(type(strategy).__name__, (_LoopStrategy,), {})  # Flower logs that name
    return start(proxy_cls(strategy, grid), grid, *args, **kwargs)


class _LoopGrid:
    """A grid proxy that answers every message at the first poll, so that the loop never waits."""

    records_itself = True

    def __init__(self, real: Grid, timeout: float | None) -> None:
        self.real = real
        self._timeout = timeout
        self._pushed: list[Message] = []
        self._arrived: list[Message] = []
        self._num_pulled = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.real, name)

    def get_node_ids(self) -> Iterable[int]:
        # The real grid has dealt with lost nodes, and asking it may let simulated time pass.
        return [message.metadata.dst_node_id for message in self._pushed]

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        messages = list(messages)
        self._pushed += messages
        self._arrived += self.real.send_and_receive(messages, timeout=self._timeout)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, *_: Any, **__: Any) -> list[Message]:
        unpulled = self._pushed[self._num_pulled :]
        self._num_pulled += len(unpulled)
        by_id = {reply.metadata.reply_to_message_id: reply for reply in self._arrived}
        return [by_id.get(sent.metadata.message_id) or unavailable(sent) for sent in unpulled]

    def take_replies(self, collected: Iterable[Message]) -> Iterable[Message]:
        """Return the replies that arrived in time, and reset this grid for the next step.

        After a push, the loop's ``collected`` replies are ignored: they include errors for late
        replies, or are empty if the loop's deadline passed during the push.
        """
        replies = self._arrived if self._pushed else collected
        self._pushed = []
        self._arrived = []
        self._num_pulled = 0
        return replies


class _LoopStrategy:
    """Passes the loop's calls to a strategy, with the real grid and the real replies."""

    def __init__(self, strategy: Any, grid: _LoopGrid) -> None:
        self._strategy = strategy
        self._grid = grid

    def __getattr__(self, name: str) -> Any:
        return getattr(self._strategy, name)

    def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        return self._strategy.configure_train(server_round, arrays, config, self._grid.real)

    def configure_evaluate(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        return self._strategy.configure_evaluate(server_round, arrays, config, self._grid.real)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        return self._strategy.aggregate_train(server_round, self._grid.take_replies(replies))

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
        return self._strategy.aggregate_evaluate(server_round, self._grid.take_replies(replies))
