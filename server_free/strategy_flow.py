"""Follows the replies and the model through the source of a strategy's methods.

This is an abstract interpretation: a value is a set of tags that say what it may hold. It describes
a round that has replies and no errors, so branches for other rounds are skipped. Replies must stay
in code that can be read. The model may go anywhere, and counts as changed only if the source shows
the change. ``serverless`` checks each real call as well.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce

INSTEAD = (
    "Keep this strategy, or use serverless(FedAvg(...)), in which robust=1 tolerates false models, "
    "and algorithm=... changes what the nodes exchange."
)
OPTIMIZERS = ("FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")

Methods = dict[str, ast.stmt]
"""The attributes of a class: a function's definition, or another node if there is none."""
Resolve = Callable[[ast.expr], ast.FunctionDef | None]

_READS = (
    "reads the arrays of a single node, which do not reach the server. If that is only for the "
    f"log, let the client report the number as a metric. Otherwise: {INSTEAD}"
)
_DROPS = (
    "averages only some of the replies, or others than it got. The nodes average before the server "
    "sees a reply. To leave a model out of a round's mean, let its client report 0 examples; to "
    "leave a node out beforehand, drop its message in configure_train or configure_fit."
)
_REWEIGHTS = "changes the weight of a reply. Let the client report that weight as its examples."
_AT_THE_CLIENT = (
    "Keep this strategy, or let each client make that change to the model that it gets."
)
_CHANGES = (
    f"changes or replaces the averaged model, which only the nodes have. {_AT_THE_CLIENT} "
    "For a server optimizer, use one of Flower's, such as serverless(FedAvgM(...))."
)
_SENDS = f"sends the nodes other arrays than the averaged model. {_AT_THE_CLIENT}"

_AGGREGATE = {"aggregate_fit", "aggregate_train"}
_CONFIGURE = {"configure_fit", "configure_train", "configure_evaluate"}
_STATE = {"current_arrays", "current_weights", "momentum_vector", "m_t", "v_t"}
_RATES = {"eta", "beta_1", "beta_2", "tau", "server_learning_rate", "server_momentum"}
_ARRAY_KEYS = {"'arrays'", "self.arrayrecord_key"}
_WEIGHT_KEYS = {"'num-examples'", "self.weighted_by_key"}
_ARRAY_READERS = {"to_numpy_ndarrays", "to_torch_state_dict", "count_bytes"}
_NO_MODEL = {"shape", "size", "dtype", "config", "config_records", "metadata", "keys", "len"}
_ARITHMETIC = {"clip", "clamp", "add", "sub", "subtract", "mul", "multiply", "div", "sign", "half"}
_COPIES = {"list", "tuple", "sorted", "reversed", "iter", "copy", "cast", "tqdm", "values"}
_HARMLESS = {
    *("len", "bool", "any", "all", "type", "isinstance", "hasattr", "id", "shuffle", "sort"),
    *("print", "pprint", "str", "repr", "format", "log", "debug", "info", "warning", "error"),
    *("aggregate_metricrecords", "train_metrics_aggr_fn"),
}
"""Functions that may get replies, because they do not read their arrays."""


@dataclass(frozen=True, slots=True)
class Objection:
    """A reason why a strategy needs a server, and what to do. ``text`` names the class."""

    node: ast.AST
    text: str


@dataclass(frozen=True, slots=True)
class _Value:
    """The things that an expression may hold.

    The tags are functions, and: "self"; "reply", its "content", another "record" in that, and
    "some" if replies were left out; the "model" or anything made from it, "changed" after
    arithmetic, and "other" for a value from elsewhere; "train" for the messages of a training.
    """

    tags: frozenset[str | _Function] = frozenset()  # including those of the parts
    parts: tuple[_Value, ...] = ()  # of a tuple, or one that stands for all items of a collection
    is_collection: bool = False

    def has(self, *tags: str) -> bool:
        return not self.tags.isdisjoint(tags)

    def tagged(self, *tags: str, without: str = "") -> _Value:
        parts = tuple(part.tagged(*tags, without=without) for part in self.parts)
        return replace(self, tags=self.tags.union(tags) - {without}, parts=parts)

    @property
    def item(self) -> _Value:
        return _join(self.parts) if self.parts else self

    def __or__(self, other: _Value) -> _Value:
        if not (self.tags and other.tags):
            return self if self.tags or (self.parts and not other.tags) else other
        if (len(self.parts), self.is_collection) != (len(other.parts), other.is_collection):
            return _Value(self.tags | other.tags)
        parts = tuple(a | b for a, b in zip(self.parts, other.parts, strict=True))
        return replace(self, tags=self.tags | other.tags, parts=parts)


_Names = dict[str, _Value]  # by their source text, such as "results" or "self.best"
_NOTHING = _Value()


@dataclass(frozen=True, eq=False)
class _Function:
    node: ast.FunctionDef | ast.Lambda
    outer: _Names


def _of(*tags: str | _Function) -> _Value:
    return _Value(frozenset(tags))


def _join(values: Iterable[_Value]) -> _Value:
    return reduce(_Value.__or__, values, _NOTHING)


def _tuple(*parts: _Value) -> _Value:
    return _Value(_join(parts).tags, parts)


def _many(item: _Value) -> _Value:
    return _Value(item.tags, (item,), is_collection=True)


def _merge(branches: Iterable[_Names | None]) -> _Names | None:
    """Return the names after branches. None stands for a branch that does not get there."""
    live = [names for names in branches if names is not None]
    merged = {}
    for key in {key for names in live for key in names}:
        unset = _of("other") if key.startswith("self.") else _NOTHING
        values = [names.get(key, unset) for names in live]
        is_partial = len({one.has("reply") for one in values if one.is_collection}) > 1
        merged[key] = _join(values).tagged("some") if is_partial else _join(values)
    return merged if live else None


@dataclass
class _Frame:
    node: ast.FunctionDef | ast.Lambda
    names: _Names
    result: _Value = _NOTHING
    returns: list[_Names] = field(default_factory=list)
    jumps: list[_Names] = field(default_factory=list)  # break and continue in the current loop
    loops: dict[str, ast.expr] = field(default_factory=dict)  # variable -> what it runs over


@dataclass
class Flow:
    """The analysis of the class ``name``; see :func:`.strategy_source.objections`."""

    base: str
    name: str
    classes: Sequence[Methods]
    resolve: Resolve
    _found: dict[str, Objection] = field(default_factory=dict)
    _stack: list[_Frame] = field(default_factory=list)
    _has_averaged: bool = False

    def objections(self) -> list[Objection]:
        """Call each method as Flower would, and return what speaks against the class."""
        model, replies = _of("model"), _many(_of("reply"))
        results = _many(_tuple(_NOTHING, _of("reply")))
        old = {"aggregate_fit": (_NOTHING, results), "configure_fit": (_NOTHING, model)}
        new = {
            "aggregate_train": (_NOTHING, replies),
            "_check_and_log_replies": (replies,),
            "configure_train": (_NOTHING, model),
            "start": (_NOTHING, model),
        }
        hooks = ({} if ".serverapp." in self.base else old | {"evaluate": (_NOTHING, model)}) | (
            {} if ".server." in self.base else new
        )
        hooks |= {"configure_evaluate": (_NOTHING, model), "aggregate_evaluate": ()}
        self._stack = [_Frame(ast.parse("lambda: 0", mode="eval").body, {})]  # type: ignore[arg-type]
        for hook, args in hooks.items():
            node = next((own[hook] for own in self.classes if hook in own), None)
            if node is None:
                continue
            self._has_averaged = False
            result = self._method(node, hook, self.classes, args, {})
            first = result.parts[0] if result.parts else result
            if hook in (*_AGGREGATE, "start") and not self._has_averaged:
                call = "self.aggregate_train" if hook == "start" else f"super().{hook}"
                text = f"does not let Flower average in {hook}. If it needs the weighted mean, call"
                self._object(node, f"{text} {call}(...). Otherwise: {INSTEAD}")
            elif hook in _AGGREGATE and (first.has("changed", "other") or not first.has("model")):
                self._object(node, _CHANGES)
            elif hook == "_check_and_log_replies" and first.has("some"):
                self._object(node, _DROPS)
            # Another method may read the replies that this one has kept.
            names = self._stack[0].names
            self._stack[0].names = {k: v for k, v in names.items() if v.has("reply", "content")}
        return list(self._found.values())

    def _object(self, node: ast.AST, text: str) -> _Value:
        self._found.setdefault(text, Objection(node, f"{self.name} {text}"))
        return _NOTHING

    def _block(self, body: Sequence[ast.stmt], names: _Names | None) -> _Names | None:
        """Run statements on a copy of ``names``; return None if they never reach their end."""
        frame = self._stack[-1]
        for node in body:
            if names is None:
                break
            frame.names = dict(names)
            names = self._statement(node, frame)
        return names

    def _statement(self, node: ast.stmt, frame: _Frame) -> _Names | None:
        match node:
            case ast.If(test, body, orelse):
                truth, names = self._truth(test), frame.names
                ways = [way for way, skip in ((body, False), (orelse, True)) if truth is not skip]
                return _merge([self._block(way, names) for way in ways])
            case ast.For() | ast.While():
                outer, names = frame.jumps, frame.names
                for _ in range(2):  # the second pass sees the values that the first one left
                    frame.jumps, frame.names = [], dict(names)
                    if isinstance(node, ast.For):
                        frame.loops[ast.unparse(node.target)] = node.iter
                        self._assign(node.target, self._value(node.iter).item)
                    names = _merge([self._block(node.body, frame.names), *frame.jumps]) or names
                frame.jumps = outer
                return _merge([names, self._block(node.orelse, names)])
            case ast.Try(body, _, orelse, finalbody):
                names = frame.names
                after = self._block([*body, *orelse], names)
                final = self._block(finalbody, after or names)
                return None if after is None else final
            case ast.With(items, body):
                for one in items:
                    self._value(one.context_expr)
                return self._block(body, frame.names)
            case ast.Match(subject, cases):
                self._value(subject)
                names = frame.names
                return _merge([names, *(self._block(case.body, names) for case in cases)])
            case ast.Return(value):
                result = self._value(value)
                is_aggregate = getattr(frame.node, "name", "") in _AGGREGATE and self._has_averaged
                if is_aggregate and (*result.parts, result)[0].has("changed", "other"):
                    self._object(node, _CHANGES)
                frame.result |= result
                frame.returns.append(frame.names)
                return None
            case ast.Break() | ast.Continue():
                frame.jumps.append(frame.names)
                return None
            case ast.Raise():
                return None
            case ast.FunctionDef(name):
                frame.names[name] = _of(_Function(node, frame.names))
            case ast.Assign(targets, value):
                found = self._value(value)
                for target in targets:
                    self._assign(target, found)
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._value(value))
            case ast.AugAssign(target, op, value):
                found = self._value(ast.BinOp(target, op, value))
                self._assign(target, found)
                if found.has("changed") and ast.unparse(target) in frame.loops:
                    self._mutate(frame.loops[ast.unparse(target)], _many(found))
            case ast.Delete([ast.Subscript(owner), *_]):
                self._mutate(owner, _many(_of("some", "changed")))
            case ast.Expr(value) | ast.Assert(value):
                self._value(value)
        return frame.names

    def _truth(self, test: ast.expr) -> bool | None:
        """Return the value of a condition if there are replies and no errors, or else None."""
        match test:
            case ast.UnaryOp(ast.Not(), operand):
                truth = self._truth(operand)
                return None if truth is None else not truth
            case ast.BoolOp(op, values):
                truths, decisive = {self._truth(one) for one in values}, isinstance(op, ast.Or)
                return decisive if decisive in truths else None if None in truths else not decisive
            case ast.Compare(left, [op], [ast.Constant(None | 0) | ast.Attribute(attr="OK") as to]):
                truth = self._truth(left)
                is_negated = isinstance(op, ast.Is | ast.Eq | ast.LtE)
                if truth is None or isinstance(op, ast.GtE | ast.Lt):
                    return None
                return truth == (is_negated == isinstance(to, ast.Attribute))
            case ast.Attribute(ast.Attribute(attr="status"), "code"):
                return True
            case ast.Call(ast.Name("len"), [one]):
                return self._truth(one)
            case ast.Call(ast.Attribute(attr="has_error" | "has_content" as name)):
                return name == "has_content"
            case ast.Attribute(owner, "num_examples" | "error" | "parameters" as name):
                if self._value(owner).has("reply"):
                    return name != "error"
        value = self._value(test)
        is_there = value.has("reply", "content", "model") and not value.has("some", "changed")
        return True if is_there and not isinstance(test, ast.Call) else None

    def _assign(self, target: ast.expr, value: _Value) -> None:
        match target:
            case ast.Tuple(elts) | ast.List(elts):
                fits = len(value.parts) == len(elts) and not value.is_collection
                for index, one in enumerate(elts):
                    self._assign(one, value.parts[index] if fits else value.item)
                return
            case ast.Starred(inner):
                return self._assign(inner, _many(value.tagged("some")))
            case ast.Attribute(owner, name):
                held = self._value(owner)
                if held.has("self") and name in _STATE | _RATES and self.base.endswith(OPTIMIZERS):
                    text = (
                        f"changes {name} during the run, but the nodes take the optimizer's step."
                    )
                    self._object(target, f"{text} Set it once, or schedule the clients' rate.")
                elif held.has("reply") and name in ("num_examples", "parameters", "content"):
                    self._object(target, _REWEIGHTS if name == "num_examples" else _DROPS)
                elif held.has("model") and name == "parameters":
                    self._check_sent(target, value)
            case ast.Subscript(owner, key):
                held = self._value(owner)
                if held.has("record") and ast.unparse(key) in _WEIGHT_KEYS:
                    self._object(target, _REWEIGHTS)
                elif held.has("content") and ast.unparse(key) in _ARRAY_KEYS:
                    self._object(target, _DROPS)
                elif ast.unparse(owner).endswith(".content") and ast.unparse(key) in _ARRAY_KEYS:
                    self._check_sent(target, value)
                is_foreign = held.has("model") and not value.has("model")
                item = value.item if isinstance(key, ast.Slice) else value
                self._mutate(owner, _many(item.tagged("changed") if is_foreign else item))
        self._stack[-1].names[self._key(target)] = value
        return None

    def _key(self, node: ast.expr) -> str:
        names = self._stack[-1].names
        first, dot, rest = ast.unparse(node).partition(".")
        return (
            f"self.{rest}" if dot and names.get(first, _NOTHING).has("self") else first + dot + rest
        )

    def _mutate(self, node: ast.expr, value: _Value) -> None:
        """Add to the things that the object ``node`` holds."""
        key, names = self._key(node), self._stack[-1].names
        held = names.get(key, _NOTHING)
        if (key in names or key.startswith("self.")) and not held.has("self"):
            names[key] = (held | value).tagged(without="other")

    def _check_sent(self, node: ast.AST, arrays: _Value) -> None:
        if arrays.has("changed", "other"):
            self._object(node, _SENDS)

    def _value(self, node: ast.AST | None) -> _Value:
        frame = self._stack[-1]
        key = self._key(node) if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) else ""
        if key in frame.names:
            return frame.names[key]
        match node:
            case None | ast.Name():
                return _NOTHING
            case ast.Call(ast.Name("getattr"), [owner, ast.Constant(str(name)), *_]):
                return self._attribute(node, self._value(owner), name)
            case ast.Call(ast.Name("RecordDict"), [ast.Dict(keys, values) as records]):
                for label, record in zip(keys, values, strict=True):
                    if label and ast.unparse(label) in _ARRAY_KEYS:
                        self._check_sent(record, self._value(record))
                return self._value(records)
            case ast.Call():
                return self._call(node)
            case ast.Attribute(owner, name):
                return self._attribute(node, self._value(owner), name)
            case ast.Subscript(owner, index):
                return self._item(node, self._value(owner), index)
            case ast.Tuple(elts) if not any(isinstance(one, ast.Starred) for one in elts):
                return _tuple(*map(self._value, elts))
            case ast.List(elts) | ast.Set(elts) | ast.Tuple(elts) | ast.Dict(_, elts):
                return _many(_join(map(self._value, elts)).tagged(without="other"))
            case ast.Starred(inner):
                return self._value(inner).item
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                outer, truths = dict(frame.names), set()
                for loop in node.generators:
                    self._assign(loop.target, self._value(loop.iter).item)
                    truths |= {self._truth(test) for test in loop.ifs}
                item = self._value(node.value if isinstance(node, ast.DictComp) else node.elt)
                frame.names = outer
                item = item.tagged("some") if None in truths else item
                return _many(_NOTHING if False in truths else item)
            case ast.IfExp(test, body, orelse):
                truth = self._truth(test)
                ways = ((body, False), (orelse, True))
                return _join(self._value(way) for way, skip in ways if truth is not skip)
            case ast.BoolOp(ast.Or(), [first, *_]) if self._truth(first):
                return self._value(first)
            case ast.BoolOp(_, values):
                return _join(map(self._value, values))
            case ast.BinOp(left, _, right):
                a, b = self._value(left), self._value(right)
                if isinstance(right, ast.List | ast.Dict) or (a.is_collection and b.is_collection):
                    return (a | b).tagged(without="other")  # joins two collections
                return (a | b).tagged("changed") if (a | b).has("model") else a | b
            case ast.NamedExpr(target, inner):
                self._assign(target, self._value(inner))
                return self._value(target)
            case ast.Lambda():
                return _of(_Function(node, frame.names))
            case ast.Yield(inner):
                frame.result |= _many(self._value(inner))
                return _NOTHING
        for child in ast.iter_child_nodes(node):
            self._value(child)
        return _NOTHING

    def _attribute(self, node: ast.AST, owner: _Value, name: str) -> _Value:
        if owner.has("self"):
            if name in _STATE and self.base.endswith(OPTIMIZERS):
                text = f"uses the optimizer's {name}, which only the nodes have."
                self._object(node, f"{text} Use the model that super() returns, or remove this.")
            return _of("other")
        if owner.has("reply", "content") and name in ("parameters", "array_records"):
            return self._object(node, _READS)
        if owner.has("reply") and name == "content":
            return _of("content")
        if owner.has("content", "record"):
            return _of("record")
        return _NOTHING if name in _NO_MODEL else _Value(owner.tags & {"model", "changed", "other"})

    def _item(self, node: ast.AST, owner: _Value, index: ast.expr) -> _Value:
        self._value(index)
        if isinstance(index, ast.Slice):
            return owner.tagged("some") if index.lower or index.upper else owner
        if owner.has("content") and not owner.parts:
            return (
                self._object(node, _READS) if ast.unparse(index) in _ARRAY_KEYS else _of("record")
            )
        if ast.unparse(index) in ("'config'", "self.configrecord_key"):
            return _NOTHING
        if isinstance(index, ast.Constant) and owner.is_collection:
            return owner.item.tagged("some")
        if isinstance(index, ast.Constant) and index.value in range(len(owner.parts)):
            return owner.parts[int(str(index.value))]
        return owner.item

    def _call(self, node: ast.Call) -> _Value:
        args: list[_Value] = []
        for one in node.args:
            value = self._value(one.value if isinstance(one, ast.Starred) else one)
            is_spread = isinstance(one, ast.Starred)
            args += (value.parts or [value]) if is_spread else [value]
        named = {one.arg or "**": self._value(one.value) for one in node.keywords}
        result = self._dispatch(node, args, named)
        if _join([*args, *named.values()]).has("model"):
            # As in set_weights(net, arrays) or net.load_state_dict(state)
            for other in [*node.args, getattr(node.func, "value", node.func)]:
                if not self._stack[-1].names.get(self._key(other), _NOTHING).has("model", "reply"):
                    self._mutate(other, _of("model"))
        return result

    def _dispatch(
        self, node: ast.Call, args: Sequence[_Value], named: Mapping[str, _Value]
    ) -> _Value:
        """Return the result of a call, which goes to the project's code or to a library."""
        callee, owner = node.func, _NOTHING
        name = getattr(callee, "attr", getattr(callee, "id", ""))
        match callee:
            case ast.Attribute(ast.Call(ast.Name("super"))):
                running = [frame.node for frame in self._stack]
                places = [i for f in running for i, c in enumerate(self.classes) if f in c.values()]
                later = self.classes[places[-1] + 1 :] if places else ()
                return self._method(node, name, later, args, named)
            case ast.Attribute(inner):
                owner = self._value(inner)
                if owner.has("self"):
                    return self._method(node, name, self.classes, args, named)
            case _:
                if local := [one for one in self._value(callee).tags if isinstance(one, _Function)]:
                    return _join(self._invoke(one, args, named) for one in local)
        given = _join([*args, *named.values()])
        if given.has("self", "reply", "content", "record", "model") and (
            own := self.resolve(callee)
        ):
            is_bound = [one.arg for one in own.args.args[:1]] in (["cls"], ["self"])
            first = [_NOTHING] if is_bound and not (args and args[0].has("self")) else []
            return self._decorated(own, [*first, *args], named)
        if args and args[0].has("self") and name in (*_AGGREGATE, "configure_train", "start"):
            self._object(
                node, f"calls {ast.unparse(callee)}(self, ...). Write super().{name}(...)."
            )
            return self._method(node, name, (), args[1:], named)
        return self._library(node, name, owner, args, named)

    def _method(
        self,
        node: ast.AST,
        name: str,
        classes: Sequence[Methods],
        args: Sequence[_Value],
        named: Mapping[str, _Value],
    ) -> _Value:
        """Return the result of the method of the first class that has it, or else of Flower's."""
        own = next((one[name] for one in classes if name in one), None)
        given, extra = _join([*args, *named.values()]), ["train"] * (name == "configure_train")
        if isinstance(own, ast.FunctionDef):
            is_static = "staticmethod" in map(ast.unparse, own.decorator_list)
            return self._decorated(own, [_of("self")] * (not is_static) + [*args], named).tagged(
                *extra
            )
        if own is node:
            text = f"has no source for {name} that can be checked. Define it with def, in a file."
            self._object(node, text)
        if name in _AGGREGATE:
            self._has_averaged = True
            if given.has("some") or not given.has("reply"):
                self._object(node, _DROPS)
            return _tuple(_of("model"), _NOTHING)
        if name in _CONFIGURE:
            by_name = [named[key] for key in ("parameters", "arrays") if key in named]
            self._check_sent(node, _join([*args[1:2], *by_name]))
            return _many(_of("model", *extra))
        if name == "_check_and_log_replies":
            return _tuple(args[0] if args else named.get("replies", given), _NOTHING)
        self._has_averaged |= name == "start"
        if not isinstance(node, ast.Call) or name == "aggregate_evaluate":
            return _NOTHING
        return self._library(node, name, _NOTHING, args, named)

    def _library(
        self,
        node: ast.Call,
        name: str,
        owner: _Value,
        args: Sequence[_Value],
        named: Mapping[str, _Value],
    ) -> _Value:
        """Return the result of code whose source is not read, such as a method of ``owner``."""
        given = _join([*args, *named.values()])
        receiver = getattr(node.func, "value", node.func)
        holds_replies = (given | owner).has("reply", "content")
        subject = owner if owner.has("reply", "content", "model") or not args else _join(args)
        for key in (one.value for one in node.keywords if one.arg == "key"):
            if not isinstance(key, ast.Call):  # such as itemgetter(0)
                self._dispatch(ast.Call(key, [], []), [subject.item], {})
        if name in ("FitIns", "EvaluateIns"):
            self._check_sent(node, args[0] if args else named.get("parameters", _NOTHING))
        match name:
            case "append" | "extend" | "insert" if args:
                self._mutate(receiver, _many(args[-1].item if name == "extend" else args[-1]))
                return _NOTHING
            case "pop" | "remove" if owner.has("reply"):
                self._mutate(receiver, owner.tagged("some"))
                return owner.item
            case "get" | "pop" if owner.has("content") and node.args:
                return self._item(node, owner, node.args[0])
            case "values" | "items" if owner.has("content") and not owner.parts:
                return _of("record")
            case "items":
                return _many(_tuple(_NOTHING, owner.item))
            case "enumerate" | "zip" if args:
                items = [_NOTHING, args[0].item] if name == "enumerate" else [a.item for a in args]
                return _many(_tuple(*items))
            case "map" | "filter" if len(node.args) == 2 and holds_replies:
                item = self._dispatch(ast.Call(node.args[0], [], []), [args[1].item], {})
                body = getattr(node.args[0], "body", None)
                if name == "map":
                    return _many(item)
                return args[1] if body and self._truth(body) else args[1].tagged("some")
            case "next" | "min" | "max" | "get" if holds_replies:
                return (owner if name == "get" else args[0]).item.tagged("some")
            case "Message" if re.search(r"\.TRAIN\b|'train'", ast.unparse(node)):
                return _of("model", "train")
            case "ndarrays_to_parameters" | "ArrayRecord" if given.has("model"):
                return _Value(given.tags)
            case "send_and_receive":
                return _many(_of("reply")) if given.has("train") else _NOTHING
        if (name in _COPIES and subject.tags) or (name == "dict" and holds_replies):
            return subject
        if name in _ARRAY_READERS and owner.has("record"):
            return self._object(node, _READS)
        if name in _HARMLESS or name in _NO_MODEL:
            return _NOTHING
        if given.has("reply", "content"):
            text = f"passes replies to {ast.unparse(node.func)}, which may read their arrays."
            return self._object(node.func, f"{text} Pass only their metrics. Otherwise: {INSTEAD}")
        if (given | owner).has("model"):
            is_changed = (given | owner).has("changed") or name.rstrip("_") in _ARITHMETIC
            return _of("model", *["changed"] * is_changed)
        if owner.has("record"):
            return owner
        return _of("other") if args or named or isinstance(node.func, ast.Attribute) else _NOTHING

    def _decorated(
        self, node: ast.FunctionDef, args: Sequence[_Value], named: Mapping[str, _Value]
    ) -> _Value:
        """Call a function through the project's decorators. Those of libraries only pass it on."""
        functions = [_Function(node, {})]
        for one in reversed(node.decorator_list):
            if own := self.resolve(one.func if isinstance(one, ast.Call) else one):
                value = _of(_Function(own, {}))
                calls = [[_NOTHING]] if isinstance(one, ast.Call) else []  # as in @retry(3)
                for given in [*calls, [_of(*functions)]]:
                    inner = [f for f in value.tags if isinstance(f, _Function)]
                    value = _join(self._invoke(f, given, {}) for f in inner)
                functions = [f for f in value.tags if isinstance(f, _Function)] or functions
        return _join(self._invoke(one, args, named) for one in functions)

    def _invoke(
        self, function: _Function, args: Sequence[_Value], named: Mapping[str, _Value]
    ) -> _Value:
        node, caller = function.node, self._stack[-1]
        # Recursion ends at once, but a decorator's wrapper may be around several methods.
        if sum(frame.node is node for frame in self._stack) > (2 if function.outer else 0):
            return _join(args)
        shared = {key: value for key, value in caller.names.items() if key.startswith("self.")}
        positional = [one.arg for one in (*node.args.posonlyargs, *node.args.args)]
        names = function.outer | shared
        for name in (*positional, *(one.arg for one in node.args.kwonlyargs)):
            names[name] = named.get(name, named.get("**", _NOTHING))
        names.update(zip(positional, args, strict=False))
        if node.args.vararg:
            names[node.args.vararg.arg] = _tuple(*args[len(positional) :])
        if node.args.kwarg:
            names[node.args.kwarg.arg] = _join(v for k, v in named.items() if k not in positional)
        frame = _Frame(node, names)
        self._stack.append(frame)
        body = [ast.Return(node.body)] if isinstance(node, ast.Lambda) else node.body
        after = _merge([self._block(body, names), *frame.returns]) or {}
        self._stack.pop()
        caller.names |= {key: value for key, value in after.items() if key.startswith("self.")}
        return frame.result
