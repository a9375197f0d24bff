"""Tells the changes of a run from those that the user has made to the app since.

A checkpoint has a short digest of each value with which the app began, by its *path*: the name of
a variable or a label, followed by keys, indices and attributes. An entry that the run has not
changed is stored as ``["same"]``. If the resumed app begins with another value, that value wins.
The exception is an array that the run has changed, since many models begin at random.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from .sharing import Originals, SharedObjects, labelled_in, value_digest
from .state_files import Origin
from .values import MAPPINGS, Tree, Unstorable, ValueReader

Digests = Mapping[str, str]
_Entries = dict[str, tuple[Tree, Tree]]
"""The last step of each path -> the key and the value."""

STATE_DICT = ".state_dict()"
_SAME = ["same"]
_ARRAYS = ("ndarray", "tensor", "Array", "ArrayRecord", "bytes")


class StartValues:
    """The trees and the digests of all values when a run began, by path."""

    def __init__(
        self, originals: Originals, trees: Mapping[str, Tree], buffers: Mapping[str, Any]
    ) -> None:
        self.originals = originals
        labelled = {one[1]: one for tree in trees.values() for one in labelled_in(tree)}
        self.trees: dict[str, Tree] = {}
        for name, tree in {**trees, **labelled}.items():
            self.trees.update(_paths(name, tree))
        self.digests = {path: _digest(tree) for path, tree in self.trees.items()}
        self._reader = ValueReader(None, buffers, lambda _, kind, label, tree: originals[label])

    def value(self, path: str) -> Any:
        """Return the app's own value; raises ``Unstorable``."""
        if path not in self.trees:
            raise Unstorable(f"the app no longer has {path}")
        return self._reader.value(self.trees[path])


def stored_path(path: str) -> str:
    """Return what a checkpoint has in place of a path, whose keys may be secrets too."""
    return value_digest(path)


def changes_only(name: str, tree: Tree, digests: Digests) -> Tree:
    """Return a variable's tree without the entries that are as at the start; alters ``tree``."""
    tree = _changed_entries(name, tree, digests)
    for one in labelled_in(tree):  # outer ones first, while their contents are still whole
        kind, label, content = one
        if kind != "kept" or not _is_unchanged(label, content, digests):
            one[0] = "part" if kind == "kept" else kind
            one[2] = _changed_entries(label, content, digests)
        elif not _has_arrays(content):  # the run may have moved a random model here
            one[2] = _SAME
    return tree


def _changed_entries(path: str, tree: Tree, digests: Digests) -> Tree:
    entries = _entries(tree) if path in digests else None
    if not entries or _shape_in(digests[path]) != _shape(tree):
        return tree
    for step, (key, one) in entries.items():
        # Objects are found by their labels, but unchanged arrays only under the same key.
        is_in_place = tree[0] != "list" and _kind(one) == "kept" and _has_arrays(one)
        if (is_in_place or not any(labelled_in(one))) and _is_unchanged(path + step, one, digests):
            entries[step] = key, _SAME
        else:
            entries[step] = key, _changed_entries(path + step, one, digests)
    return _with_entries(tree, entries)


def _is_unchanged(path: str, tree: Tree, digests: Digests) -> bool:
    return all(at in digests and digests[at] == _digest(one) for at, one in _paths(path, tree))


@dataclass
class Merge:
    """Restores one stored state into an app that the user may have changed.

    Attributes
    ----------
    earlier : mapping of str to str, optional
        The digests of the run to resume, by stored path. Version 0.9 has stored none.
    present : mapping of str to str
        Those of this run.
    reset : set of str
        The paths at which a new start value has replaced the earlier run's changes.
    overruled : set of str
        Those at which a stored value has replaced one that the user may have changed.
    """

    start: StartValues
    previous_digests: Digests | None
    present: Digests
    origins: Mapping[str, Origin]
    shared: SharedObjects
    reset: set[str] = field(default_factory=set)
    overruled: set[str] = field(default_factory=set)

    def variable(self, name: str, tree: Tree) -> Tree:
        """Return the tree to read for a variable."""
        if self.previous_digests is not None:
            return self._merged(name, name, tree)
        if _content(tree) is tree:
            self._note_differences(name, tree)
        return tree

    def new_values(self) -> list[str]:
        """Return the paths of the other single values with which the app now begins otherwise."""
        paths = {
            path
            for path, digest in self.present.items()
            if not _shape_in(digest) and self._before(path) not in ("", digest)
        }
        return sorted(paths - self.reset - self.overruled)

    def restore(self, reader: ValueReader, kind: str, label: str, tree: Tree) -> Any:
        """Return a labelled object, or the app's value for ``["given", path, replaced tree]``."""
        if kind == "given":
            for one in labelled_in(tree):  # as the other sites of a list that has got one more
                if self.shared.matches.get(one[1]):
                    reader.value(one)
            return self.start.value(label)
        match = self.shared.matches.get(label)
        path = match.label if match else label
        if kind == "kept":
            if path in self.start.trees and not _has_arrays(tree):
                return self.start.value(path)
        elif self.previous_digests is not None:
            tree = self._merged(label, path, tree)
        elif match and not match.is_equal:
            tree = self._without_digests(path, tree, self.origins[label])
        if tree[0] == "given":
            return reader.value(tree)
        return self.shared.restore(reader, kind, label, tree)

    def _before(self, path: str) -> str:
        return self.previous_digests.get(stored_path(path), "") if self.previous_digests else ""

    def _merged(self, then: str, now: str, tree: Tree) -> Tree:
        """Return a stored tree with the user's changes; ``then`` and ``now`` are its two paths."""
        if tree == _SAME:
            return ["given", now, None]
        if now not in self.start.trees:
            return tree
        if _content(tree) is not tree:
            if tree[1] in self.origins:
                return tree  # restore merges it with its own original
            return [*tree[:2], self._merged(then, now, tree[2])]
        given, entries = self.start.trees[now], _entries(tree)
        before, after = self._before(then), self.present.get(now, "")
        if entries is None or not _shape(tree) == _shape_in(before) == _shape_in(after):
            if before == after:
                return tree
            if _has_arrays(given):
                self.overruled.add(now)
                return tree
            self.reset.add(now)
            return ["given", now, tree]
        merged = {}
        for step, (key, one) in entries.items():
            if now + step in self.present or not self._before(then + step):
                merged[step] = key, self._merged(then + step, now + step, one)
            elif _content(one) != _SAME:  # the user has removed it
                self.reset.add(now + step)
        if tree[0] == "list" and any(now + step in self.reset for step in entries):
            # A mix of the run's order and a new one would repeat some items and lose others.
            items = {self._before(then + step) for step in entries}
            if items == {self.present.get(now + step) for step in entries}:
                return ["given", now, tree]
        for step, entry in self._given_entries(now).items():
            if self._before(then + step) != self.present.get(now + step, ""):
                merged.setdefault(step, entry)
        return _with_entries(tree, merged)

    def _without_digests(self, path: str, tree: Tree, origin: Origin) -> Tree:
        """Return the tree of an object that begins otherwise than in a run of version 0.9."""
        stored, given = _entries(tree), self._given_entries(path)
        if stored and tree[0] != "list":
            common = {step: stored[step] for step in stored.keys() & given}
            if value_digest(_with_entries(tree, common)) == origin.first:  # the run only added keys
                return _with_entries(tree, stored | given)
        self._note_differences(path, tree)
        return tree

    def _note_differences(self, path: str, tree: Tree) -> None:
        stored = dict(_paths(path, tree))
        for inner, one in _paths(path, self.start.trees.get(path, tree)):
            if _entries(_content(one)) is None and _digest(one) != _digest(stored.get(inner)):
                self.overruled.add(inner)

    def _given_entries(self, path: str) -> _Entries:
        entries = _entries(_content(self.start.trees.get(path))) or {}
        return {step: (key, ["given", path + step, None]) for step, (key, _) in entries.items()}


def _paths(path: str, tree: Tree) -> Iterator[tuple[str, Tree]]:
    yield path, tree
    for step, (_, one) in (_entries(_content(tree)) or {}).items():
        yield from _paths(path + step, one)


def _content(tree: Tree) -> Tree:
    return tree[2] if _kind(tree) in ("kept", "part", "loaded") else tree


def _kind(tree: Tree) -> Any:
    return tree[0] if isinstance(tree, list) else ""


def _entries(tree: Tree) -> _Entries | None:
    """Return the entries of a container; None for a single value, which a model is too."""
    entries: _Entries
    match tree:
        case ["state_dict", state]:
            entries = {STATE_DICT: (None, state)}
        case ["list", items]:
            entries = {f"[{index}]": (index, one) for index, one in enumerate(items)}
        case ["object", _, pairs]:
            entries = {f".{key}": (key, one) for key, one in pairs}
        case [kind, pairs, *_] if kind in (*MAPPINGS, "defaultdict"):
            entries = {f"[{key!r}]": (key, one) for key, one in pairs}
        case _:
            return None
    is_model = entries and all(_kind(_content(one)) in _ARRAYS for _, one in entries.values())
    return None if is_model else entries


def _with_entries(tree: Tree, entries: _Entries) -> Tree:
    pairs = list(map(list, entries.values()))
    match tree[0]:
        case "state_dict":
            return ["state_dict", pairs[0][1]]
        case "list":
            return ["list", [one for _, one in pairs]]
        case "object":
            return [*tree[:2], pairs]
    return [tree[0], pairs, *tree[2:]]


def _digest(tree: Tree) -> str:
    """Return a value's shape and 32 bits of its digest: too few to find a random token."""
    content = _content(tree)
    if _kind(content) == "generator":  # one without a seed never begins the same
        return "generator:"
    return f"{_shape(content)}:{value_digest(content)[:8]}"


def _shape(tree: Tree) -> str:
    """Return the same text for containers whose entries correspond; "" for a single value."""
    if _entries(tree) is None:
        return ""
    return str(len(tree[1]) if tree[0] == "list" else tree[0])


def _shape_in(digest: str) -> str:
    return digest.partition(":")[0]


def _has_arrays(tree: Tree) -> bool:
    match tree:
        case ["ndarray" | "tensor", str(), list(), *_]:
            return True
        case ["bytes", str(digest)]:  # or an entry with this key
            return len(digest) == 64
    return isinstance(tree, list) and any(map(_has_arrays, tree))
