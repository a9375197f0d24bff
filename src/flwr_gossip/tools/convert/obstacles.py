"""Static analysis for ``flwr-gossip convert``: can a project train without a server?

An obstacle is a finding that blocks the conversion.

Unused code, which is not in ``code.live``, does not count. If the code chooses among several
strategies, a warning names those that need a server, and a run that chooses one stops with the same
advice. Flower's median, trimmed mean, Krum and Bulyan are also refused as a base class or
inside a wrapper.

If adaptive clipping is optional in a project, ``convert`` only warns, and a run that turns it on
stops.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Sequence

from flwr_gossip.server_free.options.needs_server import (
    FIXED_CLIPPING,
    base_advice,
    why_unsupported,
)

from .conversion import Conversion
from .old_flower import old_calls, refused_arguments, removed
from .secagg import Doubt, find_secagg
from .source.modules import Module, argument_of, arguments_of, is_flower
from .source.project_code import Code, Value, is_none
from .workflows import judge_workflows, workflow_contexts

STRATEGY = r"flwr\.(compat\.)?server(app)?\.strategy\.(\w+\.)?(?!Result)[A-Z]\w+"
_SERVER = r"flwr\.(\w+\.)+Server"
COMPONENTS = r"flwr\.(\w+\.)+ServerApp(Components)?"
SCRIPTS = r"flwr\.(\w+\.)+start_(server|simulation)"

_MOD = "adaptiveclipping_mod"  # it needs a server

_OPTIONAL_MOD = "This mod seems to be optional. If it is switched on, the run stops and says:"
_OWN_FLOWER = (
    "The project imports this copy of Flower, but the converted app would run with the installed "
    "one, without any changes that the copy has. If it has none that matter, move the copy away."
)
_UNKNOWN = (
    "The source does not show which strategy this is. It runs, and is stopped if it needs a server."
)
_NOT_KEPT = (
    "{} has {}, which needs one exact average, so {} cannot keep it. --strategy serverless does."
)
_OWN_METHODS = (
    "{} chooses the nodes and their weights itself. This class keeps its configs, its metrics and "
    "code that reads the mean. If it asks idle nodes, drops or reweights replies or changes the "
    "mean, the run stops; --strategy serverless keeps all that. A rule for choosing nodes can "
    "also go into configure_round."
)
_SINGLE_MODELS = (
    "This code seems to handle the models of single nodes. Their weighted mean, shapes, len() and "
    "np.isnan work; any other use, such as a median, stops the run at that line."
)
_WITHOUT_STEP = {"server_momentum": 0.0, "server_learning_rate": 1.0}

_BEFORE_REPLIES = r"__init__|_get_initial_parameters|initialize_parameters|configure_\w+"
_ARRAY_KEYS = ("'arrays'", "self.arrayrecord_key")
_NOT_A_REPLY = r"(self|super\(\))(\.\w+)*|\w*ins"

Advice = Callable[[str, bool], str]
"""Maps a Flower class's name, and whether it is subclassed, to advice; "" if it can run."""


def judge(
    modules: Sequence[Module],
    conversion: Conversion,
    is_app: bool,
    is_imported: bool = False,
) -> Code:
    """Add obstacles and warnings for the code in these modules that needs a server.

    ``is_app`` is False for scripts without apps of their own, whose calls of Flower are not edited.
    With ``is_imported``, no module runs as ``__main__``.
    """
    code = conversion.code = Code(modules, conversion.folder, is_imported)

    for directory in dict.fromkeys([conversion.folder, modules[0].path.parent]):
        if is_flower(directory / "flwr"):
            conversion.obstacles[_OWN_FLOWER].append(conversion.name(directory / "flwr"))
    for node, advice in [*removed(code), *refused_arguments(code)]:
        conversion.warnings[advice].append(code.location(node))
        conversion.outdated.append(code.location(node))
    for node, advice in old_calls(code):
        conversion.warnings[advice].append(code.location(node))
    for node in uses(code, rf"flwr\.(\w+\.)*{_MOD}"):
        if isinstance(getattr(node, "ctx", None), ast.Store):  # as after a failed import
            continue
        advice = why_unsupported(_MOD)
        # gossip_mod sees the mods that the app really has, so a doubt can be left to the run.
        if _is_optional(code, node):
            conversion.warnings[f"{_OPTIONAL_MOD} {advice}"].append(code.location(node))
        else:
            conversion.obstacles[advice].append(code.location(node))
    judge_workflows(code, conversion)
    secagg = find_secagg(code, find_strategy_calls(code), is_app)
    conversion.is_secure = secagg is not None or _has_secure_strategy(code)
    if isinstance(secagg, Doubt):
        for node, advice in secagg.advice():
            conversion.obstacles[advice].append(code.location(node))
    if uses(code, r"flwr_gossip\.strategies\.(\w+\.)?(Gossip|Teleportation(Search)?)"):
        return code  # it was converted by hand, or by an earlier version
    for node in _single_model_uses(code):
        conversion.warnings[_SINGLE_MODELS].append(code.location(node))
    _judge_strategies(code, conversion, base_advice)
    return code


def judge_plan(code: Code, conversion: Conversion, name: str) -> None:
    """Add advice on what Gossip or Teleportation cannot keep, unlike serverless."""
    has_step = any(
        code.literal(node.value) != _WITHOUT_STEP[node.arg]
        for node in code.live
        if isinstance(node, ast.keyword) and node.arg in _WITHOUT_STEP
    )

    def why_not(base: str, is_extended: bool) -> str:
        kind = base.rpartition(".")[2]
        if kind in ("FedAdam", "FedYogi", "FedAdagrad") or (kind == "FedAvgM" and has_step):
            return _NOT_KEPT.format(kind, "a server optimizer", name)
        if re.fullmatch(FIXED_CLIPPING, kind):
            return _NOT_KEPT.format(kind, "central noise", name)
        return base_advice(base, is_extended)

    _judge_strategies(code, conversion, why_not)
    for cls in _server_classes(code):
        if _methods(cls, "(aggregate|configure)_(fit|train)"):
            conversion.warnings[_OWN_METHODS.format(name)].append(code.location(cls))


def _judge_strategies(code: Code, conversion: Conversion, why_not: Advice) -> None:
    """Add obstacles if all of the project's strategies are refused, and warnings if some are."""
    refused: list[tuple[ast.AST, str]] = []
    has_choice = False  # True if a strategy that it may use is unknown or needs no server
    mentioned = _named_strategies(code)
    for call, strategy in find_strategy_calls(code):
        argument = strategy or next((kw.value for kw in call.keywords if kw.arg is None), None)
        choices = _choices(code, argument, mentioned) if argument else {}
        if argument and (not choices or _is_from_another_library(code, argument)):
            conversion.warnings[_UNKNOWN].append(code.location(call))
        verdicts = [
            _objections(lineage, node, why_not)
            for kind, node in _unwrapped(code, choices, mentioned, why_not).items()
            for lineage in code.lineages(kind)
            if _bases(lineage)
        ]
        has_choice |= not choices or not all(verdicts)
        refused += [objection for verdict in verdicts for objection in verdict]
    for node, advice in dict.fromkeys(refused):
        if has_choice:
            text = f"This choice of strategy is not supported, and stops a run. {advice}"
            conversion.warnings[text].append(code.location(node))
        else:
            conversion.obstacles[advice].append(code.location(node))


def _has_secure_strategy(code: Code) -> bool:
    """Return True if a strategy gets ``secure=True``, or has noise that implies it."""
    if code.calls(rf"flwr\.(\w+\.)+{FIXED_CLIPPING}"):
        return True
    calls = code.calls(r"flwr_gossip\.strategies\..*")
    return any(ast.unparse(kw) == "secure=True" for call in calls for kw in call.keywords)


def _is_optional(code: Code, node: ast.AST) -> bool:
    """Return True if a node runs only under a condition."""
    tests = [n.test for n in code.around(node) if isinstance(n, ast.If | ast.IfExp)]
    return any("__name__" not in ast.unparse(test) for test in tests)


def uses(code: Code, pattern: str) -> list[ast.AST]:
    """Return the live expressions that have a matching full name."""
    return [n for n in code.live if re.fullmatch(pattern, code.full_name(n))]


def find_strategy_calls(code: Code) -> list[tuple[ast.Call, ast.expr | None]]:
    """Return the calls that run a strategy, each with its expression, or None for FedAvg."""
    pairs: list[tuple[ast.Call, ast.expr | None]] = []
    for call in code.live:
        match call:
            case ast.Call(func=ast.Attribute(value=owner, attr="start")):
                classes = [n for n in code.around(call) if isinstance(n, ast.ClassDef)]
                has_grid = {"grid", "initial_arrays"} & {
                    *(kw.arg for kw in call.keywords),
                    *map(ast.unparse, call.args),
                }
                kinds = code.values(owner)
                is_other = any(_is_plain_class(code, kind) for kind in kinds)
                starts = any(_is_strategy(code, k) for k in kinds) or (has_grid and not is_other)
                if starts and not any(_is_strategy(code, kind) for kind in classes):
                    pairs.append((call, owner))
    for call in workflow_contexts(code):
        pairs.append((call, argument_of(call, "strategy", 2)))
    has_main = any(
        isinstance(node, ast.FunctionDef) and ast.unparse(decorator).endswith(".main()")
        for node in code.live
        for decorator in getattr(node, "decorator_list", ())
    )
    servers = code.calls(_SERVER)
    for call in code.calls(f"{COMPONENTS}|{SCRIPTS}"):
        is_app = any(code.base(v, r".*\.ServerApp") for v in code.values(call.func))
        strategy = argument_of(call, "strategy", 2)
        is_elsewhere = has_main or pairs or not is_none(argument_of(call, "server_fn", 4))
        if is_app and is_elsewhere and is_none(strategy):
            continue
        if is_none(argument_of(call, "server", 0)) or not servers:
            pairs.append((call, strategy))
    for call in servers:
        # A subclass may take the strategy by position.
        kinds = [k for v in code.values(call.func) for k in code.ancestry(v)]
        inits = [f for k in kinds if isinstance(k, ast.ClassDef) for f in _methods(k, "__init__")]
        names = [arg.arg for arg in inits[0].args.args[1:]] if inits else []
        position = names.index("strategy") if "strategy" in names else None
        pairs.append((call, argument_of(call, "strategy", position)))
    return pairs


def _methods(kind: ast.ClassDef, pattern: str) -> list[ast.FunctionDef]:
    functions = [node for node in kind.body if isinstance(node, ast.FunctionDef)]
    return [function for function in functions if re.fullmatch(pattern, function.name)]


def _is_plain_class(code: Code, value: Value) -> bool:
    """Return whether ``value`` is a project class that has no methods from a library class.

    A wrapper with ``__getattr__`` may have all methods of the strategy inside it.
    """
    kinds = code.ancestry(value)
    classes = [k for k in kinds if isinstance(k, ast.ClassDef)]
    is_proxy = any(_methods(c, "__getattr__") for c in classes)
    has_start = any(_methods(c, "start") for c in classes)
    return classes == kinds and (has_start or not is_proxy)


def _named_strategies(code: Code) -> dict[Value, ast.AST]:
    """Return the strategies that the code constructs or lists, each with its first mention."""
    named: dict[Value, ast.AST] = {}
    for node in code.live:
        parent = code.around(node)[0]
        is_called = isinstance(parent, ast.Call) and parent.func is node
        is_listed = isinstance(parent, ast.Dict | ast.List | ast.IfExp | ast.Return)
        if isinstance(node, ast.Name | ast.Attribute) and (is_called or is_listed):
            for value in code.values(node):
                if _is_strategy(code, value):
                    named.setdefault(value, node)
    return named


def _choices(code: Code, argument: ast.expr, named: dict[Value, ast.AST]) -> dict[Value, ast.AST]:
    """Return the strategies that an expression may be, each with a node that names it."""
    values = [v for v in code.values(argument) if not is_none(v)]
    if not values:
        return {"flwr.server.strategy.FedAvg": argument}
    resolved = {v: named.get(v, argument) for v in values if _is_strategy(code, v)}
    # If the expression cannot be followed, it may be any strategy that the project makes.
    return resolved if all(v in resolved for v in values) else named | resolved


def _unwrapped(
    code: Code, choices: dict[Value, ast.AST], named: dict[Value, ast.AST], why_not: Advice
) -> dict[Value, ast.AST]:
    """Return ``choices`` with each wrapper replaced by the strategies that it wraps.

    A wrapper is a strategy that is always made from another one, and is not refused itself.
    """
    calls = [n for n in code.live if isinstance(n, ast.Call)]
    called = {call: code.values(call.func) for call in calls}
    unwrapped = {}
    waiting = list(choices.items())
    for kind, node in waiting:  # grows meanwhile
        inside = [_passed_strategies(code, call) for call in calls if kind in called[call]]
        inner = {s: named.get(s, node) for wrapped in inside for s in wrapped if s != kind}
        is_refused = why_not(code.base(kind, STRATEGY), isinstance(kind, ast.ClassDef))
        if inner and all(inside) and not is_refused:
            waiting += [pair for pair in inner.items() if pair[0] not in dict(waiting)]
        else:
            unwrapped[kind] = node
    return unwrapped


def _passed_strategies(code: Code, call: ast.Call) -> list[Value]:
    values = (v for argument in arguments_of(call) for v in code.values(argument))
    return [v for v in values if _is_strategy(code, v)]


def _is_from_another_library(code: Code, argument: ast.expr) -> bool:
    """Return True if a library other than Flower may make this strategy, as a wrapper does."""
    names = [v for v in code.values(argument) if isinstance(v, str)]
    return any(name.partition(".")[0] not in ("flwr", "flwr_gossip") for name in names)


def _is_strategy(code: Code, value: Value) -> bool:
    return bool(code.base(value, STRATEGY))


def _bases(lineage: list[Value]) -> list[str]:
    return [base for base in lineage if isinstance(base, str) and re.fullmatch(STRATEGY, base)]


def _objections(lineage: list[Value], node: ast.AST, why_not: Advice) -> list[tuple[ast.AST, str]]:
    """Return why a class with this ``lineage`` needs a server, with the node to report."""
    kind = lineage[0]
    for base in _bases(lineage):
        advice = why_not(base, isinstance(kind, ast.ClassDef))
        if advice and isinstance(kind, ast.ClassDef):
            return [(kind, f"{kind.name} extends {base.rpartition('.')[2]}. {advice}")]
        if advice:
            return [(node, advice)]
    return []


def _server_classes(code: Code) -> list[ast.ClassDef]:
    """Return the used classes that get replies: strategies, mixins, wrappers and servers."""
    classes = [node for node in code.live if isinstance(node, ast.ClassDef)]
    return [
        kind
        for kind in classes
        if code.base(kind, f"{STRATEGY}|{_SERVER}") or _methods(kind, "aggregate_(fit|train)")
    ]


def _single_model_uses(code: Code) -> list[ast.AST]:
    """Return each server method's and helper's first read of a single node's model from a reply.

    This is a guess from names, so it only leads to a warning. A run observes what the code does.
    """
    functions = [
        node
        for kind in _server_classes(code)
        for node in kind.body
        if isinstance(node, ast.FunctionDef) and not re.fullmatch(_BEFORE_REPLIES, node.name)
    ]
    first_uses: list[ast.AST] = []
    for function in functions:  # grows meanwhile
        nodes = [node for node in ast.walk(function) if isinstance(node, ast.expr)]
        for helper in map(code.function, nodes):
            if helper and helper not in functions:
                functions.append(helper)
        reads = [node for node in nodes if _is_model_of_a_reply(code, node)]
        if reads:
            first_uses.append(min(reads, key=lambda node: node.lineno))
    return first_uses


def _is_model_of_a_reply(code: Code, node: ast.expr) -> bool:
    match node:
        case ast.Attribute(owner, "parameters", ast.Load()):
            is_called = getattr(code.around(node)[0], "func", None) is node  # model.parameters()
            return not is_called and not re.fullmatch(_NOT_A_REPLY, ast.unparse(owner))
        case ast.Attribute(attr="array_records"):
            return True
        case ast.Attribute(owner, "to_numpy_ndarrays" | "to_torch_state_dict"):
            return ".content[" in ast.unparse(owner)
        case ast.Subscript(ast.Attribute(attr="content"), key, ast.Load()):
            return ast.unparse(key) in _ARRAY_KEYS
        case ast.Call(ast.Attribute(ast.Attribute(attr="content"), "get"), [key, *_]):
            return ast.unparse(key) in _ARRAY_KEYS
    return False
