"""Patches both of Flower's APIs to intercept the call with which an app starts its training.

A trial of ``flwr-gossip compare`` then repeats that call with the strategy that it tests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from inspect import Parameter, signature
from typing import Any, NoReturn
from unittest.mock import patch

from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_gossip.addons.bridge.facade import Facade
from flwr_gossip.addons.bridge.message_api import MessageApiStrategy, start_arguments
from flwr_gossip.addons.bridge.strategy_info import unwrapped
from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.support.patching import wrapped
from flwr_gossip.strategies.strategy import Decentralized

_START_PARAMETERS = [*signature(Strategy.start).parameters][1:]
_DEFAULT_ROUNDS = signature(Strategy.start).parameters["num_rounds"].default


@dataclass(frozen=True)
class Start:
    """The app's call, before anything has run.

    Attributes
    ----------
    strategy
        As the app has it: Flower's, the result of ``serverless``, or Gossip and the like.
    run : callable
        Makes the call with another strategy. It takes a new ``num_rounds``, or None for the app's.
    arguments : dict
        In the message API, the call's arguments by Flower's names.
    is_old : bool
        False for the message API.
    """

    strategy: Any
    num_rounds: int
    run: Callable[[Any, int | None], object]
    arguments: dict[str, Any] = field(default_factory=dict)
    is_old: bool = True


Take = Callable[[Start], NoReturn]
"""Gets the call, and ends the app with an exception."""


@contextmanager
def taking_over(take: Take) -> Iterator[None]:
    """Pass the first training of an app in the block to ``take``, with all patches undone."""
    with ExitStack() as patches:

        def catching(describe: Callable[..., Start]) -> Callable[..., NoReturn]:
            def catch(*args: Any, **kwargs: Any) -> NoReturn:
                patches.close()
                take(describe(*args, **kwargs))

            return catch

        classes: list[type[Any]] = [Strategy, MessageApiStrategy]
        for base in classes:  # grows meanwhile
            classes += [sub for sub in base.__subclasses__() if sub not in classes]
            if "start" in vars(base):
                patches.enter_context(patch.object(base, "start", catching(_message_api)))
        try:
            start_grid, workflow = old.start_grid, old.DefaultWorkflow
        except FlowerVersionError:  # then no app can use the old API either
            yield
            return
        patches.enter_context(wrapped(start_grid, catching(_server)))
        patches.enter_context(patch.object(workflow, "__call__", catching(_workflow)))
        yield


def with_server(strategy: Any) -> Any:
    """Return the strategy inside ``serverless``, Gossip or Teleportation, or else the given one."""
    # Not isinstance: the facade of the old API has the class of its strategy.
    return vars(strategy)["_strategy"] if issubclass(type(strategy), Facade) else strategy


def _message_api(strategy: Any, /, *args: Any, **kwargs: Any) -> Start:
    inner = unwrapped(with_server(strategy))
    if isinstance(inner, Decentralized):  # FedAvg has fewer arguments, so they go by name
        kwargs = dict(zip([*signature(inner.start).parameters], args, strict=False)) | kwargs
        args = ()
        inner = FedAvg()
    # These are for monitoring, and a strategy with a server may not take them.
    parameters = signature(inner.start).parameters
    kwargs = {
        k: v for k, v in kwargs.items() if k in parameters or k not in ("on_round", "should_stop")
    }
    arguments = start_arguments(inner, args, kwargs)
    run = partial(_start, inner, args, kwargs)
    return Start(strategy, arguments.get("num_rounds", _DEFAULT_ROUNDS), run, arguments, False)


def _start(
    app_strategy: Strategy,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    strategy: Any,
    num_rounds: int | None,
) -> object:
    parameters = signature(app_strategy.start).parameters.values()
    named = [p.name for p in parameters if p.kind is Parameter.POSITIONAL_OR_KEYWORD]
    positional = [*named, *_START_PARAMETERS[len(named) :]][: len(args)]
    takes_any = any(p.kind is Parameter.VAR_KEYWORD for p in parameters)
    in_order = list(args)
    by_name = dict(kwargs)
    # If its start has no such argument, it takes part with its own number of rounds.
    if num_rounds and "num_rounds" in positional:
        in_order[positional.index("num_rounds")] = num_rounds
    elif num_rounds and (takes_any or any(p.name == "num_rounds" for p in parameters)):
        by_name["num_rounds"] = num_rounds
    return strategy.start(*in_order, **by_name)


def _server(start_grid: Callable[..., Any], /, **kwargs: Any) -> Start:
    server = kwargs.get("server")
    config = kwargs.get("config") or old.ServerConfig()
    app_strategy = server.strategy if server else kwargs.get("strategy") or old.FedAvg()

    def run(strategy: Any, num_rounds: int | None) -> object:
        changed = {"config": _config(config, num_rounds)}
        if server:
            server.set_strategy(strategy)
        else:
            changed["strategy"] = strategy
        return start_grid(**kwargs | changed)

    return Start(app_strategy, config.num_rounds, run)


def _workflow(workflow: Any, /, grid: Any, context: Any) -> Start:
    def run(strategy: Any, num_rounds: int | None) -> object:
        context.strategy = strategy
        context.config = _config(context.config, num_rounds)
        return workflow(grid, context)

    return Start(context.strategy, context.config.num_rounds, run)


def _config(config: Any, num_rounds: int | None) -> Any:
    return old.ServerConfig(
        num_rounds=num_rounds or config.num_rounds, round_timeout=config.round_timeout
    )
