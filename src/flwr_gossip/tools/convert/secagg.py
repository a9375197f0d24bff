"""Replaces Flower's secure aggregation with ``secure=True``, for ``flwr-gossip convert``.

``secure=True`` is the option of ``serverless`` for secure aggregation among the nodes. The default
masks are no substitute for Flower's SecAgg workflow and client mod, since they trust the
coordinator, and other options turn them off. So these are removed only if the one strategy that
gets ``secure=True`` is certainly the one that the workflow runs. Any other mention of them blocks
the conversion, also in code that the project's defaults switch off.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from .conversion import Conversion
from .old_flower import moved
from .source.modules import Module, argument_of, arguments_of
from .source.project_code import Code, is_none
from .workflows import CONTEXT, SECAGG_WORKFLOW, WORKFLOW, constructions, is_exactly

StrategyCalls = Sequence[tuple[ast.Call, ast.expr | None]]
"""The calls that run a strategy, each with the strategy's expression, or None for FedAvg."""

_MOD = r"flwr\.(\w+\.)+secagg(plus)?_mod"
_CLIENT_APP = r"flwr\.(\w+\.)+ClientApp"
_MOD_NAME = r"([\w.]+[.:])?secagg(plus)?_mod"
_WORKFLOW_NAME = r"([\w.]+[.:])?SecAgg(Plus)?Workflow"
_FIRST_MODEL_NAMES = re.compile(r"initial(ize)?_parameters")
_METRIC_FUNCTIONS = ("fit_metrics_aggregation_fn", "evaluate_metrics_aggregation_fn")
_AGGREGATING = ("aggregate_fit", "aggregate_evaluate")
_CONDITIONS = (ast.If, ast.IfExp, ast.BoolOp, ast.Match, ast.ExceptHandler)

_THRESHOLD = (
    "Flower opens no sum of fewer models than this, but secure=True opens one if most nodes of "
    "a round have trained. To keep the threshold, set gossip-min-group to that number of sites in "
    "each site's node config; such sites refuse site_metrics=True"
)
_RANGES = "the range adapts to the updates, so the sum neither clips them nor overflows"
_ARGUMENTS = {
    "num_shares": "the protocol has no secret shares",
    "reconstruction_threshold": _THRESHOLD,
    "max_weight": _RANGES,
    "clipping_range": _RANGES,
    "quantization_range": _RANGES,
    "modulus_range": _RANGES,
    "timeout": (
        "dead nodes are detected by their heartbeats, and slow ones are waited for; "
        "ServerConfig(round_timeout=...) sets a limit"
    ),
}
"""The arguments of Flower's workflows -> what takes their place."""

_METRICS = (
    "Unlike Flower's, it also pools the metrics and the numbers of examples: each reply has the "
    "group's means, so code that filters, ranks or weights nodes by them needs site_metrics=True."
)
_SITE_METRICS = (
    "The project has its own code for metrics, so site_metrics=True shows it each site's values, "
    "as Flower's does. Sites with gossip-min-group decline such a run; if that code only takes "
    "weighted means, you can remove the option."
)
_REPLACED = (
    "secure=True replaces Flower's secure aggregation. {} The workflow's arguments are dropped:{}"
)
_FIRST_MODEL = (
    "With secure=True, the strategy needs initial_parameters, and none was found. Without them, "
    "all sites would get one site's unmasked model, so the run stops."
)
_SCRIPTS = (
    "scripts start it. Their app, serverless_app.py, will need serverless(strategy, secure=True) "
    "before its first run"
)
_EDIT_WORKFLOW = (
    "Remove this workflow of Flower's secure aggregation, so that DefaultWorkflow() has no "
    "arguments, and write serverless(strategy, secure=True) in its LegacyContext. "
    f"{_METRICS} Mind reconstruction_threshold: {_THRESHOLD}."
)
_EDIT_STRATEGY = (
    "Write serverless(strategy, secure=True) here, around the outermost strategy (from "
    "flwr_gossip.strategies import serverless). Without secure=True, the masks do not guard "
    "against the coordinator."
)
_EDIT_MOD = (
    "Remove this mod of Flower's secure aggregation. serverless(strategy, secure=True) and "
    "gossip_mod take its place."
)


@dataclass(frozen=True)
class Doubt:
    """Why a project's secure aggregation cannot be converted safely, and the code involved."""

    node: ast.AST
    reason: str
    workflows: Sequence[ast.AST]
    mods: Sequence[ast.AST]
    strategy_calls: StrategyCalls

    def advice(self) -> Iterator[tuple[ast.AST, str]]:
        """Yield the reason, and the lines to change by hand."""
        text = "The project uses secure aggregation, which must not get lost"
        yield self.node, f"{text}, but {self.reason}. Change the following by hand."
        yield from ((call, _EDIT_STRATEGY) for call, _ in self.strategy_calls)
        yield from ((node, _EDIT_WORKFLOW) for node in self.workflows)
        yield from ((node, _EDIT_MOD) for node in self.mods)


@dataclass(frozen=True)
class SecAgg:
    """A project's secure aggregation, in the form that can be converted."""

    workflow: ast.Call
    """The call of ``DefaultWorkflow``."""
    step: ast.Call
    """The call that constructs the ``fit_workflow``, such as ``SecAggPlusWorkflow(...)``."""
    assignment: ast.stmt | None
    """The statement that keeps this step in a variable."""
    mods: dict[ast.List, ast.expr]
    """Each ClientApp's list of mods -> Flower's mod in it."""
    reads_metrics: bool
    """True if the project has its own code for the sites' metrics."""

    @property
    def options(self) -> str:
        """The source text of the further arguments for ``serverless``."""
        return ", secure=True, site_metrics=True" if self.reads_metrics else ", secure=True"

    def edit(self, code: Code, conversion: Conversion) -> None:
        """Plan to remove the step, and to put ``gossip_mod`` in place of the mod."""
        module = code.module[self.workflow]
        start, end = module.span(self.workflow.func)[1], module.span(self.workflow)[1]
        module.replace(start, end, "()")
        if self.assignment:
            module.remove_statement(self.assignment)
        metrics = _SITE_METRICS if self.reads_metrics else _METRICS
        conversion.warnings[_REPLACED.format(metrics, _dropped(self.step))].append(
            code.location(self.step)
        )
        if not any(_FIRST_MODEL_NAMES.search(other.text) for other in {*code.module.values()}):
            conversion.warnings[_FIRST_MODEL].append(code.location(self.step))
        for mod_list, mod in self.mods.items():
            _replace_mod(code.module[mod], mod_list, mod)
        removed = [self.assignment or self.step, *self.mods.values()]
        _remove_imports(code, {node for root in removed for node in ast.walk(root)})


class _Uncertain(Exception):
    """Aborts the analysis at the first AST node that does not have the expected form."""

    def __init__(self, node: ast.AST, reason: str) -> None:
        self.node = node
        self.reason = reason


def find_secagg(code: Code, strategy_calls: StrategyCalls, is_app: bool) -> SecAgg | Doubt | None:
    """Return the project's secure aggregation if any, as a ``Doubt`` if it is not convertible."""
    workflows = _mentions(code, _WORKFLOW_NAME)
    mods = _mentions(code, _MOD_NAME)
    if not workflows and not mods:
        return None
    workflow_nodes = [*workflows, *constructions(code, SECAGG_WORKFLOW)]
    if not is_app:
        return Doubt([*workflows, *mods][0], _SCRIPTS, workflow_nodes, mods, strategy_calls=())
    try:
        if not workflows:
            raise _Uncertain(mods[0], "its ServerApp has no workflow for this mod")
        if not mods:
            raise _Uncertain(workflows[0], "its ClientApp has no mod for this workflow")
        workflow, step, assignment = _workflow(code, workflows)
        _check_strategy(code, workflow, strategy_calls)
        return SecAgg(workflow, step, assignment, _mods(code, mods), _reads_metrics(code))
    except _Uncertain as doubt:
        return Doubt(doubt.node, doubt.reason, workflow_nodes, mods, strategy_calls)


def _reads_metrics(code: Code) -> bool:
    """Return True if the project has a function for metrics, or a strategy that aggregates them."""
    for node in code.live:
        match node:
            case ast.keyword(name, value) if name in _METRIC_FUNCTIONS and not is_none(value):
                return True
            case ast.Constant(name) | ast.Attribute(_, name) if name in _METRIC_FUNCTIONS:
                return True  # the key of a dict of arguments, or a strategy's attribute
            case ast.FunctionDef(name) if name in _AGGREGATING:
                return True
    return False


def _mentions(code: Code, pattern: str) -> list[ast.AST]:
    """Return the expressions with a matching name, also behind an alias or in a string."""
    mentions: list[ast.AST] = []
    for node in code.live:
        match node:
            case ast.Name(name, ast.Load()) | ast.Attribute(_, name, ast.Load()):
                imported = code.full_name(node)
                # Only a module of the project can give it yet another name.
                is_indirect = imported and not imported.startswith("flwr.")
                values = code.values(node) if is_indirect else []
                names = [name, imported, *(v for v in values if isinstance(v, str))]
            case ast.Constant(str(name)):
                names = [name]
            case _:
                names = []
        if any(re.fullmatch(pattern, name) for name in names):
            mentions.append(node)
    return mentions


def _workflow(
    code: Code, mentions: Sequence[ast.AST]
) -> tuple[ast.Call, ast.Call, ast.stmt | None]:
    """Return the only ``DefaultWorkflow``, its secure step, and the assignment of that step."""
    steps = constructions(code, SECAGG_WORKFLOW)
    for call in steps:
        if not is_exactly(code, call.func, SECAGG_WORKFLOW):
            raise _Uncertain(
                call, "this may be a subclass of Flower's workflow, whose steps are unknown"
            )
    workflows = constructions(code, WORKFLOW)
    if len(steps) != 1 or len(workflows) != 1:
        raise _Uncertain(mentions[0], "it does not make exactly one such workflow")
    step, workflow = steps[0], workflows[0]
    fit = argument_of(workflow, "fit_workflow", 0)
    origin, assignment = _origin(code, fit)
    for call in (step, workflow):
        _check_unconditional(code, call)
    if origin is not step:
        raise _Uncertain(workflow, "the source does not show that this always gets that workflow")
    extra = [a for a in arguments_of(workflow) if a is not fit and not is_none(a)]
    if extra or not is_exactly(code, workflow.func, WORKFLOW):
        raise _Uncertain(workflow, "this workflow also has steps of its own")
    removed = list(ast.walk(assignment or step))
    for node in [*mentions, *(n for n in removed if isinstance(n, ast.NamedExpr))]:
        if node not in removed or isinstance(node, ast.NamedExpr):
            raise _Uncertain(node, "other code depends on its workflow")
    return workflow, step, assignment


def _check_strategy(code: Code, workflow: ast.Call, strategy_calls: StrategyCalls) -> None:
    """Raise unless the project's only strategy is in the context with which the workflow runs."""
    for node in code.live:
        if code.full_name(node).startswith("flwr_gossip."):
            raise _Uncertain(node, "it is converted in part")
    contexts = code.calls(CONTEXT)
    if len(contexts) != 1 or [call for call, _ in strategy_calls] != contexts:
        raise _Uncertain(workflow, "it does not have exactly one strategy, in a LegacyContext")
    _check_unconditional(code, contexts[0])
    runs = [
        node
        for node in code.live
        if isinstance(node, ast.Call) and _origin(code, node.func)[0] is workflow
    ]
    context = argument_of(runs[0], "context", 1) if runs else None
    if context is None or not is_exactly(code, context, CONTEXT):
        raise _Uncertain(workflow, "the source does not show which context this workflow gets")
    _check_unconditional(code, runs[0])
    for node in code.live:
        match node:
            case ast.Attribute(owner, "strategy", ast.Store()) if ast.unparse(owner) != "self":
                raise _Uncertain(node, "this line may replace the strategy")
            case ast.Call(ast.Name("setattr"), [_, ast.Constant("strategy"), _]):
                raise _Uncertain(node, "this line may replace the strategy")


def _mods(code: Code, mentions: Sequence[ast.AST]) -> dict[ast.List, ast.expr]:
    """Return the list of mods of each ClientApp, with Flower's mod in it."""
    mod_by_list = {}
    for call in code.calls(_CLIENT_APP):
        mod_list, _ = _origin(code, argument_of(call, "mods", 1))
        mods = [e for e in getattr(mod_list, "elts", ()) if e in mentions]
        if not isinstance(mod_list, ast.List) or not mods or not is_exactly(code, mods[0], _MOD):
            raise _Uncertain(call, "the source does not show that this always has Flower's mod")
        _check_unconditional(code, mod_list)
        mod_by_list[mod_list] = mods[0]
    for node in mentions:
        if node not in mod_by_list.values():
            raise _Uncertain(node, "this mod is used outside a ClientApp's list of mods")
    return mod_by_list


def _origin(code: Code, node: ast.expr | None) -> tuple[ast.expr | None, ast.stmt | None]:
    """Resolve a variable to its value and assignment, or else return ``(node, None)``.

    The variable must be assigned once and read only here, so that no other code can change it.
    """
    if not isinstance(node, ast.Name):
        return node, None
    module = code.module[node]
    uses = [n for n in module.nodes if isinstance(n, ast.Name) and n.id == node.id]
    if len(uses) != 2 or _is_used_elsewhere(code, module, node.id):
        return node, None
    target = uses[0] if uses[1] is node else uses[1]
    statement, block, *_ = (*code.around(target), None)
    match statement:
        case ast.Assign([only], value) | ast.AnnAssign(only, _, ast.expr() as value):
            if only is target and block in code.around(node):
                return value, statement
    return node, None


def _is_used_elsewhere(code: Code, module: Module, name: str) -> bool:
    """Return True if another module may import ``name`` from ``module``."""
    stem = module.path.parent.name if module.path.stem == "__init__" else module.path.stem
    others = [m for m in dict.fromkeys(code.module.values()) if m is not module]
    names = [full for m in others for full in (*m.names.values(), *m.starred)]
    names += [m.full_name(node) for m in others for node in m.nodes]
    return any(f".{full}".endswith((f".{stem}.{name}", f".{stem}.")) for full in names)


def _check_unconditional(code: Code, node: ast.AST) -> None:
    for outer in code.around(node):
        is_main = isinstance(outer, ast.If) and "__name__" in ast.unparse(outer.test)
        if isinstance(outer, _CONDITIONS) and not is_main:
            raise _Uncertain(node, "a condition decides whether this line runs")


def _dropped(step: ast.Call) -> str:
    """Return lines on what becomes of the arguments of a workflow."""
    passed = {kw.arg for kw in step.keywords}
    if step.args:
        passed |= {"num_shares", "reconstruction_threshold"}
    by_reason: dict[str, list[str]] = {}
    for name, reason in _ARGUMENTS.items():
        if name in passed or None in passed:  # ** may pass any
            by_reason.setdefault(reason, []).append(name)
    return "".join(f"\n    {', '.join(names)}: {why}." for why, names in by_reason.items())


def _replace_mod(module: Module, mod_list: ast.List, mod: ast.expr) -> None:
    """Remove Flower's mod from a list, and make ``gossip_mod`` its first element."""
    first = mod_list.elts[0]
    module.add_import("from flwr_gossip.clients import gossip_mod", mod_list)
    if first is mod:
        module.replace(*module.span(mod), "gossip_mod")
    else:
        module.wrap(first, f"gossip_mod,{module.space_before(first)}", "")
        module.remove_item(mod_list.elts, mod)


def _remove_imports(code: Code, removed: Collection[ast.AST]) -> None:
    """Remove the imports of Flower's workflow and mod, if only the ``removed`` nodes use them."""
    rewritten = dict(moved(code))
    for node, module in code.module.items():
        if not isinstance(node, ast.ImportFrom) or node in rewritten:
            continue
        for alias in node.names:
            name = alias.asname or alias.name
            uses = [n for n in module.nodes if isinstance(n, ast.Name) and n.id == name]
            is_flowers = re.fullmatch(f"{SECAGG_WORKFLOW}|{_MOD}", f"{node.module}.{alias.name}")
            is_removed = uses and all(use in removed for use in uses)
            if not (is_flowers and is_removed) or _is_used_elsewhere(code, module, name):
                continue
            if len(node.names) == 1:
                module.remove_statement(node)
            else:
                module.remove_item(node.names, alias)
