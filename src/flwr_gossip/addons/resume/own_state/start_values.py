"""A three-way merge on resume: combines a run's changes to variables with the user's later edits.

Values are JSON *trees* (:mod:`.values`), in which a *label* identifies a mutable object. A
checkpoint has a short digest of each value with which the app began, by its *path*: the name of a
variable or a label, followed by keys, indices and attributes. An entry that the run has not changed
is stored as ``["same"]``. If the resumed app begins with another value, that value wins. The
exception is an array that the run has changed, since many models begin at random.

A labelled tree is ``[kind, label, content]``. The kind is "loaded" for generators and objects with
a ``state_dict``, "kept" for other unchanged *originals* (objects that existed at the start), and
else "part".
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
        labelled = {sub[1]: sub for tree in trees.values() for sub in labelled_in(tree)}
        self.trees: dict[str, Tree] = {}
        for name, tree in {**trees, **labelled}.items():
            self.trees.update(_paths(name, tree))
        self.digests = {path: _digest(tree) for path, tree in self.trees.items()}
        self._reader = ValueReader(None, buffers, lambda _, kind, label, tree: originals[label])

    def value(self, path: str) -> Any:
        """Return the app's start value at ``path``; raises ``Unstorable``."""
        if path not in self.trees:
            raise Unstorable(f"the app no longer has {path}")
        return self._reader.value(self.trees[path])


def stored_path(path: str) -> str:
    """Return the digest that a checkpoint stores in place of a path, whose keys may be secrets."""
    return value_digest(path)


def digests_in(trees: Mapping[str, Tree]) -> dict[str, str]:
    """Return path -> digest for all values in these variables."""
    return {path: _digest(sub) for name, tree in trees.items() for path, sub in _paths(name, tree)}


def changes_only(name: str, tree: Tree, digests: Digests) -> Tree:
    """Return a variable's tree without the entries that are as at the start; alters ``tree``."""
    tree = _changed_entries(name, tree, digests)
    for subtree in labelled_in(tree):  # outer ones first, while their contents are still whole
        kind, label, content = subtree
        if kind != "kept" or not _is_unchanged(label, content, digests):
            subtree[0] = "part" if kind == "kept" else kind
            subtree[2] = _changed_entries(label, content, digests)
        elif not _has_arrays(content):  # the run may have moved a random model here
            subtree[2] = _SAME
    return tree


def _changed_entries(path: str, tree: Tree, digests: Digests) -> Tree:
    entries = _entries(tree) if path in digests else None
    if not entries or shape_in(digests[path]) != _shape(tree):
        return tree
    for step, (key, sub) in entries.items():
        # Objects are found by their labels, but unchanged arrays only under the same key.
        is_in_place = tree[0] != "list" and _kind(sub) == "kept" and _has_arrays(sub)
        if (is_in_place or not any(labelled_in(sub))) and _is_unchanged(path + step, sub, digests):
            entries[step] = key, _SAME
        else:
            entries[step] = key, _changed_entries(path + step, sub, digests)
    return _with_entries(tree, entries)


def _is_unchanged(path: str, tree: Tree, digests: Digests) -> bool:
    return all(at in digests and digests[at] == _digest(sub) for at, sub in _paths(path, tree))


@dataclass
class Merge:
    """Restores one stored state into an app that the user may have changed.

    Attributes
    ----------
    previous_digests : mapping of str to str, optional
        The digests of the run to resume, by stored path. Version 0.9 has stored none.
    present : mapping of str to str
        The digests of this run.
    reset : set of str
        The paths at which a new start value has replaced the earlier run's changes.
    overruled : set of str
        The paths at which a stored value has replaced one that the user may have changed.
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
        """Return the paths of single values with a new start value, unless reset or overruled."""
        paths = {
            path
            for path, digest in self.present.items()
            if not shape_in(digest) and self._previous_digest(path) not in ("", digest)
        }
        return sorted(paths - self.reset - self.overruled)

    def restore(self, reader: ValueReader, kind: str, label: str, tree: Tree) -> Any:
        """Return a labelled object, or the app's value for ``["given", path, replaced tree]``."""
        if kind == "given":
            # Still restore the objects in the replaced tree, as when the user extends a list.
            for subtree in labelled_in(tree):
                if self.shared.matches.get(subtree[1]):
                    reader.value(subtree)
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

    def _previous_digest(self, path: str) -> str:
        return self.previous_digests.get(stored_path(path), "") if self.previous_digests else ""

    def _merged(self, old_path: str, path: str, tree: Tree) -> Tree:
        """Merge the user's changes into a tree that the earlier run stored at ``old_path``."""
        if tree == _SAME:
            return ["given", path, None]
        if path not in self.start.trees:
            return tree
        if _content(tree) is not tree:
            if tree[1] in self.origins:
                return tree  # restore merges it with its own original
            return [*tree[:2], self._merged(old_path, path, tree[2])]
        start_tree, entries = self.start.trees[path], _entries(tree)
        old_digest, new_digest = self._previous_digest(old_path), self.present.get(path, "")
        if entries is None or not _shape(tree) == shape_in(old_digest) == shape_in(new_digest):
            if old_digest == new_digest:
                return tree
            if _has_arrays(start_tree):
                self.overruled.add(path)
                return tree
            self.reset.add(path)
            return ["given", path, tree]
        merged = {}
        for step, (key, child) in entries.items():
            if path + step in self.present or not self._previous_digest(old_path + step):
                merged[step] = key, self._merged(old_path + step, path + step, child)
            elif _content(child) != _SAME:  # the user has removed it
                self.reset.add(path + step)
        if tree[0] == "list" and any(path + step in self.reset for step in entries):
            # A mix of the run's order and a new one would repeat some items and lose others.
            items = {self._previous_digest(old_path + step) for step in entries}
            if items == {self.present.get(path + step) for step in entries}:
                return ["given", path, tree]
        for step, entry in self._given_entries(path).items():
            if self._previous_digest(old_path + step) != self.present.get(path + step, ""):
                merged.setdefault(step, entry)
        return _with_entries(tree, merged)

    def _without_digests(self, path: str, tree: Tree, origin: Origin) -> Tree:
        """Return the tree of an object whose start value differs from a run of version 0.9."""
        stored, start_entries = _entries(tree), self._given_entries(path)
        if stored and tree[0] != "list":
            common = {step: stored[step] for step in stored.keys() & start_entries}
            if value_digest(_with_entries(tree, common)) == origin.first:  # the run only added keys
                return _with_entries(tree, stored | start_entries)
        self._note_differences(path, tree)
        return tree

    def _note_differences(self, path: str, tree: Tree) -> None:
        stored = dict(_paths(path, tree))
        for inner, sub in _paths(path, self.start.trees.get(path, tree)):
            if _entries(_content(sub)) is None and _digest(sub) != _digest(stored.get(inner)):
                self.overruled.add(inner)

    def _given_entries(self, path: str) -> _Entries:
        entries = _entries(_content(self.start.trees.get(path))) or {}
        return {step: (key, ["given", path + step, None]) for step, (key, _) in entries.items()}


def _paths(path: str, tree: Tree) -> Iterator[tuple[str, Tree]]:
    yield path, tree
    for step, (_, child) in (_entries(_content(tree)) or {}).items():
        yield from _paths(path + step, child)


def _content(tree: Tree) -> Tree:
    return tree[2] if _kind(tree) in ("kept", "part", "loaded") else tree


def _kind(tree: Tree) -> Any:
    return tree[0] if isinstance(tree, list) else ""


def _entries(tree: Tree) -> _Entries | None:
    """Return the entries of a container; None for a single value. A model counts as one value."""
    entries: _Entries
    match tree:
        case ["state_dict", state]:
            entries = {STATE_DICT: (None, state)}
        case ["list", items]:
            entries = {f"[{index}]": (index, child) for index, child in enumerate(items)}
        case ["object", _, pairs]:
            entries = {f".{key}": (key, child) for key, child in pairs}
        case [kind, pairs, *_] if kind in (*MAPPINGS, "defaultdict"):
            entries = {f"[{key!r}]": (key, child) for key, child in pairs}
        case _:
            return None
    is_model = entries and all(_kind(_content(v)) in _ARRAYS for _, v in entries.values())
    return None if is_model else entries


def _with_entries(tree: Tree, entries: _Entries) -> Tree:
    pairs = list(map(list, entries.values()))
    match tree[0]:
        case "state_dict":
            return ["state_dict", pairs[0][1]]
        case "list":
            return ["list", [child for _, child in pairs]]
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


def shape_in(digest: str) -> str:
    """Return the kind of a mapping or the length of a list with this digest; else ""."""
    return digest.partition(":")[0]


def _has_arrays(tree: Tree) -> bool:
    match tree:
        case ["ndarray" | "tensor", str(), list(), *_]:
            return True
        case ["bytes", str(digest)]:  # or an entry with this key
            return len(digest) == 64
    return isinstance(tree, list) and any(map(_has_arrays, tree))
