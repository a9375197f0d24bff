"""Builds a run folder's ``config.json`` for a run with a central server, such as FedAvg.

Such baselines are recorded like decentralized runs, so that reports can compare the two.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from flwr_gossip.server_free.arrays.models import Model, num_bytes
from flwr_gossip.server_free.support.versions import plugin_version

from .reader import RunConfig
from .writer import now

RUN_FOLDER = "_run_folder"
"""Attribute of a Flower ``Result`` that was recorded: the path of its run folder."""


def server_run_config(
    strategy: object, model: Model, settings: Mapping[str, Any], **fields: Any
) -> RunConfig:
    """Return the description of a run with a server. Numbers that are not passed are 0.

    ``strategy`` is the strategy or its name, and ``model`` is empty if its size is unknown.
    ``settings`` are the app's run config and the train config. ``fields`` override fields of
    :class:`RunConfig`.
    """
    config = RunConfig(
        version=plugin_version(),
        training="",
        flower_run=None,
        runtime="unknown",
        strategy=_describe_strategy(strategy),
        num_nodes=0,
        num_slots=0,
        num_rounds=0,
        plan_json="",
        nodes=(),
        **model_size(model),
        started=now(),
        hyperparameters=dict(settings),
    )
    return replace(config, **fields)


def model_size(model: Model) -> dict[str, Any]:
    """Return the fields of :class:`RunConfig` that give the size of the model."""
    return {
        "parameters": sum(array.size for array in model.values()),
        "model_bytes": num_bytes(model),
    }


def _describe_strategy(strategy: object) -> dict[str, Any]:
    if isinstance(strategy, str):
        return {"name": strategy, "base": strategy, "description": strategy, "settings": {}}
    name = type(strategy).__name__
    bases = (
        base.__name__ for base in type(strategy).__mro__ if base.__module__.startswith("flwr.")
    )
    options = vars(strategy)
    scalars = {k: v for k, v in options.items() if isinstance(v, bool | int | float | str)}
    return {"name": name, "base": next(bases, name), "description": name, "settings": scalars}
