"""Checks a project's Flower workflows (``DefaultWorkflow``) for ``flwr-gossip convert``.

``serverless`` can run under a workflow with Flower's default steps, but not with custom steps.
"""

from __future__ import annotations

import ast
import re

from .conversion import Conversion
from .source.modules import argument_of, arguments_of
from .source.project_code import Code, is_none

WORKFLOW = r"flwr\.(\w+\.)+DefaultWorkflow"
CONTEXT = r"flwr\.(\w+\.)+LegacyContext"
SECAGG_WORKFLOW = r"flwr\.(\w+\.)+SecAgg(Plus)?Workflow"

_OWN_STEPS = (
    "A workflow with steps of its own needs a server. If it only trains and evaluates, write "
    "DefaultWorkflow() without arguments and with a LegacyContext, or ServerApp(server_fn=...)."
)


def judge_workflows(code: Code, conversion: Conversion) -> None:
    """Add an obstacle for each workflow that ``serverless`` cannot run."""
    has_context = bool(code.calls(CONTEXT))
    if code.calls(r"flwr\.(\w+\.)+ServerAppComponents") and not has_context:
        return  # a workflow needs a LegacyContext: Flower never runs one that a server_fn makes
    for call in constructions(code, WORKFLOW):
        # Even under a condition: a run would not notice that all models go to the server.
        if not (has_context and _has_known_steps(code, call)):
            conversion.obstacles[_OWN_STEPS].append(code.location(call))


def workflow_contexts(code: Code) -> list[ast.Call]:
    """Return the calls of ``LegacyContext``, if all workflows that may get one can be converted."""
    workflows = constructions(code, WORKFLOW)
    if workflows and all(_has_known_steps(code, call) for call in workflows):
        return code.calls(CONTEXT)
    return []


def constructions(code: Code, pattern: str) -> list[ast.Call]:
    """Return the calls that construct a matching workflow, but not the calls that run it."""
    classes = {node.name for node in code.live if isinstance(node, ast.ClassDef)}
    return [
        call
        for call in code.calls(pattern)
        if code.full_name(call.func) or ast.unparse(call.func) in classes
    ]


def is_exactly(code: Code, node: ast.AST, pattern: str) -> bool:
    """Return True if an expression is certainly this class of Flower, or an object of it."""
    return all(isinstance(v, str) and re.fullmatch(pattern, v) for v in code.values(node))


def _has_known_steps(code: Code, call: ast.Call) -> bool:
    """Return True if a workflow has Flower's default steps, or a secure aggregation step."""
    fit = argument_of(call, "fit_workflow", 0)
    if fit and any(code.base(v, SECAGG_WORKFLOW) for v in code.values(fit)):
        return True
    return is_exactly(code, call.func, WORKFLOW) and all(map(is_none, arguments_of(call)))
