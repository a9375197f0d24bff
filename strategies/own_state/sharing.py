"""Keeps an object that has several names one object over a resume.

A list may be in a dict that a callback changes, and have a name in the app's ``main`` as well. So
the tree of a mutable object says which object it is, by a *label*:

- ``["part", label, tree]``: a resume fills the object with that label, or makes it once.
- ``["kept", label, tree]``: it is as when the run began. A resume takes the app's own object if
  that is equal, and otherwise a copy of the stored one.

An object that was there when the run began is labelled by the way to it, which the resumed app has
too. A later one gets a label only if it is met twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from flwr.app import ArrayRecord

from .values import Tree, attributes_of, digest_of, has_state_dict, is_mutable, is_plain


class Originals:
    """The mutable objects in some variables when a run began.

    ``readable`` names those variables that are small enough to be stored.
    """

    def __init__(self, variables: Mapping[str, Any], readable: list[str]) -> None:
        found = [(name, one) for name, one in variables.items() if is_mutable(one)]
        for name in readable:
            if not has_state_dict(variables[name]):  # its tree does not have its attributes
                found += _parts_of(name, variables[name])
        self._labels: dict[int, str] = {}
        self.by_label: dict[str, Any] = {}
        for label, one in found:
            if id(one) not in self._labels and label not in self.by_label:
                self._labels[id(one)], self.by_label[label] = label, one
        self._digests: dict[str, str] = {}  # of those that have not changed so far

    def is_equal(self, label: str, tree: Tree) -> bool:
        """Return whether the object with this label has begun with this value."""
        return self._digests.get(label) == digest_of(tree)

    def marked(self, value: object, tree: Tree) -> Tree | None:
        """Return the tree of an object with its label, or None if it is no original."""
        label = self._labels.get(id(value))
        if label is None:
            return None
        if label in self._digests and self._digests[label] != digest_of(tree):
            del self._digests[label]
        return ["kept" if label in self._digests else "part", label, tree]

    def mark_first(self, value: object, tree: Tree) -> Tree:
        """Return the tree of an object when the run begins, against which changes are found."""
        if id(value) in self._labels:
            self._digests[self._labels[id(value)]] = digest_of(tree)
        return self.marked(value, tree) or tree


class Labeller:
    """Labels the objects of one snapshot. Its trees are complete only after the last variable."""

    def __init__(self, originals: Originals) -> None:
        self._originals = originals
        self._met: dict[int, tuple[object, Tree]] = {}  # the object keeps its id from being reused
        self._num_shared = 0

    def mark(self, value: object, tree: Tree) -> Tree:
        """Return the tree of a mutable object, with a label if it needs one."""
        if marked := self._originals.marked(value, tree):
            return marked
        _, earlier = self._met.setdefault(id(value), (value, tree))
        if earlier is tree:
            return tree
        if earlier[0] != "part":
            self._num_shared += 1
            earlier[:] = ["part", f"#{self._num_shared}", list(earlier)]
        return ["part", earlier[1], tree]


def _parts_of(label: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the mutable objects in a value that has a tree, each with the way to it."""
    if is_mutable(value):
        yield label, value
    inner: Mapping[Any, Any] = {}
    if is_plain(value):
        inner = attributes_of(value)
    elif isinstance(value, list | tuple | deque):
        inner = dict(enumerate(value))
    elif isinstance(value, Mapping) and not isinstance(value, ArrayRecord):
        inner = value
    for key, one in inner.items():
        yield from _parts_of(f"{label}[{key!r}]", one)
