"""The base class of the proxies that ``serverless(strategy)`` returns to the ServerApp.

A facade remembers the user's options, and creates a decentralized :class:`.ProjectStrategy` for
each run. One subclass for each of Flower's two APIs intercepts the calls that drive the run.
"""

from __future__ import annotations

from typing import Any

from flwr_gossip.server_free.migrations.pickles import restore_in_release, state_of_release
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized

from .project_strategy import ProjectStrategy
from .strategy_info import Setting
from .wrapped_strategy import WrappedStrategy


class Facade:
    """A proxy that forwards attribute reads and writes to the project's strategy.

    ``Gossip(strategy=...)`` and ``Teleportation(strategy=...)`` also return one. That object is
    then the ``planner``, and supplies the topology.
    """

    # Keeps the recorder for strategies with a server from recording this run again.
    records_itself = True
    _strategy: Any
    _arguments: tuple[str | Topology, Options]
    _planner: Decentralized | None

    def __init__(
        self,
        strategy: Any,
        topology: str | Topology,
        options: Options,
        planner: Decentralized | None = None,
    ) -> None:
        vars(self).update(_strategy=strategy, _arguments=(topology, options), _planner=planner)
        self._new_run(Setting())  # validates the arguments early

    @property
    def _label(self) -> str:
        return type(self._planner).__name__ if self._planner else ProjectStrategy.label

    @property
    def _choices(self) -> list[str]:
        """The names of the user's choices beyond a bare ``serverless(strategy)``."""
        topology, options = self._arguments
        if self._planner:
            return [f"{self._label}(...)", *options]
        return [*options] if topology == "complete" else ["topology", *options]

    def _new_run(self, setting: Setting) -> ProjectStrategy:
        """Return a fresh strategy for one run, since the project may have changed attributes."""
        topology, options = self._arguments
        if self._planner is None:
            from flwr_gossip.addons.serverless.server.strategy import Serverless

            return Serverless(self._strategy, setting, topology, options)
        # The log, the run folder and the checkpoint use the class name.
        subclass: type[WrappedStrategy] = type(
            self._label, (WrappedStrategy,), {"label": self._label}
        )
        return subclass(self._strategy, setting, self._planner, options)

    def __getstate__(self) -> dict[str, Any]:
        return state_of_release(vars(self))

    __setstate__ = restore_in_release

    def __getattr__(self, name: str) -> Any:
        if "_strategy" not in vars(self):  # while it is copied or unpickled
            raise AttributeError(name)
        return getattr(self._strategy, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._strategy, name, value)

    def __repr__(self) -> str:
        return f"{self._label}({'strategy=' if self._planner else ''}{self._strategy!r})"
