"""``--strategy``: the choice among ``serverless``, ``Gossip`` and ``Teleportation``.

A project is first converted as without the flag. Then its calls of the three are rewritten, so a
new conversion and a change of mind take the same steps.
"""

from __future__ import annotations

import ast
from contextlib import suppress
from itertools import pairwise
from typing import Any

from ...server_free.errors import PlanError
from ...server_free.options import Place, refuse
from .conversion import Conversion
from .obstacles import judge_plan, strategy_places
from .scripts.script_project import APP
from .source.modules import CHOICES, Module, Node, usual_name

SERVERLESS = "serverless"

_IN_ORDER = {
    SERVERLESS: ["strategy"],
    "Gossip": ["topology"],
    "Teleportation": ["num_active", "topology"],
}
_OF_FEDAVG = (
    *("fraction_evaluate", "weighted_by_key", "arrayrecord_key", "configrecord_key"),
    *("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn"),
)
_PROTECTING = ("secure", "robust", "max_epsilon")

_BY_HAND = "--strategy changes only a project's plain calls of one of the three strategies."
_WEIGHTS = (
    'With {}, all nodes count alike. To weight them by their examples, add weighting="examples".'
)
_OWN_WEIGHTS = (
    'serverless weights the nodes as your strategy does, unless it has weighting="equal".'
)
_ACTIVE = (
    "Teleportation activates as many nodes as your strategy samples. If it does not sample, these "
    "are 8, or all if there are fewer. num_active=... sets another number."
)


def choose(conversion: Conversion, wanted: str | None) -> None:
    """Plan to give a converted project the ``wanted`` strategy, and note which one it then has."""
    app = conversion.folder / f"{APP}.py"
    paths = [one.path for one in conversion.code.module.values()] if conversion.code else []
    texts = {
        path: conversion.text(path)
        for path in dict.fromkeys([*paths, app])
        if path in conversion.changes or path.exists()
    }
    modules = [Module(path, text) for path, text in texts.items() if "flwr_gossip" in text]
    uses = {
        node: (module, name)
        for module in modules
        for node in module.nodes
        if (name := CHOICES.get(module.full_name(node)))
    }
    # What a script gives to Flower's function runs as it is.
    own = [name for module, name in uses.values() if module.path != app]
    conversion.strategies = sorted(set(own or (name for _, name in uses.values())))
    if not wanted:
        return
    if not uses:
        advice = f"{_BY_HAND} This project has none, so write {wanted}(strategy=...) by hand."
        conversion.obstacles[advice].append(str(conversion.folder))
    for node, (module, name) in uses.items():
        call = module.enclosing(node)[0]
        if name == wanted:
            continue
        if _is_plain(module, call, node, wanted) and not conversion.strategies[1:]:
            _switch(module, call, name, wanted, conversion)  # type: ignore[arg-type]
        else:
            advice = f"{_BY_HAND} Write {wanted} here by hand."
            conversion.obstacles[advice].append(module.place(node, conversion.folder))
    for module in modules:
        if (text := module.edited()) != module.text:
            conversion.write(module.path, text)
    if wanted != SERVERLESS and conversion.strategies != [wanted] and conversion.code:
        judge_plan(conversion.code, conversion, wanted)
    conversion.strategies = [wanted]


def _is_plain(module: Module, call: ast.AST, function: ast.AST, wanted: str) -> bool:
    """Return True for a call whose arguments have known names, if the name ``wanted`` is free."""
    return (
        isinstance(call, ast.Call)
        and call.func is function
        and (
            wanted not in module.mentioned_names() or module.full_name(ast.Name(wanted)) in CHOICES
        )
        and len(call.args) <= len(_IN_ORDER[CHOICES[module.full_name(function)]])
        and not any(isinstance(one, ast.Starred) for one in call.args)
    )


def _switch(module: Module, call: ast.Call, name: str, wanted: str, conversion: Conversion) -> None:
    """Turn a call of ``name`` into one of ``wanted``, with the arguments that apply to it."""
    place = module.place(call, conversion.folder)
    items: dict[str, Any] = dict(zip(_IN_ORDER[name], call.args, strict=False))
    items |= {one.arg or ast.unparse(one): one for one in call.keywords}
    gains_strategy = wanted == SERVERLESS and "strategy" not in items
    moved = [key for key in items if key in _OF_FEDAVG and gains_strategy]
    dropped = _refused(items, wanted)
    for key, reason in dropped.items():
        if key in _PROTECTING:
            advice = f"{wanted} cannot keep {key}, which must not get lost: {reason}"
            conversion.obstacles[advice].append(place)
        conversion.notes[f"{_text(module, key, items[key])} is removed: {reason}"].append(place)
    kept = {key: one for key, one in items.items() if key not in (*moved, *dropped)}
    if "weighting" not in items and SERVERLESS in (name, wanted):
        advice = _OWN_WEIGHTS if wanted == SERVERLESS else _WEIGHTS.format(wanted)
        conversion.notes[advice].append(place)
    if wanted == "Teleportation":
        sizes = " The topology now connects only those." * ("topology" in kept)
        conversion.notes[_ACTIVE + sizes].append(place)

    first = []
    if gains_strategy:
        arguments = ", ".join(_text(module, key, items[key]) for key in moved)
        first = [f"{_fedavg(module, call, conversion)}({arguments})"]
    _rename(module, call.func, wanted)
    _keep_arguments(module, call, list(items.values()), list(kept.values()), first)
    for index, (key, item) in enumerate(kept.items()):
        start = module.span(item)[0]
        if not isinstance(item, ast.keyword):
            module.replace(start, start, f"{key}=")
        elif (index, key, wanted) == (0, "strategy", SERVERLESS):
            module.replace(start, module.text.index("=", start) + 1, "")


def _refused(items: dict[str, Any], wanted: str) -> dict[str, str]:
    """Return argument -> reason, for those that ``wanted`` does not take.

    Options that are no literals stay, and the run checks them.
    """
    values = {}
    for key, item in items.items():
        with suppress(ValueError, TypeError):
            if value := ast.literal_eval(item.value if isinstance(item, ast.keyword) else item):
                values[key] = value
    found = {"num_active": "only Teleportation has it."}
    if values.get("topology") == "auto":
        found["topology"] = "only Gossip has this value."
    if wanted != SERVERLESS and "strategy" in items:
        found["wait_for"] = f"{wanted} cannot have it together with your strategy."
    for key, value in values.items() if wanted == "Teleportation" else ():
        if key == "topology":
            reason = _error(values | {"Teleportation's topology": value})
        else:
            reason = _error({key: value}, Place.TELEPORTATION)
        if reason and not _error({key: value}):
            found[key] = reason
    return {key: found[key] for key in items if key in found}


def _error(options: dict[str, Any], *places: Place) -> str:
    try:
        refuse(options, *places)
    except PlanError as error:
        return str(error)
    return ""


def _text(module: Module, key: str, item: Node) -> str:
    start, end = module.span(item)
    return ("" if isinstance(item, ast.keyword) else f"{key}=") + module.text[start:end]


def _fedavg(module: Module, call: ast.Call, conversion: Conversion) -> str:
    """Import the FedAvg of the project's API, and return its name."""
    places = strategy_places(conversion.code) if conversion.code else []
    is_started = any(ast.unparse(one.func).endswith(".start") for one, _ in places)
    return module.import_fedavg("serverapp" if is_started else "server", call)


def _rename(module: Module, function: ast.expr, wanted: str) -> None:
    """Put ``wanted`` in place of a strategy's name, also in the imports."""
    start, end = module.span(function)
    if isinstance(function, ast.Attribute):
        module.replace(end - len(function.attr), end, wanted)
        return
    module.replace(start, end, wanted)
    for node in module.nodes:
        if isinstance(node, ast.ImportFrom):
            names = [
                wanted if usual_name(f"{node.module}.{one.name}") in CHOICES else ast.unparse(one)
                for one in node.names
            ]
            if wanted in names:
                text = f",{module.space_before(node.names[0])}".join(dict.fromkeys(names))
                module.replace(module.span(node.names[0])[0], module.span(node.names[-1])[1], text)


def _keep_arguments(
    module: Module, call: ast.Call, items: list[Node], kept: list[Node], first: list[str]
) -> None:
    """Remove the ``items`` of a call that are not ``kept``, and put the text ``first`` before."""
    if not kept:
        module.replace(module.span(call.func)[1], module.span(call)[1], f"({''.join(first)})")
        return
    start = module.span(items[0])[0]
    for text in first:
        module.replace(start, start, f"{text},{module.space_before(items[0])}")
    for item, after in pairwise(items[: items.index(kept[-1]) + 1]):
        if item not in kept:
            module.replace(module.span(item)[0], module.span(after)[0], "")
    module.replace(module.span(kept[-1])[1], module.span(items[-1])[1], "")
