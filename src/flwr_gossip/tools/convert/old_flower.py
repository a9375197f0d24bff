"""Finds code for an earlier Flower API, which ``flwr-gossip convert`` updates or reports.

- A name that Flower has moved, such as ``flwr.common.parameter`` or ``Weights``, is updated. So are
  a strategy's ``eval_fn``, ``fraction_eval`` and ``min_eval_clients``.
- An unused import of a name that Flower has removed is deleted.
- ``FitRes``, ``EvaluateRes`` and ``ParametersRes`` without a ``status`` get one.
- For other code that the installed Flower does not support, a warning names the line.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Collection, Iterator
from functools import cache
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.scripts.calls import check_argument

from .source.modules import argument_of
from .source.project_code import Code

_STARTS = r"flwr\.(\w+\.)+start_(server|client|numpy_client|simulation)"
_NEW_KEYWORDS = {
    "eval_fn": "evaluate_fn",
    "fraction_eval": "fraction_evaluate",
    "min_eval_clients": "min_evaluate_clients",
}
# The default argument evaluates the old expression once, as the call did.
_EVALUATE = "lambda server_round, parameters, config, evaluate={}: evaluate(parameters)"
_NEW_NAMES = {
    "Weights": "NDArrays",
    "ParametersRes": "GetParametersRes",
    "weights_to_parameters": "ndarrays_to_parameters",
    "parameters_to_weights": "parameters_to_ndarrays",
}
_OK = 'flwr.common.Status(flwr.common.Code.OK, "")'
# The fields of a client's results that Flower 0.x did not require, with the values that it implied.
_NEW_FIELDS = {
    "ParametersRes": {"status": _OK},
    "FitRes": {"status": _OK, "metrics": "{}"},
    "EvaluateRes": {"status": _OK, "metrics": "{}"},
}
# The public modules that may have taken over a name from below a package. Strategies come first,
# since flwr.serverapp has other ones of the same names.
_HOMES = {
    "flwr.server.strategy.": ("flwr.server.strategy",),
    "flwr.server.": ("flwr.server", "flwr.serverapp"),
    "flwr.client.": ("flwr.client", "flwr.clientapp"),
    "flwr.common.": ("flwr.common", "flwr.app"),
}
_ZERO = "This is written for Flower 0.x."
_FORCED = (
    "Remove force_final_distributed_eval; it is not supported if fraction_evaluate is below 1."
)


def removed(code: Code) -> Iterator[tuple[ast.AST, str]]:
    """Yield the uses of names that the installed Flower lacks, and :func:`moved` cannot fix."""
    mended = dict(moved(code))
    for node in code.live:
        for name in _flowers_names(node, code):
            root = ast.unparse(node).partition(".")[0]  # its import may be mended
            new_name = _new_name(name if node in mended else code.module[node].names.get(root, ""))
            is_mended = bool(new_name) or name in _unused(node, code)
            missing = "" if is_mended else _missing(name)
            if missing and not _is_optional(node, code):
                yield node, f"Flower {version('flwr')} has {missing}. Update this code."


def refused_arguments(code: Code) -> Iterator[tuple[ast.AST, str]]:
    """Yield the arguments of the ``start_*`` functions that a converted script would refuse."""
    for call in code.calls(_STARTS):
        function = code.full_name(call.func)
        if not re.fullmatch(_STARTS, function):  # another name for it, such as a partial
            continue
        for keyword in call.keywords:
            try:
                if keyword.arg:
                    check_argument(function.rpartition(".")[2], keyword.arg)
            except PlanError as error:
                yield keyword, str(error)


def missing_fields(code: Code) -> Iterator[tuple[ast.Call, str]]:
    """Yield the clients' results in the form of Flower 0.x, each with the arguments to add."""
    for call in (node for node in code.live if isinstance(node, ast.Call)):
        package, _, name = code.full_name(call.func).rpartition(".")
        keywords = [kw.arg for kw in call.keywords]
        is_readable = not call.args and None not in keywords
        if package.startswith("flwr.") and is_readable and "status" not in keywords:
            fields = _NEW_FIELDS.get(name, {})
            added = [f"{key}={value}" for key, value in fields.items() if key not in keywords]
            if added:
                yield call, ", ".join(added)


def renamed_keywords(code: Code) -> Iterator[tuple[ast.keyword, str]]:
    """Yield the arguments of Flower 0.x that reach a strategy, each with its new text."""
    for call in code.calls(r"flwr\.server\.strategy\..*"):
        classes = [c for value in code.values(call.func) for c in code.ancestry(value)]
        subclasses = [c for c in classes if isinstance(c, ast.ClassDef)]
        mentioned = {word for c in subclasses for word in re.findall(r"\w+", ast.unparse(c))}
        for keyword in call.keywords:
            # A subclass may take the old name itself.
            if keyword.arg not in _NEW_KEYWORDS or keyword.arg in mentioned:
                continue
            value = ast.unparse(keyword.value)
            if keyword.arg == "eval_fn" and value != "None":
                value = _EVALUATE.format(value)
            yield keyword, f"{_NEW_KEYWORDS[keyword.arg]}={value}"


def moved(code: Code) -> Iterator[tuple[ast.ImportFrom | ast.Attribute, str]]:
    """Yield the uses of names that Flower now has elsewhere, each with its new text."""
    for node in code.module:  # even an unused function's annotations are evaluated
        names = _flowers_names(node, code)
        unused = _unused(node, code)
        if not (unused or any(map(_new_name, names))) or _is_optional(node, code):
            continue
        module = code.module[node]
        if isinstance(node, ast.ImportFrom):
            space = module.space_before(node)
            yield (
                node,
                (space if "\n" in space else "; ").join(_new_imports(node, unused)) or "pass",
            )
        elif isinstance(node, ast.Attribute):
            root = ast.unparse(node).partition(".")[0]
            package = f"{module.names[root]}."
            new = _new_name(names[0])
            if new.startswith(package):
                yield node, f"{root}.{new.removeprefix(package)}"


def _unused(node: ast.AST, code: Code) -> list[str]:
    """Return the full names that Flower no longer has, and that the project only imports."""
    if not isinstance(node, ast.ImportFrom) or not _flowers_names(node, code):
        return []
    unused = []
    for alias in node.names:
        name = f"{node.module}.{alias.name}"
        if alias.name != "*" and _missing(name) and not _new_name(name):
            bound = alias.asname or alias.name
            if not any(
                bound in (getattr(n, "id", ""), getattr(n, "attr", "")) for n in code.module
            ):
                unused.append(name)
    return unused


def _new_imports(node: ast.ImportFrom, unused: Collection[str]) -> list[str]:
    """Return statements that bind an import's used names, from their present modules."""
    by_module: dict[str, list[str]] = {}
    for alias in node.names:
        old = f"{node.module}.{alias.name}"
        if old in unused:
            continue
        home, _, name = (_new_name(old) or old).rpartition(".")
        bound = alias.asname or alias.name
        by_module.setdefault(home, []).append(name if name == bound else f"{name} as {bound}")
    return [f"from {home} import {', '.join(names)}" for home, names in by_module.items()]


@cache
def _new_name(old: str) -> str:
    """Return the present full name of something that Flower has moved; else ""."""
    outer, _, name = old.rpartition(".")
    if not name or not old.startswith("flwr.") or not _missing(old):
        return ""
    new_outer = _new_name(outer)
    if new_outer:  # as for MessageType.TRAIN
        return f"{new_outer}.{name}"
    homes = next((homes for package, homes in _HOMES.items() if old.startswith(package)), ())
    name = _NEW_NAMES.get(name, name)
    for home in homes:
        if name in getattr(import_module(home), "__all__", ()):
            return f"{home}.{name}"
    return ""


def old_calls(code: Code) -> Iterator[tuple[ast.AST, str]]:
    """Yield the forms of Flower 0.x that converted scripts still accept, each with advice."""
    for node in code.live:
        if isinstance(node, ast.ClassDef) and code.base(node, r"flwr\.(\w+\.)+(NumPy)?Client"):
            for method in node.body:
                if re.match(r"def get_parameters\(self\)", ast.unparse(method)):
                    yield method, f"{_ZERO} Write get_parameters(self, config)."
    for call in code.calls(_STARTS):
        if any(not isinstance(arg, ast.Starred) for arg in call.args):
            yield call, f"{_ZERO} Name all arguments, as in server_address=..."
        if argument_of(call, "force_final_distributed_eval"):
            yield call, f"{_ZERO} {_FORCED}"
        config = argument_of(call, "config")
        is_dict = isinstance(config, ast.Name) and _is_assigned_a_dict(config, code)
        if is_dict or isinstance(config, ast.Dict) or argument_of(call, "num_rounds"):
            yield call, f"{_ZERO} Write config=flwr.server.ServerConfig(num_rounds=...)."


def _is_assigned_a_dict(name: ast.Name, code: Code) -> bool:
    assignments = [n for n in code.module[name].nodes if isinstance(n, ast.Assign)]
    values = [a.value for a in assignments if ast.unparse(a.targets[0]) == name.id]
    return bool(values) and all(isinstance(v, ast.Dict) for v in values)


def _flowers_names(node: ast.AST, code: Code) -> list[str]:
    """Return the full names in Flower that a node imports or uses."""
    names = []
    match node:
        case ast.ImportFrom(str(module), aliases, 0):
            names = [f"{module}.{alias.name}".removesuffix(".*") for alias in aliases]
        case ast.Import(aliases):
            names = [f"{alias.name}." for alias in aliases]  # the dot marks a module
        case ast.Attribute(ctx=ast.Load()) if not isinstance(code.around(node)[0], ast.Attribute):
            names = [code.full_name(node)]
    return [name for name in names if name.startswith("flwr.") and ".__" not in name]


def _is_optional(node: ast.AST, code: Code) -> bool:
    """Return True if the code goes on without this node, or never evaluates it."""
    inner = node
    is_import = isinstance(node, ast.Import | ast.ImportFrom)
    is_lazy = code.module[node].names.get("annotations") == "__future__.annotations"
    for outer in code.around(node):
        if isinstance(outer, ast.Try) and (is_import or "AttributeError" in ast.unparse(outer)):
            return True
        if isinstance(outer, ast.If) and re.search(
            "TYPE_CHECKING|hasattr", ast.unparse(outer.test)
        ):
            return True
        if is_lazy and inner in (
            getattr(outer, "annotation", None),
            getattr(outer, "returns", None),
        ):
            return True
        inner = outer
    return False


@cache
def _missing(name: str) -> str:
    """Describe the first part of a dotted name that Flower lacks; "" if the name exists."""
    parts = name.rstrip(".").split(".")
    with warnings.catch_warnings(action="ignore"):  # such as those about deprecated modules
        try:
            owner = import_module("flwr")
            for index, part in enumerate(parts[1:], 1):
                path = ".".join(parts[: index + 1])
                is_package = hasattr(owner, "__path__")
                if is_package and find_spec(path):
                    owner = import_module(path)
                elif hasattr(owner, part):
                    return ""
                elif is_package and (parts[index + 1 :] or name.endswith(".")):
                    return f"no module {path}"
                else:
                    return f"no {part} in {owner.__name__}"
        except ImportError:  # it exists, but needs an extra of Flower
            return ""
    return ""
