"""The base class of the objects that stand in for a project's strategy."""

from __future__ import annotations

from logging import WARNING
from typing import Any
from weakref import WeakSet

from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.assembly import serverless_run
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized

from .project_strategy import ProjectStrategy
from .strategy_info import Setting
from .wrapped_strategy import WrappedStrategy

_TRAINED: WeakSet[Any] = WeakSet()
"""The strategy objects with an optimizer that have had a run."""


class Facade:
    """Base class of what ``serverless`` returns: its attributes are those of the strategy.

    With a ``planner``, it is what ``Gossip(strategy=...)`` or ``Teleportation(strategy=...)``
    returns. The topology is then the planner's.
    """

    records_itself = True
    _strategy: Any
    _arguments: tuple[str | Topology, Options]
    _planner: Decentralized | None = None  # pickles of earlier versions lack it

    def __init__(
        self,
        strategy: Any,
        topology: str | Topology,
        options: Options,
        planner: Decentralized | None = None,
    ) -> None:
        vars(self).update(_strategy=strategy, _arguments=(topology, options), _planner=planner)
        self._new_run(Setting())  # reports mistakes at once

    @property
    def _label(self) -> str:
        return type(self._planner).__name__ if self._planner else ProjectStrategy.label

    @property
    def _choices(self) -> list[str]:
        """The names of all that the user has chosen beyond a plain ``serverless(strategy)``."""
        topology, options = self._arguments
        if self._planner:
            return [f"{self._label}(...)", *options]
        return [*options] if topology == "complete" else ["topology", *options]

    def _new_run(self, setting: Setting) -> ProjectStrategy:
        topology, options = self._arguments
        if self._planner is None:
            run: ProjectStrategy = serverless_run(self._strategy, setting, topology, options)
            return run
        # The log, the run folder and the checkpoint go by the name of the class.
        named: type[WrappedStrategy] = type(self._label, (WrappedStrategy,), {"label": self._label})
        return named(self._strategy, setting, self._planner, options)

    def _next_run(self, setting: Setting) -> ProjectStrategy:
        """Return the strategy for one run; the project may have changed attributes before it."""
        run = self._new_run(setting)
        if run.optimizer and run.strategy_info.strategy in _TRAINED and not run.settings.resume:
            text = (
                "%s is started again, but the state of its optimizer ended with the previous run, "
                "unlike at a server. To keep it, train all rounds in one run."
            )
            log(WARNING, text, run.strategy_info.name)
        if run.optimizer and not run.settings.rehearsal:
            _TRAINED.add(run.strategy_info.strategy)
        return run

    def __getattr__(self, name: str) -> Any:
        if "_strategy" not in vars(self):  # while it is copied or unpickled
            raise AttributeError(name)
        return getattr(self._strategy, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._strategy, name, value)

    def __repr__(self) -> str:
        return f"{self._label}({'strategy=' if self._planner else ''}{self._strategy!r})"
