"""The fixed list of candidates that ``flwr-gossip compare`` runs, with their names and their code.

A candidate is a line that the user could write. The trial and the printed code both come from
:func:`sampling` and :func:`arguments_of`, so the pasted code is the one that was timed.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np

from flwr_gossip.server_free.algorithms.for_devices import num_slots
from flwr_gossip.server_free.plans import auto_period
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.simulation.network.networks import Network

from .values import CONVERTED, OWN, Candidate, Setup, StrategyFacts

_MOST_ACTIVE = 8  # as in ``Teleportation()``
_SERVER_MOMENTUM = 0.5
_ABOUT_EQUAL = 2.0
"""Sites may get equal weight if none has more than this multiple of their mean size."""

_WIDTH = 92


def candidates_for(
    strategy: StrategyFacts, examples: Sequence[float], network: Network, num_nodes: int
) -> list[Candidate]:
    """Return the candidates for a project, its own line first.

    ``examples`` are the sizes of the nodes' data. A wrapper may still refuse the project's strategy
    or options, which only its trial can tell.
    """
    samples = strategy.num_active < num_nodes
    active = min(num_nodes, _MOST_ACTIVE, max(SMALLEST_GROUP, num_nodes // 2))
    if samples:
        active = strategy.num_active

    candidates = [CONVERTED, OWN] if strategy.written else [OWN]
    if strategy.can_add_momentum and not strategy.protection:
        candidates.append(Candidate(active=active, server_momentum=_SERVER_MOMENTUM))
    for codec in ("none", "update:int8"):
        if codec != strategy.step_codec:
            candidates.append(Candidate(wrapper="serverless", codec=codec))
    if strategy.protection not in ("secure", "robust"):  # these rule out its pairs and averages
        candidates.append(Candidate(wrapper="Gossip"))
    if not strategy.can_sample:
        return candidates
    candidates.append(Candidate(wrapper="Teleportation", active=active))

    uplinks = network.rates(np.arange(num_nodes))[0]
    has_devices = network.availability is not None or uplinks.min() < uplinks.max()
    if has_devices and max(examples) <= _ABOUT_EQUAL * fmean(examples):
        slots = active if samples else num_slots(num_nodes)
        candidates.append(Candidate(wrapper="Teleportation.for_devices", active=slots))
    return candidates


def name_of(candidate: Candidate, strategy: StrategyFacts) -> str:
    """Return a short name, such as "Teleportation (4 active)"."""
    if candidate.is_converted:
        return f"{strategy.written} (yours)"
    if candidate.wrapper == "serverless":
        name = f"serverless({strategy.name})"
        return name if candidate.codec == "none" else f"{name} with int8 updates"
    name = "FedAvgM" if candidate.server_momentum else candidate.wrapper or strategy.name
    return f"{name} ({candidate.active} active)" if candidate.active else name


def sampling(strategy: StrategyFacts, candidate: Candidate, setup: Setup) -> dict[str, float]:
    """Return the attributes of a Flower strategy that a trial changes, with their values."""
    fraction_key, min_key = "fraction_train", "min_train_nodes"
    if strategy.is_old:
        fraction_key, min_key = "fraction_fit", "min_fit_clients"
    active = candidate.active or strategy.num_active
    limits = dict.fromkeys(strategy.minimums, setup.least or setup.nodes)
    limits[min_key] = min(active, setup.least or active)
    lowered: dict[str, float] = {
        name: limits[name] for name, value in strategy.minimums.items() if value > limits[name]
    }
    # The minimum, and not the fraction, may have decided how many nodes the project samples.
    if active != strategy.num_active or (min_key in lowered and strategy.can_sample):
        return {fraction_key: fraction_for(active, setup.nodes), **lowered}
    return lowered


def fraction_for(active: int, num_nodes: int) -> float:
    """Return the shortest fraction with which Flower, which rounds down, samples so many nodes."""
    shares = (round((active + 0.2) / num_nodes, digits) for digits in range(1, 12))
    return min(1.0, next(share for share in shares if int(num_nodes * share) == active))


def arguments_of(candidate: Candidate, strategy: StrategyFacts, num_rounds: int) -> dict[str, Any]:
    """Return the arguments of a candidate's wrapper, without the project's ``kept`` options."""
    arguments: dict[str, Any] = {}
    if candidate.active:
        arguments["num_active"] = candidate.active
    if candidate.codec != "none":
        arguments["codec"] = candidate.codec
    is_robust = strategy.protection == "robust"  # that rules out the masks
    if candidate.wrapper == "serverless" and is_robust and "secure" not in strategy.kept:
        arguments["secure"] = False
    if candidate.wrapper == "Gossip":
        # This is its default for the project's rounds. A trial has more, which must not change it.
        period = auto_period(strategy.num_rounds)
        arguments["average_every"] = period
        if period > 1:  # otherwise an evaluate_fn would get an average in every round
            arguments["evaluate_every"] = period
    if candidate.wrapper == "Teleportation.for_devices":
        arguments["evaluate_every"] = num_rounds  # each evaluation takes as long as a round
        if "weighting" not in strategy.kept:
            arguments["weighting"] = "equal"
    return arguments


def code_of(candidate: Candidate, strategy: StrategyFacts, setup: Setup, rounds: int) -> list[str]:
    """Return the lines of code that turn the project's ``strategy`` into the candidate."""
    lines = []
    if strategy.is_stand_in or candidate.server_momentum:
        fraction, package = ("fit", "server") if strategy.is_old else ("train", "serverapp")
        arguments = [f"{name}=strategy.{name}" for name in strategy.given_arguments]
        if strategy.is_stand_in:
            share = fraction_for(strategy.num_active, setup.nodes)
            arguments = [f"fraction_{fraction}={share}", *strategy.stand_in_code]
        if candidate.server_momentum:
            arguments.append(f"server_momentum={candidate.server_momentum}")
        name = "FedAvgM" if candidate.server_momentum else "FedAvg"
        lines += [f"from flwr.{package}.strategy import {name}", *_assignment(name, arguments)]
    if changed := sampling(strategy, candidate, setup):
        names = ", ".join(f"strategy.{name}" for name in changed)
        lines.append(f"{names} = {', '.join(map(repr, changed.values()))}")
    if name := candidate.wrapper:
        options = arguments_of(candidate, strategy, rounds)
        if options.get("average_every") == auto_period(rounds):
            del options["average_every"]
        arguments = [f"{key}={value!r}".replace("'", '"') for key, value in options.items()]
        arguments += [f"{key}={code}" for key, code in strategy.kept.items()]
        inner = "strategy" if name == "serverless" else "strategy=strategy"
        lines.insert(0, f"from flwr_gossip.strategies import {name.partition('.')[0]}")
        lines += _assignment(name, [inner, *arguments])
    return lines or [f"# Your {strategy.name} needs no wrapper, and no other settings."]


def _assignment(name: str, arguments: list[str]) -> list[str]:
    """Return the lines of a call, which break only between its arguments."""
    lines = [f"strategy = {name}({arguments[0]}"]
    for argument in arguments[1:]:
        if len(lines[-1]) + len(argument) > _WIDTH:
            lines[-1:] = [f"{lines[-1]},", f"    {argument}"]
        else:
            lines[-1] += f", {argument}"
    return [*lines[:-1], f"{lines[-1]})"]
