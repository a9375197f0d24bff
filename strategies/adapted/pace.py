"""The length of the segments in which a project's strategy runs.

If no code of the project can influence the next rounds, a message asks for many of them, as usual,
and the strategy gets their replies one round after another.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from logging import INFO
from typing import Any

from flwr.app import ConfigRecord, Message, RecordDict
from msgspec.structs import replace

from ...server_free.messages import RECORD, SegmentRequest, read_request
from ...server_free.support.logs import log
from ..hooks import with_records
from ..run import TrainingRun
from ..startup import StartArguments
from .traits import Traits

ConfigFn = Callable[[int, bool], dict[str, Any]]
"""Returns the config of a round for the training, or if the flag is set for the evaluation."""


@dataclass(slots=True)
class Pace:
    """Sets the length of the segments of one run, and writes their messages.

    Attributes
    ----------
    config : ConfigRecord
        The latest train config.
    config_of : callable, optional
        Supplies the configs of later rounds, if they are not all the same.
    is_ahead : bool
        Whether a segment may go on beyond the round that the strategy has asked for.
    """

    traits: Traits
    training: TrainingRun
    config: ConfigRecord
    config_of: ConfigFn | None
    is_ahead: bool = False

    def choose(self, arguments: StartArguments, by_round: str) -> None:
        """Make segments as long as the project's code allows, and say what prevents long ones."""
        traits, training = self.traits, self.training
        if traits.overridden:
            by_round = f"{traits.name} overrides {', '.join(sorted(traits.overridden))}"
        elif traits.keeps_state(evaluating=False):
            by_round = "the function for the train metrics may change the next config"
        self.is_ahead = not by_round and not training.planner.runtime.sequential
        # Within a segment, all nodes evaluate, and only those that train next have the model.
        is_partial = training.plan.has_idle_nodes or traits.strategy.fraction_evaluate < 1
        waits = traits.evaluates and (is_partial or traits.keeps_state(evaluating=True))
        waits = waits or bool(arguments.evaluate_fn or arguments.should_stop) or not self.is_ahead
        training.scheduler.by_round = not self.is_ahead
        if training.clock:
            training.clock.by_round = bool(by_round)
        training.scheduler.pauses = waits and self.is_ahead
        training.evaluations.waits_for_metrics = waits
        if by_round:  # that code may also begin to evaluate in a later round
            training.evaluations.every = training.planner.settings.evaluate_every or 1
        if training.planner.runtime.deployed and by_round:
            log(INFO, "Each round has a Flower message of its own, as with FedAvg: %s.", by_round)
        elif training.planner.runtime.deployed and waits and arguments.evaluate_every == 1:
            text = (
                "Each round has a Flower message of its own, as with FedAvg, since the server "
                "waits for its evaluation. For fewer: serverless(strategy, evaluate_every=10)."
            )
            log(INFO, "%s", text)

    def go_by_round(self) -> None:
        """Ask the strategy before each further round, since it leaves nodes out."""
        self.is_ahead = False
        self.training.scheduler.by_round = True
        self.training.evaluations.waits_for_metrics = True

    def messages(self, first: int, written: Mapping[int, RecordDict]) -> list[Message]:
        """Return the messages of the segment that begins with ``first``."""
        training, settings = self.training, self.training.planner.settings
        if not self.is_ahead:
            drafts = training.start_segment(first, ConfigRecord())
            return with_records(drafts, written, settings)
        for content in islice(written.values(), 1):  # without a subclass, all get the same
            self.config = content.config_records[settings.configrecord_key]
        drafts = training.start_segment(first, self.config)
        if self.config_of:
            configs = {t: self.config_of(t, False) for t in range(first, training.last + 1)}
            due = training.evaluations.due if training.evaluations.enabled else []
            evaluate = {t: self.config_of(t, True) for t in due}
            for draft in drafts:
                request = read_request(dict(draft.content[RECORD].items()))
                if isinstance(request, SegmentRequest):
                    request = replace(request, train_configs=configs, evaluate_configs=evaluate)
                    draft.content[RECORD] = ConfigRecord(request.to_values())
        return drafts
