"""Derives a round's compute and transfer costs on a simulated network from the clients' reports.

A :class:`.Cost` has the bytes to send and an *amount* of training: calls, examples or measured
seconds, as the network's ``compute_per`` says. The clocks multiply it by the device's time per
unit.
"""

from __future__ import annotations

from math import nan

import numpy as np
from flwr.app import Message, MetricRecord

from flwr_gossip.addons.secure.server.unmasked_sums import sum_sizes
from flwr_gossip.addons.secure.sizes import ONLY_ZEROS, SumSizes
from flwr_gossip.server_free.arrays.models import num_bytes
from flwr_gossip.server_free.compression import Codec, coded_bytes
from flwr_gossip.server_free.compression.choco import WHOLE_EVERY
from flwr_gossip.server_free.compression.codec import AUTO, NONE
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.simulation.network.app_timeline import Cost
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.warm_up import WarmUp, call_of
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.replies import Reported
from flwr_gossip.strategies.values.spec import RunSpec


class RoundCosts:
    """Turns the nodes' reports into the costs of their trainings and transfers."""

    def __init__(self, network: Network, spec: RunSpec) -> None:
        self._spec = spec
        self._codec = Codec(NONE if spec.settings.codec == AUTO else spec.settings.codec)
        self._initial = from_record(spec.initial.shared)
        self._compute_per = network.compute_per
        self._unit = Network(compute_per=network.compute_per)  # its times are the costs' amounts
        self._warm_up = WarmUp()

    def guess(self) -> Cost:
        """Return the cost to expect before any training.

        Unless the time is per call, the guessed training time is zero, so all nodes that might
        finish are asked to train.
        """
        coded = coded_bytes(self._initial, self._codec.quantizer, self._spec.initial.roles)
        return Cost(float(self._compute_per == "call"), coded, 0, self._spec.model_bytes)

    def reported(self, answers: Answers, mean_bytes: int, ends_segment: bool) -> dict[int, Cost]:
        """Return node -> the cost of the round that it reports."""
        round = answers.last
        calls = {
            node: call_of(answers.replies[node])._replace(seconds=r.report.trainings.call_s)
            for node, r in answers.reports.items()
            if r.report.trainings.call_s is not None and self._compute_per == "measured"
        }
        seconds = self._warm_up.discounted(calls)
        # With one round per message, clients never send differences. In a deployment they do.
        sends_diffs = self._codec.feeds_back and round % WHOLE_EVERY != 0 and not ends_segment
        costs = {}
        for node, reported in answers.reports.items():
            report = reported.report
            amount = self._amount(round, node, report, answers.replies[node], seconds.get(node, 0))
            model_bytes, slot_bytes = report.model.published
            if model_bytes and (sizes := sum_sizes(self._spec)):
                model_bytes = _update_bytes(sizes, reported)
                if sizes.secure:  # its simulated clients also publish their starting models
                    slot_bytes = len(reported.request.run.plan.algorithm.own) * mean_bytes
            elif sends_diffs:
                model_bytes = self._as_difference(model_bytes, set(report.model.omitted))
            costs[node] = Cost(amount, model_bytes, slot_bytes, mean_bytes)
        return costs

    def _amount(
        self, round: int, node: int, report: Report, reply: Message, call_s: float
    ) -> float:
        """Return the amount of a training, in the unit of the network's ``compute_per``."""
        if report.trainings.call_s is None:
            return 0.0
        metrics = reply.content.metric_records.get("metrics", MetricRecord())
        # A training that has failed reports no examples.
        examples = metrics.get(self._spec.settings.weighted_by_key, nan) if report.rounds else 0
        return float(self._unit.training_seconds(np.array([node]), round, examples, call_s).item())

    def _as_difference(self, model_bytes: int, omitted: set[str]) -> int:
        sent = {name: array for name, array in self._initial.items() if name not in omitted}
        coded = coded_bytes(sent, self._codec.quantizer, self._spec.initial.roles)
        return model_bytes * coded // max(1, num_bytes(sent))


def _update_bytes(sizes: SumSizes, reported: Reported) -> int:
    """Return the size of a node's input to a secure sum."""
    report, round = reported.report, reported.request.last
    if report.trainings.unpublished or not report.rounds:
        return ONLY_ZEROS
    num_planned = len(reported.request.run.plan.row(0, round))
    return max(ONLY_ZEROS + 1, sizes.body_bytes(num_planned, set(report.model.omitted)))
