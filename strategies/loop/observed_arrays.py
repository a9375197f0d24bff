"""Tracks which arrays the clients return, and stops a run whose model cannot take their replies.

The ServerApp checks the reports on each order. It stops the run in two cases:

- A training omits arrays, and the option ``unreturned`` has no value. Handing them out again would
  overwrite a node's own layers, and dropping them would lose a frozen backbone.
- Some trainings return wider floats than the model has, and the run could neither take these nor
  round them (:mod:`..nodes.model_form`).

Under ``robust``, no single node can stop the run in this way.

An array's *role* (weights, statistics, counters, ...) determines how it is averaged and updated.
Roles are guessed before round 1. The run warns once per array if the guess has mattered, unless the
user has set ``roles``:

- An algorithm's step or a late node's update was skipped, since it would make a presumed variance
  zero or negative. Weights that begin as ones, or as eight or more non-negative numbers, may be a
  variance, unless they are named like a weight or bias.
- A server optimizer has made a presumed variance negative, as Flower's does too. With the role
  "statistics", the array is only averaged.

A variance that begins as fewer than eight zeros looks like a bias. With an algorithm or codec, the
run warns of such arrays before round 1, except in a list.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from logging import WARNING

from flwr_gossip.server_free.arrays.layouts import ArrayLayout, Names, omitted_arrays, too_wide
from flwr_gossip.server_free.arrays.models import Signature
from flwr_gossip.server_free.errors import ModelError, PlanError
from flwr_gossip.server_free.messages import Finding
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.support.logs import format_list, log, node_list, warn_once
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.settings import Settings

_FINDINGS: dict[Finding, str] = {
    "kept positive": (
        "The algorithm would have taken numbers of these arrays to zero or below, and that step "
        "was left out, since they begin like variances: {names}. For trained weights, write "
        "roles={{{first!r}: 'weights'}}; for variances, 'statistics'."
    ),
    "update kept positive": (
        "A late node's update would have taken numbers of these arrays to zero or below, and was "
        "left out there, since they have had no negative number so far: {names}. For trained "
        "weights, write roles={{{first!r}: 'weights'}}; for variances, 'statistics'."
    ),
    "made negative": (
        "The step of the server optimizer has made numbers of these arrays negative, as it does "
        "with a server: {names}. They look like variances, which would be invalid now. To only "
        "average such an array, write roles={{{first!r}: 'statistics'}}; 'weights' ends this "
        "warning."
    ),
    "partly pruned": (
        "Only some nodes set certain weights of these arrays to zero: {names}. Overlap takes such "
        "a zero for pruned, so these weights end closer to zero than with FedAvg. If that matters, "
        "leave overlap out."
    ),
}


@dataclass(frozen=True, slots=True)
class ObservedArrays:
    """Checks what the reports of one run say about the model's arrays."""

    signature: Signature
    layout: ArrayLayout
    settings: Settings
    warned: set[str]
    """The warnings logged so far, shared by all runs of one ``start`` call."""

    def read(self, reports: Mapping[int, Report]) -> Names | None:
        """Check the reports; return the new array names, or None if nobody trained."""
        for report in reports.values():
            for finding, names in report.mixings.findings.items():
                self._warn(_FINDINGS[finding], names)
        trained = {n: r for n, r in reports.items() if r.rounds and r.model.returned is not None}
        if not trained:
            return None
        returned = {node: trained[node].model.returned or () for node in sorted(trained)}
        last = max(report.rounds[-1] for report in trained.values())
        newest = {n: names for n, names in returned.items() if trained[n].rounds[-1] == last}
        common, _ = Counter(newest.values()).most_common(1)[0]
        for reply_names in [common] if self.settings.robust else dict.fromkeys(returned.values()):
            self._check_omitted(reply_names)
        self._warn_of_outliers(newest, common)
        return self.layout.after(common, self.signature).names

    def _check_omitted(self, names: Names) -> None:
        """Raise ``PlanError`` if a reply omits arrays, and nothing says what becomes of them."""
        omitted = omitted_arrays(names, self.signature)
        if omitted and self.settings.unreturned is None and not self.layout.predates_0_15:
            raise PlanError(
                f"the training does not return these arrays: {format_list(sorted(omitted))}. If "
                "each node has its own, such as a personal head, write unreturned='drop': they "
                "then leave the model, as with FedAvg. If your code reads them from the model, as "
                "it would a frozen backbone, write unreturned='keep'."
            )

    def _warn_of_outliers(self, returned: Mapping[int, Names], common: Names) -> None:
        """Warn once if nodes have returned other arrays than the ``common`` ones."""
        expected = self._next_arrays(common)
        outliers = [
            n
            for n, names in returned.items()
            if names != common and self._next_arrays(names) != expected
        ]
        if outliers:
            text = (
                "The training of %s returns other arrays than that of the other nodes. The run "
                "follows the others. Return the same names in the same order at every node%s."
            )
            keep = ", or write unreturned='keep' to hand out all" if self.layout.drops else ""
            warn_once(self.warned, "other arrays", text, node_list(outliers), keep)

    def _next_arrays(self, returned: Names) -> set[tuple[str, str]]:
        """Return the names of the arrays that user code gets after a reply with these names."""
        names = self.layout.after(returned, self.signature).names
        return set(names or ((spec.name, spec.name) for spec in self.signature))

    def _warn(self, text: str, names: Iterable[str]) -> None:
        """Log ``text`` for the arrays that it has not named yet."""
        unnamed = {name for name in names if text + name not in self.warned}
        arrays = [spec.name for spec in self.signature if spec.name in unnamed] if unnamed else []
        if arrays:
            self.warned.update(text + name for name in arrays)
            log(WARNING, "%s", text.format(names=format_list(arrays), first=arrays[0]))


def check_dtypes(reports: Mapping[int, Report]) -> None:
    """Raise ``ModelError`` if wider floats have cost a node a round that is not repeated."""
    for node, report in sorted(reports.items()):
        model = report.model
        # On a sparse graph, a node may wait in vain if all its neighbours have rounded too.
        if wider := model.wider or (model.awaits_form and model.rounded):
            raise ModelError(f"the training of {node_name(node)} {too_wide(wider)}")
