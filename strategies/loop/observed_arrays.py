"""Tracks which arrays the clients return, and warns if an array's guessed role affects training.

An array's *role* (weights, statistics, counters, ...) determines how it is averaged and updated.
Roles are guessed before round 1, and the ServerApp checks the guesses against the reports on each
order. It warns once per array in the following cases. Setting ``roles`` silences all but the last:

- An algorithm's step or a late node's update was skipped, since it would make a presumed variance
  zero or negative. Weights that begin as ones, or as eight or more non-negative numbers, may be a
  variance, unless they are named like a weight or bias.
- The training changes an array that gets no such step or update. It looks like a statistic, but no
  library's name confirms that. In a list, LayerNorm can look like BatchNorm.
- A server optimizer has made a presumed variance negative, as Flower's does too. With the role
  "statistics", the array is only averaged.
- A presumed step counter differs between the nodes. Each slot keeps its own.
- The training changes integers that are averaged. Their mean is rounded; to keep small changes,
  give them as floats in ``initial_arrays``.

A variance that begins as fewer than eight zeros looks like a bias. With an algorithm or codec, the
run warns of such arrays before round 1, except in a list.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from logging import WARNING

from flwr_gossip.server_free.arrays.layouts import ArrayLayout, Names, omitted_arrays
from flwr_gossip.server_free.arrays.models import Signature
from flwr_gossip.server_free.arrays.roles import Role, Roles
from flwr_gossip.server_free.messages import Finding
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.support.logs import format_list, log, node_list

_ROUNDED = (
    "Integer arrays are averaged and rounded, which loses small changes: {names}. To keep those, "
    "give the arrays as floats in initial_arrays. If they hold no quantity, such as seeds or "
    "indices, write roles={{{first!r}: 'counters'}}."
)
_NOT_AVERAGED = (
    "These integers differ between the nodes, and each slot keeps its own, since they are named "
    "like step counters: {names}. To average them, write roles={{{first!r}: 'statistics'}}; "
    "'counters' ends this warning."
)
_NOT_MOVED = (
    "The training changes these arrays, but the algorithm only averages them, since their names, "
    "order or first values look like those of statistics: {names}. For trained weights, such as "
    "those of LayerNorm, write roles={{{first!r}: 'weights'}}; 'statistics' ends this warning."
)
_KEPT_POSITIVE = (
    "The algorithm would have taken numbers of these arrays to zero or below, and that step was "
    "left out, since they begin like variances: {names}. For trained weights, write "
    "roles={{{first!r}: 'weights'}}; for variances, 'statistics'."
)
_WITHOUT_UPDATES = (
    "The training changes these arrays, but wait_for leaves late nodes out of their mean, since "
    "their names, order or first values look like those of statistics: {names}. For trained "
    "weights, write roles={{{first!r}: 'weights'}}; 'statistics' ends this warning."
)
_UPDATE_KEPT_POSITIVE = (
    "A late node's update would have taken numbers of these arrays to zero or below, and was left "
    "out there, since they have had no negative number so far: {names}. For trained weights, write "
    "roles={{{first!r}: 'weights'}}; for variances, 'statistics'."
)
_MADE_NEGATIVE = (
    "The step of the server optimizer has made numbers of these arrays negative, as it does with a "
    "server: {names}. They look like variances, which would be invalid now. To only average such "
    "an array, write roles={{{first!r}: 'statistics'}}; 'weights' ends this warning."
)
_PARTLY_PRUNED = (
    "Only some nodes set certain weights of these arrays to zero: {names}. Overlap takes such a "
    "zero for pruned, so these weights end closer to zero than with FedAvg. If that matters, leave "
    "overlap out."
)
_TO_FLOAT16 = (
    "The training returns these arrays with more precision, but they are rounded to float16, the "
    "dtype of the initial model: {names}. Unlike with FedAvg, small changes are lost. To keep "
    "them, give the initial arrays as float32."
)
_FINDINGS: dict[Finding, str] = {
    "kept positive": _KEPT_POSITIVE,
    "update kept positive": _UPDATE_KEPT_POSITIVE,
    "made negative": _MADE_NEGATIVE,
    "partly pruned": _PARTLY_PRUNED,
    "rounded to float16": _TO_FLOAT16,
}
_HANDED_OUT = (
    "These arrays were not returned by the training, but are handed out again in every round, "
    "unlike with FedAvg: {names}. They would overwrite a node's own layers with their initial "
    "values. For FedAvg's behaviour, write unreturned='drop'; 'keep' ends this warning."
)
_DROPPED = (
    "These arrays were not returned by the training, so they leave the model, as with FedAvg: "
    "{names}. If your code reads them from the model, as it would a frozen backbone, write "
    "unreturned='keep'; 'drop' ends this warning."
)


@dataclass(frozen=True, slots=True)
class ObservedArrays:
    """Checks what the reports of one run say about the model's arrays."""

    signature: Signature
    roles: Roles
    layout: ArrayLayout
    warns_of_unreturned: bool
    """True if the user has not set the option ``unreturned``."""
    warned: set[str]
    """The warnings logged so far, shared by all runs of one ``start`` call."""
    closes_early: bool = False
    """True with ``wait_for``, which allows no algorithm."""

    def read(self, reports: Mapping[int, Report]) -> Names | None:
        """Warn of the reports' findings; return the new array names, or None if nobody trained."""
        for report in reports.values():
            for finding, names in report.mixings.findings.items():
                self._warn(_FINDINGS[finding], names, is_once=finding == "rounded to float16")
        trained = {n: r for n, r in reports.items() if r.rounds and r.model.returned is not None}
        if not trained:
            return None
        last = max(report.rounds[-1] for report in trained.values())
        newest = {n: trained[n] for n in sorted(trained) if trained[n].rounds[-1] == last}
        common = self._most_common({node: r.model.returned or () for node, r in newest.items()})
        self._check_guesses(trained.values(), newest.values())
        return self.layout.after(common, self.signature).names

    def _most_common(self, returned: Mapping[int, Names]) -> Names:
        """Return the array names that most nodes have returned, and warn of omitted arrays."""
        common, _ = Counter(returned.values()).most_common(1)[0]
        if self.warns_of_unreturned:
            text = _DROPPED if self.layout.drops else _HANDED_OUT
            self._warn(text, omitted_arrays(common, self.signature), is_once=True)
        expected = self._next_arrays(common)
        outliers = [
            n
            for n, names in returned.items()
            if names != common and self._next_arrays(names) != expected
        ]
        if outliers and "other arrays" not in self.warned:
            self.warned.add("other arrays")
            text = (
                "The training of %s returns other arrays than that of the other nodes. The run "
                "follows the others. Return the same names in the same order at every node%s."
            )
            keep = ", or write unreturned='keep' to hand out all" if self.layout.drops else ""
            log(WARNING, text, node_list(outliers), keep)
        return common

    def _next_arrays(self, returned: Names) -> set[tuple[str, str]]:
        """Return the names of the arrays that user code gets after a reply with these names."""
        names = self.layout.after(returned, self.signature).names
        return set(names or ((spec.name, spec.name) for spec in self.signature))

    def _check_guesses(self, trained: Iterable[Report], newest: Collection[Report]) -> None:
        """Warn if training has changed an array whose guessed role matters (``roles.watched``)."""
        roles = self.roles
        changed = {
            name
            for report in trained
            for name, checksum in report.model.checksums.items()
            if name in roles.watched and checksum != roles.checksums[name][1]
        }
        integers = {spec.name for spec in self.signature if "int" in spec.dtype}
        counters = {name for name in changed & integers if roles.found[name] == Role.COUNTERS}
        differing = (n for n in counters if len({r.model.checksums.get(n) for r in newest}) > 1)
        self._warn(_NOT_AVERAGED, differing)
        self._warn(_ROUNDED, changed & integers - counters)
        self._warn(_WITHOUT_UPDATES if self.closes_early else _NOT_MOVED, changed - integers)

    def _warn(self, text: str, names: Iterable[str], is_once: bool = False) -> None:
        """Log ``text`` for the arrays that it has not named yet; with ``is_once``, once in all."""
        unnamed = {name for name in names if text + name not in self.warned}
        arrays = [spec.name for spec in self.signature if spec.name in unnamed] if unnamed else []
        if arrays and text not in self.warned:
            self.warned.update([text] if is_once else (text + name for name in arrays))
            log(WARNING, "%s", text.format(names=format_list(arrays), first=arrays[0]))
