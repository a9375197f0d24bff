"""Serializes the user's Python values for a checkpoint, as JSON and bytes.

A value becomes a *tree*: a JSON scalar, or a list that begins with the name of a kind. The bytes of
arrays are kept apart, and the tree has their digests. So equal trees mean equal values. Nothing is
pickled, and reading imports and calls no code.

A model that a strategy keeps may be a lazy placeholder, whose arrays are still at the nodes.
Placeholders are stored only if ``current`` returns the model with which the run goes on.
"""

from __future__ import annotations

import hashlib
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, is_dataclass
from datetime import date, datetime, timedelta
from enum import Enum
from pathlib import Path, PosixPath
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from flwr_gossip.addons.bridge.arrays.deferred import Deferred, is_unread
from flwr_gossip.addons.bridge.arrays.sums import SumOfReplies
from flwr_gossip.server_free.flower_internals import content_of, is_flowers, record_with
from flwr_gossip.server_free.flower_internals.record_contents import WatchedValues
from flwr_gossip.server_free.support.generators import generator_kinds, set_state, state_of
from flwr_gossip.server_free.support.tracebacks import is_of_project
from flwr_gossip.server_free.support.watched_numbers import WatchedNumber
from flwr_gossip.strategies.loop.start_arguments import CurrentModel

Tree = Any
Buffers = dict[str, bytes | memoryview]
Mark = Callable[[Any, Tree], Tree]
"""Returns the tree of a mutable object with its label; see :mod:`.sharing`."""
Restore = Callable[["ValueReader", str, str, Tree], Any]
"""Returns the object for the three entries of a tree with a label."""

LOADED = ("state_dict", "generator")
"""The kinds of trees from which no new object can be made."""

_SCALARS = (type(None), bool, int, float, str)
_SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
MAPPINGS: dict[str, Any] = {
    kind.__name__: kind
    for kind in (dict, OrderedDict, Counter, ConfigRecord, MetricRecord, RecordDict)
}
_MUTABLE = (list, set, deque, defaultdict, np.ndarray, ArrayRecord, *MAPPINGS.values())
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, set, dict, int, float)}
_DATES: dict[str, Any] = {"date": date, "datetime": datetime}


class Unstorable(Exception):
    """A value cannot be stored or restored; the message says what it is."""


class TooLarge(Unstorable):
    """A value is too large to be looked at in each round."""


class Untouched(Exception):
    """A value is a placeholder for state that the nodes keep, so it is checkpointed already."""


@dataclass
class ValueWriter:
    """Serializes one value to a tree."""

    current: CurrentModel | None
    bytes_left: int
    items_left: int
    mark: Mark | None = None
    buffers: Buffers = field(default_factory=dict)
    """The contents of its arrays, by digest. They are views, and valid until the value changes."""

    def whole(self, value: Any) -> Tree:
        """Return the tree of a variable's value; raises ``Unstorable``."""
        try:
            return self._state(value) if is_loaded(value) else self._tree(value)
        except (Unstorable, Untouched):
            raise
        except Exception as error:  # a cycle, or code of the project
            raise Unstorable(f"reading it raised {type(error).__name__}") from None

    def _state(self, value: Any) -> Tree:
        mark = self.mark
        self.mark = None  # load_state_dict must get copies, not the object's own lists
        if has_state_dict(value):
            tree = ["state_dict", self._tree(dict(value.state_dict()))]
        else:
            tree = ["generator", self._tree(state_of(value))]
        return mark(value, tree) if mark else tree

    def _tree(self, value: Any) -> Tree:
        tree = self._content(value)
        return self.mark(value, tree) if self.mark and is_mutable(value) else tree

    def _content(self, value: Any) -> Tree:
        self.items_left -= 1
        if self.items_left < 0:
            raise TooLarge("too many items")
        kind, name = type(value), type(value).__name__
        if kind in _SCALARS:
            return value
        if isinstance(value, WatchedNumber):
            return value.plain
        if _SEQUENCES.get(name) is kind:
            return [name, [self._tree(element) for element in value]]
        if MAPPINGS.get(name) is kind:
            return [name, self._pairs(value)]
        if kind is WatchedValues:
            return ["dict", self._pairs(value)]
        if kind is defaultdict and value.default_factory in _FACTORIES.values():
            return [name, self._pairs(value), value.default_factory.__name__]
        if kind is defaultdict:  # only the existing one has its function
            return ["dict", self._pairs(value), "in place"]
        if kind is deque:
            return [name, [self._tree(element) for element in value], value.maxlen]
        if _DATES.get(name) is kind:
            return [name, value.isoformat()]
        if kind is timedelta:
            return [name, value.days, value.seconds, value.microseconds]
        if kind is PosixPath:
            return ["path", str(value)]
        return self._numbers(value) or self._instance(value)

    def _numbers(self, value: Any) -> Tree:
        """Return the tree of an array or a model; None for anything else."""
        kind = type(value)
        if kind is bytes:
            self._reserve(len(value))
            return ["bytes", self._buffer(value)]
        if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufcUS":
            self._reserve(value.nbytes)
            flat = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            name = "ndarray" if kind is np.ndarray else "scalar"
            return [name, value.dtype.str, list(value.shape), self._buffer(flat.data)]
        if kind is Array:
            return ["Array", value.dtype, list(value.shape), value.stype, self._tree(value.data)]
        if kind is ArrayRecord:
            return ["ArrayRecord", self._tree(content_of(value))]
        torch = sys.modules.get("torch")
        if torch is not None and isinstance(value, torch.Tensor):
            self._reserve(value.numel() * value.element_size())
            flat = value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
            dtype = str(value.dtype).removeprefix("torch.")
            metadata = [dtype, list(value.shape), str(value.device), value.requires_grad]
            return ["tensor", *metadata, self._buffer(flat.data)]
        return self._placeholder(value, self.current) if self.current else None

    def _placeholder(self, value: Any, current: CurrentModel) -> Tree:
        """Return the tree of a lazy model or a mean. The run would fetch a kept one anyway."""
        if is_unread(value) and value is current():  # storing it would fetch it in each round
            return ["current"]
        if type(value) is SumOfReplies:
            value.settle()
            return None if value.weights or value.offset is None else self._tree(value.numbers())
        if not isinstance(value, Deferred):
            return None
        if value.model is None:  # the state of an optimizer whose steps the nodes take
            raise Untouched
        return self._tree(value.copy())

    def _instance(self, value: Any) -> Tree:
        kind = type(value)
        name = f"{kind.__module__}:{kind.__qualname__}"
        if _class_named(name) is kind:
            if isinstance(value, Enum):
                return ["enum", name, value.name]
            if isinstance(value, tuple) and hasattr(kind, "_fields"):
                return ["namedtuple", name, [self._tree(element) for element in value]]
            if is_plain(value):
                return ["object", name, self._pairs(attributes_of(value))]
        raise Unstorable(f"has a {kind.__name__}")

    def _pairs(self, mapping: Mapping[Any, Any]) -> Tree:
        return [[self._tree(key), self._tree(value)] for key, value in mapping.items()]

    def _reserve(self, size: int) -> None:
        self.bytes_left -= size
        if self.bytes_left < 0:
            raise TooLarge("much larger than the model")

    def _buffer(self, data: bytes | memoryview) -> str:
        digest = hashlib.sha256(data).hexdigest()
        self.buffers[digest] = data
        return digest


@dataclass(frozen=True, slots=True)
class ValueReader:
    """Deserializes trees; ``buffers`` has the bytes of their arrays, by digest."""

    current: CurrentModel | None
    buffers: Mapping[str, bytes]
    restore: Restore | None = None

    def fill(self, target: Any, tree: Tree) -> bool:
        """Give an existing object the stored value, and return whether that was possible.

        Other names of the object then have the value too.
        """
        kind = tree[0] if isinstance(tree, list) else ""
        if kind == "state_dict" and has_state_dict(target):
            target.load_state_dict(self.value(tree[1]))
        elif kind == "generator" and isinstance(target, generator_kinds()):
            set_state(target, self.value(tree[1]))
        elif kind in (*MAPPINGS, "defaultdict") and isinstance(target, tuple(MAPPINGS.values())):
            _refill(target, self._pairs(tree[1]))
        elif kind == "ArrayRecord" and isinstance(target, ArrayRecord):
            _refill(target, dict(self.value(tree)))
        elif kind in ("list", "deque", "set") and type(target).__name__ == kind:
            items = self.value(tree)
            target.clear()
            getattr(target, "update" if kind == "set" else "extend")(items)
        elif kind in ("ndarray", "tensor"):
            return _copy_numbers(target, self.value(tree))
        elif kind == "object" and _class_named(tree[1]) is type(target):
            _set_attributes(target, self._pairs(tree[2]))
        else:
            return False
        return True

    def value(self, tree: Tree) -> Any:
        """Return a new object; raises ``Unstorable`` if only an existing one can be filled."""
        if not isinstance(tree, list):
            return tree
        match tree:
            case ["kept" | "part" | "loaded" | "given" as kind, label, content] if self.restore:
                return self.restore(self, kind, label, content)
            case [kind, items] if kind in _SEQUENCES:
                return _SEQUENCES[kind](map(self.value, items))
            case [kind, pairs] if kind in MAPPINGS:
                return MAPPINGS[kind](self._pairs(pairs))
            case ["defaultdict", pairs, factory]:
                return defaultdict(_FACTORIES[factory], self._pairs(pairs))
            case ["deque", items, maxlen]:
                return deque(map(self.value, items), maxlen)
            case [kind, text] if kind in _DATES:
                return _DATES[kind].fromisoformat(text)
            case ["timedelta", *parts]:
                return timedelta(*parts)
            case ["path", text]:
                return Path(text)
            case ["enum" | "namedtuple" | "object" as kind, name, content]:
                return self._instance(kind, name, content)
        return self._numbers(tree)

    def _numbers(self, tree: Tree) -> Any:
        match tree:
            case ["bytes", digest]:
                return self.buffers[digest]
            case ["ndarray" | "scalar" as kind, dtype, shape, digest]:
                array = np.frombuffer(self.buffers[digest], dtype).reshape(shape).copy()
                return array if kind == "ndarray" else array[()]
            case ["Array", dtype, shape, stype, data]:
                return Array(dtype, tuple(shape), stype, self.value(data))
            case ["ArrayRecord", content]:
                return record_with(self.value(content))
            case ["tensor", dtype, shape, device, requires_grad, digest] if "torch" in sys.modules:
                torch = sys.modules["torch"]
                flat = torch.from_numpy(np.frombuffer(self.buffers[digest], np.uint8).copy())
                tensor = flat.view(getattr(torch, dtype)).reshape(shape).to(device)
                return tensor.requires_grad_(requires_grad)
            case ["current"] if self.current:
                return self.current()
        raise Unstorable("an object that the app makes during the run")

    def _instance(self, kind: str, name: str, content: Any) -> Any:
        cls = _class_named(name)
        if cls is None:
            raise Unstorable(f"its class {name} is not imported")
        if kind == "enum":
            return cls[content]
        if kind == "namedtuple":
            return tuple.__new__(cls, map(self.value, content))
        instance = SimpleNamespace() if cls is SimpleNamespace else object.__new__(cls)
        _set_attributes(instance, self._pairs(content))
        return instance

    def _pairs(self, pairs: Tree) -> dict[Any, Any]:
        return {self.value(key): self.value(tree) for key, tree in pairs}


def digest_of(tree: Tree) -> str:
    """Return a text that is the same for equal values."""
    return hashlib.sha256(json.dumps(tree).encode()).hexdigest()


def is_mutable(value: object) -> bool:
    """Return whether a value that has a tree can change in place."""
    kind = type(value)
    if kind in _SCALARS:
        return False
    torch = sys.modules.get("torch")
    is_tensor = torch is not None and issubclass(kind, torch.Tensor)
    return kind in _MUTABLE or is_tensor or is_plain(value)


def has_state_dict(value: object) -> bool:
    """Return whether a value has ``state_dict`` and ``load_state_dict``, as in PyTorch."""
    return all(hasattr(type(value), name) for name in ("state_dict", "load_state_dict"))


def is_loaded(value: object) -> bool:
    """Return whether an object saves and loads its state through its own methods."""
    return has_state_dict(value) or isinstance(value, generator_kinds())


def is_plain(value: object) -> bool:
    """Return whether an object consists of its attributes, and belongs to the project."""
    kind = type(value)
    if kind is SimpleNamespace or (is_dataclass(kind) and is_flowers(value, "Parameters")):
        return True
    return is_of_project(kind) and kind.__new__ is object.__new__


def attributes_of(value: object) -> dict[str, Any]:
    """Return an object's instance attributes, including its ``__slots__``."""
    state = object.__getstate__(value)
    parts: Any = state if isinstance(state, tuple) else (state,)
    return {name: v for part in parts if part for name, v in part.items()}


def _class_named(name: str) -> Any:
    """Return a class that is imported already, if its instances may be stored."""
    module, _, path = name.partition(":")
    cls: Any = sys.modules.get(module)
    for part in path.split("."):
        cls = getattr(cls, "__dict__", {}).get(part)
    if not isinstance(cls, type):
        return None
    is_known = cls is SimpleNamespace or (module.startswith("flwr.") and path == "Parameters")
    return cls if is_known or is_of_project(cls) else None


def _refill(target: Any, items: dict[Any, Any]) -> None:
    target.clear()
    for key, value in items.items():  # the update of a Counter would add
        target[key] = value


def _set_attributes(target: object, attributes: dict[str, Any]) -> None:
    for name in attributes_of(target).keys() - attributes.keys():
        object.__delattr__(target, name)
    for name, value in attributes.items():
        object.__setattr__(target, name, value)


def _copy_numbers(target: Any, source: Any) -> bool:
    if not isinstance(target, type(source)):
        return False
    if (target.shape, target.dtype) != (source.shape, source.dtype):
        return False
    view = target if isinstance(target, np.ndarray) else target.detach()
    view[...] = source
    return True
