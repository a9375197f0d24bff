"""The length of the segments in which a project's strategy runs.

If no code of the project can influence the next rounds, a message asks for many of them, as usual,
and the strategy gets their replies one round after another.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from logging import INFO
from typing import Any

from ...server_free.plans import Plan
from ...server_free.support.logs import log
from ..loop.start_arguments import StartArguments
from ..run.order import Policy
from ..runtimes.runtime import Runtime
from ..settings import Settings
from .traits import Traits

ConfigFn = Callable[[int, bool], dict[str, Any]]
"""Returns the config of a round for the training, or if the flag is set for the evaluation."""


def why_by_round(traits: Traits) -> str:
    """Return the code of the strategy that may steer each round, or "" if it has none."""
    if traits.overridden:
        return f"{traits.name} overrides {', '.join(sorted(traits.overridden))}"
    if traits.keeps_state(evaluating=False):
        return "the function for the train metrics may change the next config"
    return ""


def policy_for(
    traits: Traits, settings: Settings, plan: Plan, arguments: StartArguments, by_round: bool
) -> Policy:
    """Return the policy with the longest segments that the project's code allows."""
    if by_round:  # that code may also begin to evaluate in a later round
        every = settings.evaluate_every or 1
        return Policy(by_round=True, evaluate_every=every, waits_for_metrics=True)
    # Within a segment, all nodes evaluate, and only those that train next have the model.
    is_partial = plan.has_idle_nodes or traits.strategy.fraction_evaluate < 1
    waits = traits.evaluates and (is_partial or traits.keeps_state(evaluating=True))
    waits = waits or bool(arguments.evaluate_fn or arguments.should_stop)
    return Policy(
        length=settings.rounds_per_message,
        evaluate_every=arguments.evaluate_every,
        pauses=waits,
        waits_for_metrics=waits,
    )


def round_by_round(policy: Policy) -> Policy:
    """Return the policy under which the strategy is asked before each round."""
    return replace(policy, by_round=True, pauses=False, waits_for_metrics=True)


def log_pace(policy: Policy, runtime: Runtime, reason: str) -> None:
    """Say what prevents long segments in a deployment; ``reason`` is that for ``by_round``."""
    if runtime.deployed and reason:
        log(INFO, "Each round has a Flower message of its own, as with FedAvg: %s.", reason)
    elif runtime.deployed and policy.waits_for_metrics and policy.evaluate_every == 1:
        text = (
            "Each round has a Flower message of its own, as with FedAvg, since the server "
            "waits for its evaluation. For fewer: serverless(strategy, evaluate_every=10)."
        )
        log(INFO, "%s", text)
