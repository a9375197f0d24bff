"""Plans the source edits with which ``flwr-gossip convert`` makes a Flower app decentralized.

``ServerAppComponents``, ``ServerApp``, ``Server`` and ``LegacyContext`` get
``strategy=serverless(strategy)``, or ``serverless(FedAvg())`` if they have none. With a wrapper,
``serverless`` goes around the outermost strategy. The ClientApp gets ``gossip_mod`` as its first
mod. ``secagg.py`` has the edits for secure aggregation.
"""

from __future__ import annotations

import ast

from .conversion import Conversion
from .obstacles import SCRIPTS, find_strategy_calls, uses
from .secagg import SecAgg, find_secagg
from .source.modules import argument_of, unpacks
from .source.project_code import Code, is_none

_NO_STRATEGY = (
    "This ServerApp starts no strategy of Flower. A protocol of its own needs the server. If it "
    "only averages the nodes' models, write serverless(FedAvg()).start(grid, initial_arrays, "
    "num_rounds) instead; see docs/convert.md."
)
_OWN_LOOP = (
    "The ServerApp sends its own messages here, and starts no strategy of Flower. If these rounds "
    "only compute the weighted mean of the nodes' models, replace them with "
    "serverless(FedAvg()).start(grid, initial_arrays, num_rounds); see docs/convert.md. "
    "Any other use of the models needs the server."
)
_NO_CLIENT = "No module of the app calls ClientApp(...). Write ClientApp(mods=[gossip_mod]) there."
_HIDDEN = "The source does not show the argument {0}. Write {0}=... in this call."


def change_apps(code: Code, conversion: Conversion, server: str, client: str) -> None:
    """Plan the edits of both apps. ``server`` and ``client`` are their names in messages."""
    detected = find_secagg(code, find_strategy_calls(code), is_app=True)
    secagg = detected if isinstance(detected, SecAgg) else None
    if not uses(code, r"flwr_gossip\.strategies\..*"):
        scripts = code.calls(SCRIPTS)  # serverless(...) works only in an app
        strategy_calls = [pair for pair in find_strategy_calls(code) if pair[0] not in scripts]
        if not strategy_calls and not conversion.obstacles:
            loops = [code.location(loop) for loop in _custom_loops(code)]
            conversion.obstacles[_OWN_LOOP if loops else _NO_STRATEGY] += loops or [server]
        for call, strategy in strategy_calls:
            _wrap_strategy(code, call, strategy, secagg.options if secagg else "", conversion)
    clients = code.calls(r"flwr\.(\w+\.)+ClientApp")
    if not clients and not conversion.obstacles:
        conversion.obstacles[_NO_CLIENT].append(client)
    if secagg:
        secagg.edit(code, conversion)  # this also adds gossip_mod
    else:
        for call in clients:
            _add_mod(code, call, conversion)
    conversion.write_code(code)


def _custom_loops(code: Code) -> list[ast.AST]:
    """Return the outermost loop around each call that sends messages, or else the call."""
    senders: list[ast.AST] = []
    for node in code.live:
        match node:
            case ast.Call(ast.Attribute(attr="send_and_receive" | "push_messages")):
                loops = [n for n in code.around(node) if isinstance(n, ast.For | ast.While)]
                senders.append(loops[-1] if loops else node)
    return senders


def _is_hidden(code: Code, call: ast.Call, name: str, conversion: Conversion) -> bool:
    """Return True, and add an obstacle, if ``*`` or ``**`` may pass the argument ``name``."""
    if is_hidden := unpacks(call):
        conversion.obstacles[_HIDDEN.format(name)].append(code.location(call))
    return is_hidden


def _wrap_strategy(
    code: Code, call: ast.Call, strategy: ast.expr | None, options: str, conversion: Conversion
) -> None:
    """Put ``serverless`` around the strategy of a call, or around FedAvg if it has none.

    ``options`` is the source text of further arguments for ``serverless``.
    """
    module = code.module[call]
    module.add_import("from flwr_gossip.strategies import serverless", call)
    is_started = isinstance(call.func, ast.Attribute) and call.func.attr == "start"
    if strategy and (is_started or not any(map(is_none, code.values(strategy)))):
        module.wrap(strategy, "serverless(", f"{options})")
        return
    default = module.import_fedavg("server", call)
    if strategy is None:
        if not _is_hidden(code, call, "strategy", conversion):
            module.add_argument(call, f"strategy=serverless({default}(){options})")
    elif is_none(strategy):
        module.replace(*module.span(strategy), f"serverless({default}(){options})")
    else:
        left, right = _brackets(strategy)
        module.wrap(strategy, f"serverless({left}", f"{right} or {default}(){options})")


def _add_mod(code: Code, call: ast.Call, conversion: Conversion) -> None:
    """Make ``gossip_mod`` the first mod of a ClientApp."""
    module = code.module[call]
    mods = argument_of(call, "mods", 1)
    for use in uses(code, r"flwr_gossip\.clients\.(mod\.)?gossip_mod"):
        parent, *around = code.around(use)
        decorators = [d for outer in around for d in getattr(outer, "decorator_list", ())]
        is_late = parent is mods and isinstance(mods, ast.List) and mods.elts[0] is not use
        if not isinstance(parent, ast.List) or not (is_late or set(decorators) & set(around)):
            return
        # It has no effect after another mod, or as a mod of a single function.
        use_module = code.module[use]
        if len(parent.elts) == 1:
            use_module.replace(*use_module.span(parent), "[]")
        else:
            use_module.remove_item(parent.elts, use)  # type: ignore[arg-type]
    module.add_import("from flwr_gossip.clients import gossip_mod", call)
    if mods is None:
        if not _is_hidden(code, call, "mods", conversion):
            module.add_argument(call, "mods=[gossip_mod]")
    elif isinstance(mods, ast.List) and mods.elts:
        start = module.span(mods)[0] + 1
        space = module.space_before(mods.elts[0])
        module.replace(start, start, f"{space}gossip_mod," if "\n" in space else "gossip_mod, ")
    elif isinstance(mods, ast.List) or is_none(mods):
        module.replace(*module.span(mods), "[gossip_mod]")
    else:
        left, right = _brackets(mods)
        module.wrap(mods, f"[gossip_mod, *({left}", f"{right} or [])]")


def _brackets(node: ast.expr) -> tuple[str, str]:
    """Return the brackets that an expression needs before ``or``."""
    return ("(", ")") if isinstance(node, ast.IfExp | ast.NamedExpr) else ("", "")
