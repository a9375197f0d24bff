"""Decides from the nodes' reports whether the model takes other shapes or wider floats.

FedAvg accepts any arrays on which the replies agree. Here, peers and clients need a model's *form*,
its shapes and dtypes, before it is sent. So a node whose reply has another form keeps that reply,
and reports the form; see :mod:`flwr_gossip.clients.user.kept_calls`. One rule holds in each round:

- If any model has counted as it was returned, the form stays. Wider replies are then rounded, and
  those with other shapes are failures.
- Otherwise the run repeats the round with the new form, without a second call of a train function.
  The nodes must agree on the shapes, and each array gets the widest dtype of any node.
- If the run cannot do that (:class:`.ArrayLayout` says when), it stops with its last good model.
  But a single faulty node must not end it, so a round's only such reply counts as a failure, until
  that has happened in five rounds since the last model that fitted, or in two by the run's end.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from flwr_gossip.server_free.arrays.layouts import broadcasts, is_wider
from flwr_gossip.server_free.arrays.models import Signature, TensorSpec
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.connectivity.backoff import PATIENCE
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import RunSetup
from flwr_gossip.server_free.support.logs import format_list, node_list, sanitize
from flwr_gossip.server_free.support.names import node_name

_MAX_GROUPS = 4


class NewForm(NamedTuple):
    """The form with which ``round`` is repeated: other ``shapes``, or else ``wider`` dtypes."""

    round: int
    shapes: Signature
    wider: Mapping[str, str]


class Misfit(NamedTuple):
    """The cause for which a run cannot go on with the replies from ``round`` on."""

    round: int
    cause: str
    failed: tuple[int, ...] = ()
    """The round of each such reply, if the nodes have counted them as failures and gone on."""


@dataclass(slots=True)
class Fit:
    """Tracks the replies after ``round``, the last round in which a model has fitted."""

    round: int
    _misfits: list[Misfit] = field(default_factory=list)
    _log_zero: str = ""  # says who has brought -inf into the model
    _is_invalid: bool = False  # all failures of a later order were invalid models

    def add(
        self, reports: Mapping[int, Report], fitted: int, misfit: Misfit | None, roles: Roles
    ) -> None:
        """Record the reports on an order, and what :func:`judge` has found in them."""
        log_zero = _log_zero_in(reports, fitted, roles)
        if fitted > self.round:
            self.round, self._misfits, self._is_invalid = fitted, [], False
            self._log_zero = self._log_zero if log_zero else ""
        self._log_zero = self._log_zero or log_zero
        if misfit and misfit.round > self.round:
            self._misfits.append(misfit)
        failed = [r for r in reports.values() if max(r.failed_rounds, default=0) > self.round]
        self._is_invalid |= bool(failed) and all(r.trainings.is_invalid for r in failed)

    def why_stop(self, is_over: bool, has_no_other_node: bool) -> str:
        """Return why the run must stop with the model of ``round``, or "".

        ``has_no_other_node`` means that no further node could return a model that fits.
        """
        if self._misfits:
            rounds = [round for misfit in self._misfits for round in misfit.failed]
            is_lone = all(m.failed for m in self._misfits) and len(set(rounds)) == len(rounds)
            if is_lone and not has_no_other_node and len(rounds) < (2 if is_over else PATIENCE):
                return ""
            first = self._misfits[0]
            return f"no node's reply of round {first.round} fits the model: {first.cause}"
        if self._log_zero and self._is_invalid and (is_over or has_no_other_node):
            return (
                f"the training has returned only invalid models after round {self.round}. "
                f"{self._log_zero}, which the mean keeps as the logarithm of zero. If that is not "
                "intended, lower the learning rate or clip gradients, and start a new run."
            )
        return ""


def _log_zero_in(reports: Mapping[int, Report], round: int, roles: Roles) -> str:
    """Describe the replies of ``round`` that have counted with -inf; "" if there are none."""
    arrays = {
        node: names
        for node, report in sorted(reports.items())
        if report.rounds[-1:] == [round] and report.model.returned is not None
        if (names := [name for name in report.model.non_finite if name not in roles.infinities])
    }
    if not (arrays and roles.allows_log_zero):
        return ""
    name = sanitize(next(iter(arrays.values()))[0])
    return f"In round {round}, {node_list(arrays)} returned -inf in {name!r}"


def judge(reports: Mapping[int, Report], fitted: int, run: RunSetup) -> NewForm | Misfit | None:
    """Judge the replies after ``fitted``, the last round in which a model has fitted."""
    rounds = tuple(
        round for report in reports.values() for round in report.model.unfit if round > fitted
    )
    if not rounds:
        return None
    layout = run.layout
    round = max(rounds) if layout.follows_later else min(rounds)
    unfit = {node: reports[node] for node in sorted(reports) if round in reports[node].model.unfit}
    shapes = {node: report.model.shapes for node, report in unfit.items() if report.model.shapes}
    # A node that has stopped after an earlier round has missed one that the others have trained.
    waiting = (report.model for report in reports.values() if report.model.awaits_form)
    if any(fitted < max(model.unfit, default=0) < round for model in waiting):
        text = "the nodes disagree on the round from which the model has other shapes or dtypes."
        return Misfit(min(rounds), f"{text} Give the initial arrays in their final form.")
    if layout.may_restart_in(round):
        try:
            if len(shapes) == len(unfit) and layout.follows_shapes:
                return NewForm(round, _agreed(shapes, run), {})
            if all(report.model.rounded for report in unfit.values()):
                wider = (pair for report in unfit.values() for pair in report.model.rounded.items())
                return NewForm(round, (), _widest(wider))
        except ModelError as error:
            return Misfit(round, str(error))
    if shapes and round == 1:  # such a run ends as it does after any other failure of all nodes
        return None
    failed = {node: report.failed_rounds for node, report in unfit.items()}
    causes = (
        f"{node_name(node)}: {by_round[round]}"
        for node, by_round in failed.items()
        if round in by_round
    )
    cause = sanitize(next(causes, "the nodes report no cause."), 2_000)
    return Misfit(round, cause, () if layout.may_restart_in(round) else rounds)


def _widest(dtypes: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return name -> the widest of the dtypes with that name."""
    widest: dict[str, str] = {}
    for name, dtype in dtypes:
        if name not in widest or is_wider(dtype, widest[name]):
            widest[name] = dtype
    return widest


def _agreed(shapes: Mapping[int, Signature], run: RunSetup) -> Signature:
    """Return the arrays that the nodes report; raise ``ModelError`` if the run cannot take them.

    As with FedAvg, the order of the arrays may differ. The first node's order is used.
    """
    widest = _widest((spec.name, spec.dtype) for specs in shapes.values() for spec in specs)

    def widened(spec: TensorSpec) -> TensorSpec:
        is_narrower = is_wider(widest[spec.name], spec.dtype)
        return TensorSpec(spec.name, spec.shape, widest[spec.name]) if is_narrower else spec

    groups: dict[frozenset[TensorSpec], list[int]] = {}
    for node, specs in shapes.items():
        if all(spec.dtype == "uint8" and len(spec.shape) == 1 for spec in specs):
            raise ModelError(
                f"the training of {node_name(node)} returns only bytes (dtype uint8): a serialized "
                "model, such as XGBoost's or a pickle, which cannot be averaged. Return the "
                "parameters as arrays, or use one of Flower's own strategies."
            )
        groups.setdefault(frozenset(map(widened, specs)), []).append(node)
    if len(groups) > 1:
        raise ModelError(_describe_mismatch(groups))
    agreed = tuple(map(widened, next(iter(shapes.values()))))
    if run.plan.algorithm.steps_after_mixing:
        _check_step(run.signature, agreed)
    return agreed


def _check_step(before: Signature, after: Signature) -> None:
    """Raise ``ModelError`` unless a server optimizer can subtract the two models, as in Flower."""
    old_shapes = {spec.name: spec.shape for spec in before}
    for name, shape in ((spec.name, spec.shape) for spec in after):
        if name not in old_shapes or not broadcasts(old_shapes[name], shape):
            raise ModelError(
                f"the training returns {sanitize(name)!r} with the shape {shape}, but the server "
                f"optimizer must subtract the model before it, in which that shape is "
                f"{old_shapes.get(name, 'missing')}. Give the initial arrays in their final shapes."
            )


def _describe_mismatch(groups: Mapping[frozenset[TensorSpec], list[int]]) -> str:
    common = frozenset.intersection(*groups)
    parts = []
    for specs, nodes in list(groups.items())[:_MAX_GROUPS]:
        differing = sorted(f"{sanitize(s.name)!r} {s.shape} {s.dtype}" for s in specs - common)
        arrays = format_list(differing, 3) if differing else "no further arrays"
        parts.append(f"{node_list(nodes)}: {arrays}")
    if len(groups) > _MAX_GROUPS:
        parts.append("...")
    return (
        f"the nodes' local updates return different arrays, which cannot be averaged. "
        f"{'; '.join(parts)}. Every node must use the same model. With scikit-learn, every node "
        "needs examples of all classes."
    )
