"""The fourth phase of a segment: collects what the nodes' answers say about the run.

:class:`Checks` ends a run that cannot go on, and :func:`adapt` fits the next order to what the
nodes have measured.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from logging import WARNING

from flwr_gossip.server_free.algorithms.registry import warn_of_bias
from flwr_gossip.server_free.errors import (
    CheckpointError,
    GossipError,
    ModelError,
    NoNodesLeft,
    PeerUnreachable,
)
from flwr_gossip.server_free.messages import FROM_SCRATCH, MIXER_FAILED
from flwr_gossip.server_free.plans import occupied_slots
from flwr_gossip.server_free.runs.verdict import Verdict
from flwr_gossip.server_free.support.logs import log, warn_once
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.model_form import Fit
from flwr_gossip.strategies.planning.initial_model import is_needed_after
from flwr_gossip.strategies.planning.partitioning import next_cutting
from flwr_gossip.strategies.records.provenance import Provenance, lacks_examples
from flwr_gossip.strategies.values.order import SegmentOrder
from flwr_gossip.strategies.values.outcome import (
    ModelChange,
    NodeChange,
    ProgressChange,
)

from .preparation import check_connections
from .training_run import TrainingRun

_NO_SUCCESS = "no round has succeeded"


class Checks:
    """Follows the nodes' failures in one run, and raises if they leave it no useful result."""

    def __init__(self, run: TrainingRun) -> None:
        self.run = run
        self._provenance = Provenance(run.roster, run.runtime)
        self._fit = Fit(run.spec.resumed)
        self._warned: set[str] = set()

    def add_rounds(self, ended: EndedRounds) -> None:
        """Record who has trained the rounds that have ended in the running segment."""
        self.run.apply(self._provenance.add_rounds(self.run.spec, ended))

    def add_answers(self, order: SegmentOrder, answers: Answers, is_repeated: bool) -> None:
        """Record the failures in an order, which ``is_repeated`` if the model has a new form."""
        run, state, retries = self.run, self.run.state, self.run.planner.retries
        check_connections(run)  # each node's first order brings the results of its probes
        if order.first == run.spec.resumed + 1:
            check_resumed(run, answers, occupied_slots(state.plan, order.first))
        if not retries.has_trained:
            _check_travelling(run, answers)
        if state.plan.mixer:
            _check_mixer(run, answers)
        run.apply(NodeChange(failing=retries.add_segment(state.plan, state.failing, answers)))
        run.apply(self._provenance.add_segment(run.spec, state, order, answers))
        reports = {node: reported.report for node, reported in answers.reports.items()}
        self._fit.add(reports, answers.fitted, answers.misfit, run.spec.initial.roles)
        has_model = answers.new_form or any(order.first in r.rounds for r in reports.values())
        if is_repeated and order.first > 1 and not has_model:  # none has the former one either
            run.roster.give_up(f"no node has completed round {order.first} with the new arrays")

    def check_nodes(self, fetch_model: Callable[[], None]) -> None:
        """Raise ``ModelError`` or ``NoNodesLeft`` if the run cannot go on with these nodes.

        If their replies are the cause, ``fetch_model`` first brings the model to the ServerApp.
        """
        run, state, retries = self.run, self.run.state, self.run.planner.retries
        if reason := run.checkpointer.why_refused():
            self._keep_good_model(fetch_model)
            raise NoNodesLeft(reason)
        is_hopeless = retries.is_hopeless(state.failing)
        if why := self._fit.why_stop(state.is_over, is_hopeless or len(run.roster.live) == 1):
            self._keep_good_model(fetch_model)
            raise ModelError(why)
        if is_hopeless:
            if retries.has_trained:
                self._keep_good_model(fetch_model)
                run.roster.give_up("all nodes keep returning invalid models")
            since = " since the resume" if run.spec.resumed else ""
            # Later rounds only repeat a node's first failure.
            run.roster.give_up(_NO_SUCCESS + since, by_first_failure=True)
        if state.is_over and state.plan.topology.spec == "alone":
            # A node that has never trained must not present the initial arrays as its result.
            untrained = [node for node, backoff in state.failing.items() if backoff.since == 1]
            run.roster.leave_out(untrained)
        run.roster.check_alive()
        if state.is_over:
            self.check_trained()
            if state.failing and not (retries.has_trained or any(state.num_trained.values())):
                run.roster.give_up(_NO_SUCCESS, by_first_failure=True)

    def _keep_good_model(self, fetch_model: Callable[[], None]) -> None:
        """Make the last model that fits the run's result."""
        run, fitted = self.run, self._fit.round
        if not fitted:
            return
        with suppress(GossipError):  # the cause of the end matters more
            fetch_model()
        served = run.state.served
        if served and served.round > fitted:  # the later rounds have left it as it was
            run.apply(ModelChange(served=replace(served, round=fitted)))

    def check_trained(self) -> None:
        """Raise ``NoNodesLeft`` if no training has counted, before any site saves a model."""
        run = self.run
        reasons = [addon.why_untrained(run.state) for addon in run.addons]
        if run.spec.weighs_by_default and lacks_examples(run.state):
            reasons.append(
                f"the train metric {run.spec.settings.weighted_by_key!r} is 0 at all nodes, so no "
                "training has counted. Return the number of examples, or write weighting='equal'."
            )
        for reason in filter(None, reasons):
            verdict = Verdict(is_untrained=True, is_secure=bool(run.spec.settings.secure))
            run.apply(ProgressChange(verdict=verdict))
            raise NoNodesLeft(reason)

    def check_exchange(self) -> None:
        """Warn if no model was exchanged so far, and raise ``PeerUnreachable`` if the run is over.

        Before the end, the nodes may still get a connection.
        """
        run, state = self.run, self.run.state
        if advice := self._provenance.why_no_exchange(run.spec, state.result):
            if state.is_over:
                run.apply(ProgressChange(verdict=Verdict(no_exchange=True)))
                raise PeerUnreachable(f"{state.result.verdict} {advice}")
            text = "No model was exchanged so far; without one the run will fail. %s"
            warn_once(self._warned, "no exchange", text, advice)
        has_gaps = state.result.missing_models or len(run.roster.live) < state.plan.num_nodes
        if has_gaps and "bias" not in self._warned:
            self._warned.add("bias")
            warn_of_bias(state.plan.algorithm)

    def verdict(self, num_compared: int) -> Verdict:
        """Return the verdict on a run that has ended with so many models to compare."""
        return self._provenance.verdict(
            self.run.spec, self.run.state, self.run.answers, num_compared
        )


def adapt(run: TrainingRun, first: int, answers: Answers) -> None:
    """Adapt all-reduce parts, codec and plan to this segment's measured sizes and times."""
    last = answers.last
    run.apply(ModelChange(needs_initial=is_needed_after(run.spec, run.state.plan, answers)))
    reports = [reported.report for reported in answers.reports.values()]
    run.codecs.update_sizes(last, reports)
    bandwidth = run.runtime.line_rate()
    if cuttings := next_cutting(run.spec, run.state.cuttings, last, reports, bandwidth):
        run.apply(ModelChange(cuttings=cuttings))  # simulations use these only to count traffic
    run.apply(*run.runtime.time.end_segment(run.state.plan, answers, run.codecs))
    if not run.state.is_over:
        measured = run.runtime.time.measured(answers, run.codecs)
        run.apply(ModelChange(codecs=run.codecs.update(last + 1, measured)))
        if run.state.plan.algorithm.uses_speeds:
            plan = run.runtime.time.with_speeds(run.state.plan, first, answers)
            run.apply(ProgressChange(plan=plan))


def check_resumed(run: TrainingRun, answers: Answers, readers: Collection[int]) -> None:
    """Raise ``CheckpointError`` if no peer has a model of the round to resume from.

    ``answers`` belong to the first order in which the slots ``readers`` have mixed that round. If
    some models are missing, the others replace them, as in any round. If all are missing, the run
    would silently restart from the initial arrays.
    """
    resumed = run.spec.resumed
    reset = {entry.reader_slot for entry in answers.missing if entry.used == FROM_SCRATCH}
    if not (resumed and reset and reset.issuperset(readers)):
        return
    advice = "Restore the folder 'peer' in the checkpoint from a copy, or start a new run."
    if run.runtime.deployed:
        advice = "Start the peers with the stores that they had, or start a new run."
    raise CheckpointError(
        f"no peer has a model of round {resumed} any more: {answers.missing[0].reason}. {advice}"
    )


def _check_mixer(run: TrainingRun, answers: Answers) -> None:
    """Raise ``NoNodesLeft`` if the first call of the mixer has failed at all nodes."""
    reports = [reported.report for reported in answers.reports.values()]
    failures = [failure for report in reports for failure in report.failed_rounds.items()]
    failed = {round for round, reason in failures if reason.startswith(MIXER_FAILED)}
    failed.difference_update(*(report.rounds for report in reports))
    if 2 in failed:
        run.roster.give_up("the mixer has failed at all nodes", by_first_failure=True)


def _check_travelling(run: TrainingRun, answers: Answers) -> None:
    """Warn of names in ``travelling`` that no training of a segment has returned."""
    trained = [r.report for r in answers.reports.values() if r.report.rounds]
    for name in run.spec.settings.travelling if trained else ():
        if not any(name in report.trainings.travelled for report in trained):
            text = (
                "travelling has %r, but so far no train function has returned an ArrayRecord "
                "of that name. Return one beside the model, or correct the name."
            )
            log(WARNING, text, name)
