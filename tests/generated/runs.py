"""Runs a recipe with plain Flower or without a server, and finds the first difference."""

import random
import threading
from collections import defaultdict
from contextlib import ExitStack

import numpy as np

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import serverless
from support.apps import by_flower, over_grpc, peers
from support.secure_stage import own_peers

from . import message_api, old_api
from .clients import Clients
from .decisions import Decisions, EarlyStop

TOLERANCE = {"float64": 1e-9, "float32": 1e-4}


class SuperNodes(InProcessGrid):
    """A node takes no second message while it works on one, as a SuperNode."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._busy = defaultdict(threading.Lock)

    def call(self, message):
        with self._busy[message.metadata.dst_node_id]:
            return super().call(message)


def observe(recipe, carrier):
    """Return all that the strategy, the clients and the caller see in a run.

    ``carrier`` is "flower" for a run with a server, or "simulation", "peers", "messages" or
    "masks". Only the last has peers with TLS, which masks need.
    """
    api = old_api if recipe.api == "old" else message_api
    decisions = Decisions(recipe)
    clients = Clients(recipe)
    has_server = carrier == "flower"
    app = clients.app([] if has_server else [gossip_mod])
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        options = {}
        if carrier in ("peers", "messages", "masks"):
            start = own_peers if carrier == "masks" else peers
            options = over_grpc(stack.enter_context(start(recipe.nodes)))
            options["max_workers"] *= recipe.nodes  # a message that waits holds up no other node
        if carrier == "messages":
            stack.enter_context(by_flower())
        grid = stack.enter_context(SuperNodes(app, recipe.nodes, **options))
        random.seed(recipe.seed)
        try:
            result = api.run(decisions, grid, (lambda one: one) if has_server else serverless)
        except EarlyStop as stop:
            result = str(stop)
        next_draw = random.random()
    # The run and its peers are gone, but what the strategy has kept must still be readable.
    kept = decisions.kept | ({} if decisions.best is None else {"best": decisions.best})
    return {
        "clients": dict(sorted(clients.calls.items())),
        "strategy": decisions.calls,
        "result": result,
        "kept": {name: api.model_of(model) for name, model in kept.items()},
        "next draw": next_draw,
    }


def difference(found, wanted, tolerance, path=""):
    """Return the first place at which two nested values differ, or ""."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        if found.keys() != wanted.keys():
            return f"{path} has the keys {list(found)}, with Flower {list(wanted)}"
        pairs = [(key, found[key], wanted[key]) for key in wanted]
    elif isinstance(wanted, list | tuple) and isinstance(found, list | tuple):
        pairs = list(zip(range(len(wanted)), found, wanted, strict=False))
    else:
        is_same = _is_same(found, wanted, tolerance)
        return "" if is_same else f"{path} is {found!r}, with Flower {wanted!r}"
    for key, ours, theirs in pairs:
        if text := difference(ours, theirs, tolerance, f"{path}[{key!r}]"):
            return text
    if len(found) != len(wanted):
        more = max(found, wanted, key=len)[len(pairs)]
        return f"{path} has {len(found)} items, with Flower {len(wanted)}; the next is {more!r}"
    return ""


def _is_same(found, wanted, tolerance):
    if isinstance(wanted, np.ndarray):
        is_alike = type(found) is np.ndarray and found.shape == wanted.shape
        if not is_alike or found.dtype != wanted.dtype:
            return False
        return np.allclose(found, wanted, rtol=tolerance, atol=tolerance)
    if isinstance(wanted, float):
        return isinstance(found, float) and np.isclose(found, wanted, tolerance, tolerance)
    return type(found) is type(wanted) and found == wanted


def compare(recipe, carrier):
    """Return the first difference between a run with this carrier and one with a server, or ""."""
    wanted = observe(recipe, "flower")
    try:
        found = observe(recipe, carrier)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    if recipe.form == "widens at some sites":
        found, wanted = _in_float32(found), _in_float32(wanted)
    return difference(found, wanted, TOLERANCE[recipe.dtype])


def _in_float32(value):
    """Hide which floats a run has: Flower's mean has those of the reply that it adds first."""
    if isinstance(value, dict):
        return {key: _in_float32(one) for key, one in value.items() if key != "bytes"}
    if isinstance(value, list | tuple):
        return [_in_float32(one) for one in value]
    if isinstance(value, np.ndarray):
        return value.astype(np.float32) if value.dtype == np.float64 else value
    return "float32" if value == "float64" else value


def smallest(recipe, carrier):
    """Return a recipe that still differs, but does not without any one of its features."""
    for simpler in recipe.simpler():
        if compare(simpler, carrier):
            return smallest(simpler, carrier)
    return recipe
