"""Imports Flower's internal names lazily, trying each module in which a release may have them.

If a name is gone, only the feature that needs it raises ``FlowerVersionError``, or warns.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from inspect import isfunction, signature
from logging import WARNING
from types import FunctionType, ModuleType
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.versions import TESTED_FLOWER, flower_version, plugin_version

# Flower moves its old API into flwr.compat piece by piece, and keeps the names of the modules.
_OLD_TYPES = ("flwr.common", "flwr.compat.common.typing")
_OLD_ARRAYS = ("flwr.common", "flwr.compat.common.parameter")
_OLD_STRATEGIES = ("flwr.server.strategy", "flwr.compat.server.strategy")
_OLD_AVERAGING = ("flwr.server.strategy.aggregate", "flwr.compat.server.strategy.aggregate")
_OLD_SERVER = ("flwr.server.server", "flwr.compat.server.server")
_OLD_CLIENT_APP = ("flwr.client", "flwr.compat.client.app")

PLACES: dict[str, tuple[str, ...]] = {
    # Fallback for these two: the module of the public class that uses the name also imports it.
    "TaskIdentity": ("flwr.supercore.task_identity", Message.__module__),
    "Run": ("flwr.supercore.run", Grid.__module__),
    "Code": _OLD_TYPES,
    "EvaluateRes": _OLD_TYPES,
    "FitRes": _OLD_TYPES,
    "Parameters": _OLD_TYPES,
    "Status": _OLD_TYPES,
    "bytes_to_ndarray": _OLD_ARRAYS,
    "ndarrays_to_parameters": _OLD_ARRAYS,
    "parameters_to_ndarrays": _OLD_ARRAYS,
    "aggregate": _OLD_AVERAGING,
    "aggregate_inplace": _OLD_AVERAGING,
    "aggregate_arrayrecords": ("flwr.serverapp.strategy.strategy_utils",),
    "sample_nodes": ("flwr.serverapp.strategy.strategy_utils",),
    "Strategy": _OLD_STRATEGIES,
    "FedAvg": _OLD_STRATEGIES,
    "FedAvgM": _OLD_STRATEGIES,
    "FedProx": _OLD_STRATEGIES,
    "FaultTolerantFedAvg": _OLD_STRATEGIES,
    "History": ("flwr.server", "flwr.compat.server.history"),
    "Server": ("flwr.server", "flwr.compat.server.server"),
    "ServerConfig": ("flwr.server", "flwr.compat.server.server_config"),
    "SimpleClientManager": ("flwr.server", "flwr.compat.server.client_manager"),
    "GridClientProxy": (
        "flwr.server.compat.grid_client_proxy",
        "flwr.compat.server.grid_client_proxy",
    ),
    "DefaultWorkflow": ("flwr.server.workflow", "flwr.compat.server.workflow"),
    "start_grid": ("flwr.server.compat.app", "flwr.compat.server.app"),
    "run_fl": _OLD_SERVER,
    "_handle_finished_future_after_fit": _OLD_SERVER,
    "start_server": ("flwr.server", "flwr.compat.server.app"),
    "start_client": _OLD_CLIENT_APP,
    "start_numpy_client": _OLD_CLIENT_APP,
    "start_simulation": ("flwr.simulation",),
    "run_simulation": ("flwr.simulation", "flwr.simulation.run_simulation"),
    "build_fab_from_files": ("flwr.cli.build",),
    "install_from_fab": ("flwr.cli.install",),
    "collect_files": ("flwr.cli.build", "flwr.cli.utils"),
    "build_pathspec": ("flwr.cli.build", "flwr.cli.utils"),
    "filter_paths_for_publish": ("flwr.cli.build", "flwr.cli.utils"),
    "get_filtered_fab_paths": ("flwr.cli.build",),
    "NodeStateFactory": ("flwr.supernode.nodestate",),
    "ObjectStoreFactory": ("flwr.supercore.object_store",),
    "FleetHttpClient": ("flwr.supernode.fleet_http_client",),
    "NodeAuthHttpInterceptor": ("flwr.supernode.node_auth_http_interceptor",),
    "GetRunRequest": ("flwr.proto.run_pb2",),
}
"""Each internal name that this package uses -> the modules that may have it, in order."""


def find(name: str) -> Any:
    """Return an internal name of Flower from the first module that has it, else None."""
    for module_name in PLACES[name]:
        internal = getattr(module_at(module_name), name, None)
        if internal is not None:
            return internal
    return None


def find_function(name: str, parameters: list[str]) -> FunctionType | None:
    """Return a function of Flower, or None if it is gone or does not have these parameters."""
    func = find(name)
    return func if isfunction(func) and list(signature(func).parameters) == parameters else None


def require(name: str, feature: str) -> Any:
    """Return an internal of Flower; raise ``FlowerVersionError`` for ``feature`` if it is gone."""
    internal = find(name)
    if internal is None:
        raise missing(full_name(name), feature)
    return internal


def full_name(name: str) -> str:
    """Return the name with its module in the tested releases."""
    return f"{PLACES[name][0]}.{name}"


@cache  # Python searches the disk again for each import that fails
def module_at(name: str) -> ModuleType | None:
    """Return a module of Flower, or None if this release does not have it."""
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise  # the module is there, but the installation is broken
        return None


def missing(name: str, feature: str) -> FlowerVersionError:
    """Return the error for a feature that needs something that Flower has removed or changed."""
    # A coordinator cannot go back, since a newer Flower has migrated its database.
    return FlowerVersionError(
        f"{feature} needs {name}, which Flower {flower_version()} has removed or changed. Upgrade "
        f"flwr-gossip (this is {plugin_version()}). Simulations can also run in a separate "
        f"environment with a tested release, flwr{TESTED_FLOWER}."
    )


@cache
def warn_missing(name: str, feature: str) -> None:
    """Log the text of :func:`missing` once, for a feature without which a run can go on."""
    log(WARNING, "%s", missing(name, feature))


def is_flowers(instance: object, name: str) -> bool:
    """Return True for an instance of a class of Flower with this name, in whichever module."""
    return any(
        base.__name__ == name and base.__module__.startswith("flwr.")
        for base in type(instance).__mro__
    )
