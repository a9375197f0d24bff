"""Turns a model that a strategy has changed into the form in which the nodes exchange it."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.strategies.values.initial import InitialModel


class Shared(NamedTuple):
    """A model with the signature of the run, and the names under which the nodes hand it out."""

    model: Model
    names: Names


def shared_form(record: ArrayRecord, initial: InitialModel, names: Names) -> Shared:
    """Return a record for the nodes; ``names`` are those of the latest replies.

    It may lack arrays, which the nodes then do not hand out. Raises ``ModelError`` if it has others
    than the run's model, or invalid numbers.
    """
    model = from_record(initial.shared)
    private = from_record(initial.private)
    given = from_record(record)
    places = dict(names) if given.keys() <= dict(names).keys() else {name: name for name in model}
    for outer, array in given.items():
        if outer not in places:
            raise ModelError(f"it has an array {sanitize(outer)!r}, which the nodes' models lack")
        name = places[outer]
        like = private.get(name, model[name])
        if array.shape != like.shape and name not in initial.roles.growing:
            raise ModelError(f"{sanitize(outer)!r} has the shape {array.shape}, not {like.shape}")
        if name not in private:  # each node keeps its own
            is_rounded = like.dtype.kind in "biu" and array.dtype.kind == "f"
            model[name] = np.asarray(np.rint(array) if is_rounded else array, like.dtype)
    if not given:
        raise ModelError("it has no arrays")
    initial.roles.check_values(model, "it")
    pairs = tuple((outer, places[outer]) for outer in given)
    return Shared(model, () if pairs == tuple((name, name) for name in model) else pairs)
