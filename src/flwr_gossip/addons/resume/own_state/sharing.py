"""Preserves aliasing in the user's checkpointed state: a shared object stays one after a resume.

A list may be in a dict that a callback changes, and have a name in the app's ``main`` as well. So
the *tree* (serialized form) of a mutable object identifies the object by a *label*:

- ``["part", label, tree]``: a resume fills the object with that label, or makes it once.
- ``["kept", label, tree]``: it is as when the run began. A resume takes the app's own object,
  or a copy of the stored one if their arrays differ.
- ``["loaded", label, tree]``: it has a ``state_dict`` or is a generator, so it can only be filled.

An *original*, an object that existed when the run began, always has a label, and an
:class:`.Origin` by which the resumed app finds its counterpart. A later object gets a label only if
it is met twice.

A *path* leads from a variable to an object, through attributes and keys. An item of a sequence or a
set is identified by its first value, not its index: a list that is made from a set or from the
files of a folder may have another order in each process.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .state_files import Origin
from .values import (
    LOADED,
    MAPPINGS,
    Tree,
    Unstorable,
    ValueReader,
    digest_of,
    is_loaded,
    is_mutable,
)

_SETS = ("set", "frozenset")
_SEQUENCES = ("list", "tuple", "deque")


class FirstReading(NamedTuple):
    """A variable's unlabelled tree, and its mutable objects with their trees, innermost first."""

    tree: Tree
    parts: Sequence[tuple[Any, Tree]]
    buffers: Mapping[str, bytes | memoryview]


class Originals:
    """The mutable objects in some variables when a run began.

    ``readings`` covers the variables that can be stored. Their trees are labelled in place.
    """

    def __init__(self, variables: Mapping[str, Any], readings: Mapping[str, FirstReading]) -> None:
        self._variables = set(variables)
        self._labels: dict[int, str] = {}
        self._objects: dict[str, Any] = {}  # by label, like the next three
        self._paths: dict[str, dict[str, int]] = {}
        self._firsts: dict[str, str] = {}
        self._digests: dict[str, str] = {}  # of the objects that have not changed so far
        self._at_path: dict[str, list[str]] = defaultdict(list)
        for name, value in variables.items():
            if is_mutable(value) or is_loaded(value):
                self._add(value, name, name)
        for name, reading in readings.items():
            owners = {id(tree): value for value, tree in reading.parts}
            for label, path, tree in _branches(name, name, reading.tree):
                if id(tree) in owners:
                    label = self._add(owners[id(tree)], label, path)
                    self._firsts[label] = value_digest(tree)
        for reading in readings.values():
            for value, tree in reading.parts:
                if id(value) in self._labels:
                    if tree[0] not in LOADED:
                        self._digests[self._labels[id(value)]] = digest_of(tree)
                    tree[:] = self.marked(value, list(tree))

    def __getitem__(self, label: str) -> Any:
        return self._objects[label]

    def marked(self, value: object, tree: Tree) -> Tree | None:
        """Return the tree of an object with its label, or None if it is no original."""
        label = self._labels.get(id(value))
        if label is None:
            return None
        if tree[0] in LOADED:
            return ["loaded", label, tree]
        if label in self._digests and self._digests[label] != digest_of(tree):
            del self._digests[label]
        return ["kept" if label in self._digests else "part", label, tree]

    def origins_in(self, tree: Tree) -> dict[str, Origin]:
        """Return label -> origin for the originals in a tree."""
        labels = (label for _, label, _ in labelled_in(tree) if label in self._objects)
        return {label: Origin(self._paths[label], self._firsts.get(label, "")) for label in labels}

    def match(self, origins: Mapping[str, Origin]) -> dict[str, Match | None]:
        """Return stored label -> the matching object of this app, or None if there is none."""
        matches: dict[str, Match | None] = {}
        firsts = set(self._firsts.values())
        taken: set[str] = set()
        # Variables choose first, since the attributes of their objects are restored by name.
        for stored in sorted(origins, key=lambda label: label not in self._variables):
            origin = origins[stored]
            unique, ranked = self._candidates(origin)
            label = next((c for c in unique + ranked if c not in taken), None)
            if label is None:
                matches[stored] = None
                continue
            taken.add(label)
            is_equal = bool(origin.first) and self._firsts.get(label) == origin.first
            has_moved = not is_equal and origin.first in firsts
            is_certain = set(unique) == {label} and not has_moved
            matches[stored] = Match(label, self._objects[label], is_equal, is_certain)
        return matches

    def _candidates(self, origin: Origin) -> tuple[list[str], list[str]]:
        """Return the labels that are alone at one of the paths, and the labels of equal rank."""
        unique: list[str] = []
        ranked: list[str] = []
        for path, rank in origin.paths.items():
            labels = self._at_path.get(path, [])
            if rank < len(labels):
                (unique if len(labels) == 1 else ranked).append(labels[rank])
        return unique, ranked

    def _add(self, value: object, name: str, path: str) -> str:
        """Note a path to an object, and return its label: the first ``name`` that it has got."""
        if id(value) not in self._labels:
            while name in self._objects:
                name += "'"
            self._labels[id(value)] = name
            self._objects[name] = value
            self._paths[name] = {}
        label = self._labels[id(value)]
        if path not in self._paths[label]:
            self._paths[label][path] = len(self._at_path[path])
            self._at_path[path].append(label)
        return label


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
        _, first_tree = self._met.setdefault(id(value), (value, tree))
        if first_tree is tree:
            return tree
        if first_tree[0] != "part":
            self._num_shared += 1
            first_tree[:] = ["part", f"#{self._num_shared}", list(first_tree)]
        return ["part", first_tree[1], tree]


class Match(NamedTuple):
    """The object of the resumed app that stands for a stored one."""

    label: str
    value: Any
    is_equal: bool
    """True if both have begun with the same value."""
    is_certain: bool


@dataclass(slots=True)
class SharedObjects:
    """Restores the labelled objects of one snapshot, each once.

    Attributes
    ----------
    copied : list of str
        The labels of originals for which a copy had to take the place of the app's object.
    uncertain : list of str
        The labels whose values may have been restored into the wrong object.
    """

    matches: Mapping[str, Match | None]
    copied: list[str] = field(default_factory=list)
    uncertain: list[str] = field(default_factory=list)
    _restored: dict[str, Any] = field(default_factory=dict)

    def restore(self, reader: ValueReader, kind: str, label: str, tree: Tree) -> Any:
        """Return the object with a label; raises ``Unstorable``."""
        match = self.matches.get(label)
        if kind == "loaded":
            if not (match and reader.fill(match.value, tree)):
                raise Unstorable("the app no longer makes it before the run")
            return match.value
        if label not in self._restored:
            self._restored[label] = self._filled_or_copied(reader, kind, label, tree)
        return self._restored[label]

    def _filled_or_copied(self, reader: ValueReader, kind: str, label: str, tree: Tree) -> Any:
        match = self.matches.get(label)
        if match and kind == "kept" and match.is_equal:
            return match.value
        if match and kind == "part" and reader.fill(match.value, tree):
            if not match.is_certain:
                self.uncertain.append(label)
            return match.value
        copy = reader.value(tree)
        if label in self.matches:
            self.copied.append(label)
        return copy


def _branches(name: str, path: str, tree: Tree) -> Iterator[tuple[str, str, Tree]]:
    """Yield an unlabelled tree and its subtrees, each with a name for the log and its path."""
    if not isinstance(tree, list):
        return
    yield name, path, tree
    kind = tree[0]
    if kind in _SEQUENCES + _SETS:
        for index, item in enumerate(tree[1]):
            if isinstance(item, list):
                yield from _branches(f"{name}[{index}]", f"{path}<{value_digest(item)}>", item)
    elif kind == "namedtuple":
        for index, item in enumerate(tree[2]):
            yield from _branches(f"{name}[{index}]", f"{path}[{index}]", item)
    elif kind in (*MAPPINGS, "defaultdict", "object"):
        for key, item in tree[2 if kind == "object" else 1]:
            step = f"<{value_digest(key)}>" if isinstance(key, list) else repr(key)
            yield from _branches(f"a key of {name}", path + step, key)
            yield from _branches(f"{name}[{step}]", f"{path}[{step}]", item)


def value_digest(tree: Tree) -> str:
    """Return the same text for equal values, whatever their labels and the order of their keys."""
    return digest_of(_in_order(tree))[:16]


def _in_order(tree: Tree) -> Tree:
    def pairs_in_order(pairs: Tree) -> Tree:
        return sorted(([_in_order(key), _in_order(v)] for key, v in pairs), key=json.dumps)

    match tree:
        case ["part" | "kept", _, content]:
            return _in_order(content)
        case [kind, items] if kind in _SETS:
            return [kind, sorted(map(_in_order, items), key=json.dumps)]
        case [kind, items, *rest] if kind in _SEQUENCES:
            return [kind, list(map(_in_order, items)), *rest]
        case ["namedtuple", name, items]:
            return ["namedtuple", name, list(map(_in_order, items))]
        case ["object", name, pairs]:
            return ["object", name, pairs_in_order(pairs)]
        case [kind, pairs, *rest] if kind in (*MAPPINGS, "defaultdict") and kind != "OrderedDict":
            return [kind, pairs_in_order(pairs), *rest]
    return tree


def labelled_in(tree: Tree) -> Iterator[Tree]:
    """Yield the trees with a label, outer ones first."""
    queue = [tree] if isinstance(tree, list) else []
    for subtree in queue:  # it grows meanwhile; recursion is slow for a long history
        match subtree:
            case ["part" | "kept" | "loaded", str(), [str(), *_]]:
                yield subtree
        for inner in subtree:
            if isinstance(inner, list):
                queue.append(inner)
