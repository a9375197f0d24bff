"""Formats a candidate strategy of ``flwr-gossip compare``: its name, and the code to paste."""

from __future__ import annotations

from flwr_gossip.server_free.plans import auto_period

from .values import PLAIN, Candidate, StrategyFacts, call_of, fraction_for, sampling

_WIDTH = 92


def name_of(candidate: Candidate, strategy: StrategyFacts, num_nodes: int) -> str:
    """Return a short name, such as "Gossip (groups:8, momentum)"."""
    if candidate.is_converted:
        if strategy.written not in ("", "serverless"):
            return f"{strategy.written} (yours)"
        return f"serverless({strategy.name})"
    mixing, count = candidate.mixing, candidate.active or strategy.num_active
    if mixing is None:
        name = "FedAvgM" if candidate.server_momentum else strategy.name
        details = {
            f"{count} active": bool(candidate.active),
            f"deadline {candidate.deadline_s or 0:g} s": bool(candidate.deadline_s),
            f"at least {candidate.least}": bool(candidate.least) and not candidate.deadline_s,
        }
    else:
        name, arguments = call_of(strategy, candidate, num_nodes)
        details = {
            f"{count} active": name != "Gossip" and strategy.can_sample,
            mixing.topology: count == num_nodes and "topology" in arguments,
            "average_every": "average_every" in arguments,
            "momentum": "momentum" in arguments,
            mixing.codec.removeprefix("update:"): mixing.codec != "none",
            "overlap": mixing.overlap,
            "wait_for": mixing.wait_for < 1,
            "all evaluations": mixing.keeps_evaluations,
        }
    suffix = ", ".join(text for text, applies in details.items() if applies)
    return f"{name} ({suffix})" if suffix else name


def code_of(
    candidate: Candidate, strategy: StrategyFacts, num_nodes: int, rounds: int
) -> list[str]:
    """Return the lines of code that turn the project's ``strategy`` into the candidate.

    They set no deadline, since one that fits the simulated devices may let no real one reply.
    """
    if candidate.is_converted:
        candidate = Candidate(mixing=PLAIN)
    lines = []
    if strategy.is_stand_in or candidate.server_momentum:
        fraction, package = ("fit", "server") if strategy.is_old else ("train", "serverapp")
        arguments = [f"{name}=strategy.{name}" for name in strategy.given_arguments]
        if strategy.is_stand_in:
            share = fraction_for(strategy.num_active, num_nodes)
            arguments = [f"fraction_{fraction}={share}", *strategy.stand_in_code]
        if candidate.server_momentum:
            arguments.append(f"server_momentum={candidate.server_momentum}")
        name = "FedAvgM" if candidate.server_momentum else "FedAvg"
        lines += [f"from flwr.{package}.strategy import {name}", *_assignment(name, arguments)]
    if changed := sampling(strategy, candidate, num_nodes):
        names = ", ".join(f"strategy.{name}" for name in changed)
        lines.append(f"{names} = {', '.join(map(repr, changed.values()))}")
    if candidate.mixing:
        name, options = call_of(strategy, candidate, num_nodes)
        if candidate.mixing.evaluates_at_end:
            options["evaluate_every"] = rounds
        elif candidate.mixing.average_every == auto_period(rounds):
            options["average_every"] = "auto"
        arguments = [f"{key}={value!r}".replace("'", '"') for key, value in options.items()]
        inner = "strategy" if name == "serverless" else "strategy=strategy"
        lines.insert(0, f"from flwr_gossip.strategies import {name.partition('.')[0]}")
        lines += _assignment(name, [inner, *arguments, *strategy.kept_code])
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
