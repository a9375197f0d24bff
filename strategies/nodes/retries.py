"""The ServerApp's retry policy: exponential backoff for failing nodes, and when to end the run.

A *pause* here is a node's backoff: the rounds in which it does not call its train function.

A model is missing if its train function fails, or if it has NaN, infinite values or a wrong shape.
The node then tries again. A client whose process has died is started anew. A node whose reply is
invalid is left out, and ``result.failures`` names the field. A few missing models make the training
noisier, not wrong.

A failed training leaves the node's ``private`` layers as they were. With gradient tracking and
exact diffusion, the node passes its model on untrained instead of having none.

- If a round fails at a node and at all its neighbours, the node keeps the model with which it began
  the round, as with FedAvg.
- A node that fails or crashes five times in a row is retried at growing intervals: after rounds 3
  to 7, in rounds 10, 15, 22, 33 and so on. The log names the next attempt, unless that comes before
  the node's next reply. If all active nodes average exactly, as with "complete", it is asked in
  every round, as FedAvg does, and pauses only if it crashes, since others may then wait for it.
- If all nodes fail before any has trained, the run ends at once with ``NoNodesLeft``. In
  Teleportation, eight are enough. The checkpoint of a resumed run then stays as it was.
- So does a run in which no round has succeeded by its end, counting those before a resume.
- If all fail later, none pauses: the run goes on, and warns that the models stay as they are. Only
  five invalid models in a row from all nodes end it, since the training has diverged, and so do
  shapes that the run cannot take (:mod:`.model_form`). It first saves its last good model.

Outside an exact average, a failed attempt shifts the weights of the other nodes by a few per cent,
which later rounds make up for. During a pause, their weights stay equal: the paused node keeps its
slot, or its turns in Teleportation, and passes their models on untrained. It retries earlier if
none of these models was trained. So failed trainings give the same models for any segment length,
in a simulation and in a deployment. With weights by examples, an untrained model has no weight, so
nothing crosses a paused node.

A node that crashes misses the rest of its segment, and the plan excludes it during its pauses. Over
some directed graphs, nodes with many readers then count a little more.

A paused node still evaluates and saves the final model. A checkpoint stores the pauses and the
nodes that were lost in its last segment, so that these nodes return no earlier in a resumed run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from logging import INFO, WARNING

from flwr_gossip.server_free.connectivity.backoff import PATIENCE, Backoff
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.server_free.support.names import node_name

from .messenger import Answers
from .roster import Roster

_ENOUGH_NODES = 8
"""If this many nodes fail before any has trained, the run ends without trying the idle nodes."""


Failing = Mapping[int, Backoff]
"""Node -> its backoff state, for the nodes whose last training has failed."""


@dataclass(slots=True)
class Retries:
    """Tracks the failed trainings of one run."""

    roster: Roster
    has_trained: bool = False
    """True if any node has completed a round in this run."""
    wants_short_segment: bool = False
    """True if the next segment should be short, since a node became absent in the latest one.

    That node is asked to rejoin during the next segment, and can train only afterwards. Two short
    segments never follow each other, or a run with unreliable nodes would mostly wait for orders.
    """
    _is_stalled: bool = False  # no node has completed the latest round
    _invalid: set[int] = field(default_factory=set)  # nodes that last failed with an invalid model
    _failed: set[int] = field(default_factory=set)  # nodes that have failed in this run
    _logged: dict[int, int] = field(default_factory=dict)  # node -> logged end of its pause

    def add_segment(self, plan: Plan, failing: Failing, answers: Answers) -> Failing:
        """Return ``failing``, updated with the successes and failures in a segment's answers."""
        failing = dict(failing)
        trained: set[int] = set()
        failed: set[int] = set()
        was_short = self.wants_short_segment
        self.wants_short_segment = False
        for node in answers.recipients:
            report = answers.reports[node].report if node in answers.reports else Report()
            rounds = report.rounds
            failures = list(report.failed_rounds)
            trained.update(rounds)
            failed.update(failures)
            has_crashed = node not in self.roster.live
            if has_crashed:  # it has missed the rest of the segment
                failures.append(answers.last)
                self.wants_short_segment = not was_short
            if report.trainings.is_invalid:
                self._invalid.add(node)
            elif failures:
                self._invalid.discard(node)
            if rounds:
                failing.pop(node, None)
                if self._logged.pop(node, 0):
                    log(INFO, "%s trains again.", node_name(node))
            for round in failures:
                if not rounds or round > rounds[-1]:
                    backoff = failing.get(node, Backoff())
                    failing[node] = backoff.after_failure(plan, round, has_crashed)
                    self._failed.add(node)
        self.has_trained |= bool(trained)
        if self.has_trained:
            if failed - trained and not self._is_stalled:
                text = "No node has completed round %d. The models stay as they are until one does."
                log(WARNING, text, min(failed - trained))
            self._is_stalled = answers.last not in trained
        return failing

    def is_hopeless(self, failing: Failing) -> bool:
        """Return whether further attempts would only repeat the failures.

        That is so if nodes fail and none has ever trained: the app has a mistake. Also if all keep
        returning invalid models: the training has diverged, and would do so again.
        """
        if self.has_trained:
            return self.roster.live <= self._invalid & _persistent(failing)
        return self.roster.live <= self._failed or len(self._failed) >= _ENOUGH_NODES

    def without_crashing(
        self, failing: Failing, nodes: set[int], first: int, num_rounds: int
    ) -> set[int]:
        """Log new pauses, and return the ``nodes`` that stay in the plan from round ``first`` on.

        Only a crash takes a node out of the plan. Any other pause can begin within a segment, whose
        plan is fixed, so it must not change the plan between two segments either.

        If all ``nodes`` keep failing, none pauses: there is no healthy node that they could harm.
        """
        persistent = _persistent(failing)
        if not persistent or nodes <= persistent:
            return nodes
        paused = {node for node in nodes & persistent if failing[node].paused_until >= first}
        new_pauses = dict({(n, failing[n].paused_until) for n in paused} - self._logged.items())
        for end in sorted(set(new_pauses.values())):
            group = {node for node in new_pauses if new_pauses[node] == end}
            attempt = f"before round {end + 1}" if end < num_rounds else "in the rest of the run"
            text = "%s: %d or more failures in a row, so no further attempt %s."
            level = INFO if group <= self._logged.keys() else WARNING
            log(level, text, node_list(group), PATIENCE, attempt)
        self._logged |= new_pauses
        return nodes - {node for node in paused if failing[node].has_crashed}

    def last_round(self, plan: Plan, failing: Failing, first: int, last: int) -> int:
        """Cap a segment's ``last`` round at the next attempt of a node that has crashed repeatedly.

        If the node crashes again, the others are then not left with a gap in their topology for
        long. A segment also ends when such a node's pause ends, since only the next segment can
        take it back.
        """
        crashing = {node for node, b in failing.items() if b.count > 1 and b.has_crashed}
        ends = (self._logged.get(node, 0) for node in crashing)
        last = min([last, *(end for end in ends if end >= first)])
        nodes = plan.live_in(first) or range(plan.num_nodes)
        if not crashing or crashing.isdisjoint(nodes) or crashing.issuperset(nodes):
            return last
        return next((t for t in range(first, last) if crashing.intersection(plan.active(t))), last)


def _persistent(failing: Failing) -> set[int]:
    return {node for node, backoff in failing.items() if backoff.count >= PATIENCE}
