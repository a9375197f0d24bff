"""Validates a model that a user's strategy has changed, and converts it for upload to the nodes.

The nodes exchange models with the array names and dtypes of the run's initial model.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import Model, Signature, signature
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.initial import InitialModel


class Shared(NamedTuple):
    """A model with the run's signature, and the array names under which user code gets it."""

    model: Model
    names: Names


def needed_shapes(record: ArrayRecord, run: TrainingRun) -> Signature:
    """Return a record's arrays if the run must take them as its form; else return none.

    Raises ``ModelError`` if the nodes cannot get the record in either way.
    """
    spec, layout = run.spec, run.state.layout(run.spec)
    try:
        shared_form(record, spec.initial, run.state.names)
    except ModelError:
        is_free = layout.follows_later and layout.follows_shapes and run.state.last and record
        if not is_free or spec.settings.method.steps_after_mixing:
            raise
        shapes = signature(from_record(record))
        shared_form(record, spec.initial.reshaped(shapes, spec.settings), ())
        return shapes
    return ()


def shared_form(record: ArrayRecord, initial: InitialModel, names: Names) -> Shared:
    """Convert a record for the nodes; ``names`` maps the latest replies' names to the run's.

    The record may omit arrays, which user code then does not get. Raises ``ModelError`` if it has
    arrays that the run's model lacks, or invalid numbers.
    """
    model = from_record(initial.shared)
    private = from_record(initial.private)
    arrays = from_record(record)
    run_names = (
        dict(names) if arrays.keys() <= dict(names).keys() else {name: name for name in model}
    )
    for user_name, array in arrays.items():
        if user_name not in run_names:
            raise ModelError(
                f"it has an array {sanitize(user_name)!r}, which the nodes' models lack"
            )
        name = run_names[user_name]
        template = private.get(name, model[name])
        if array.shape != template.shape and name not in initial.roles.growing:
            raise ModelError(
                f"{sanitize(user_name)!r} has the shape {array.shape}, not {template.shape}"
            )
        if name not in private:  # each node keeps its private arrays
            is_rounded = template.dtype.kind in "biu" and array.dtype.kind == "f"
            model[name] = np.asarray(np.rint(array) if is_rounded else array, template.dtype)
    if not arrays:
        raise ModelError("it has no arrays")
    initial.roles.check_values(model, "it")
    pairs = tuple((key, run_names[key]) for key in arrays)
    return Shared(model, () if pairs == tuple((name, name) for name in model) else pairs)
