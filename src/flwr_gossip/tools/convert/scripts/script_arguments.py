"""Finds a script's inputs (arguments, environment, prompts, Hydra keys) and guesses their purpose.

``flwr-gossip convert`` must know which inputs select a node's data. Names and help texts are the
only evidence for most inputs. So an input counts as harmless only if it is recognised; any other
input may select data.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

from flwr_gossip.tools.convert.source.modules import Module, argument_of, read_modules
from flwr_gossip.tools.convert.source.project_settings import hydra_settings

from .subcommands import TOP, subcommand_of

SITE = (
    "client|partition|node|site|user|device|worker|party|participant|hospital|silo|shard|agent|"
    "bank|clinic|center|centre|institution|org|edge|peer"
)
COUNT = re.compile(
    rf"(n|nb|no|num|number|total)_?(of_|total_)?({SITE}|supernode|partie)s?"
    rf"|({SITE})s(_num|_number)?|({SITE})s?_(count|total)|world_size"
)
_INDEX = re.compile(
    rf"(fl_|my_|data_)?({SITE})_?(id|idx|index|num|number|no|name)?"
    r"|[cpnu]?id|idx|index|rank|part|(data|part|split)_?(id|idx|index)"
)
_ADDRESSES = {
    r"(.*_|server)?port": "8080",
    r"(.*_|server)?(ip|host)(_?addr(ess)?)?": "127.0.0.1",
    r"(fl_|flower_)?server(_url)?|(.*_|server)?addr(ess)?": "127.0.0.1:8080",
}
_SETTING = re.compile(
    r"(^|_)(epoch|round|batch|batchsize|bs|lr|learning|momentum|decay|dropout|optimizer|optim|step|"
    r"iter|iteration|gpu|cuda|cpu|device|thread|hidden|layer|dim|model|arch|strategy|algorithm|mu|"
    r"epsilon|delta|noise|clip|norm|verbose|debug|timeout|retry|retries|patience|loss|tf|wandb|"
    r"mlflow|grpc|dp|dry)s?(_|$)|num_(workers|classes)"
)
_OUTPUT = re.compile(
    r"(^|_)(log|logging|logdir|out|outdir|output|save|result|checkpoint|ckpt|cert|certificate|ssl|"
    r"tls|token|password|secret|api_key)s?(_|$)"
)
_DATA = re.compile(r"data|csv|file|path|dir|folder|split|start|end|begin|offset|from|(^|_)id$")
_SCHEMES = re.compile(r"(?i).*(iid|dirichlet|uniform|random|homo|hetero|cpu|cuda).*")
_LOGGING = re.compile(r"print|(.*\.)?(log|debug|info|warning|error|echo)")
_OTHER_PARSERS = re.compile(
    r"HfArgumentParser|\b(docopt|getopt|tyro|simple_parsing|"
    r"jsonargparse|add_argparse_args|from_cli|BaseSettings)\b"
)


class Purpose(Enum):
    """The purpose of an input."""

    ADDRESS = auto()  # for the connection, which the app does not use
    SETTING = auto()  # says how to train, not on what
    UNLIKELY = auto()  # a seed, switch or fraction: may select data if no index does
    COUNT = auto()  # the number of clients
    INDEX = auto()  # the client's own number or name
    ROLE = auto()  # chooses the server or a client, in a script that can start either
    OTHER = auto()


@dataclass(frozen=True)
class Input:
    """A value that a script reads.

    ``prefix`` comes before the value in a command: "--id ", "ID=" for an environment variable,
    "++id=" for Hydra, "" for a position, and "<<< " for an answer to ``input()``.
    """

    name: str
    prefix: str
    is_required: bool = False
    default: Any = field(default=None, hash=False)  # it may be a list
    choices: tuple[Any, ...] = field(default=(), hash=False)
    help: str = ""
    type: str = ""  # "int", "float", or "bool" for an option without a value
    aliases: tuple[str, ...] = ()
    variable: str = ""  # the name under which the code has it, if that differs
    address: str = ""  # a value that will do, if the code uses it only for the connection
    roles: tuple[tuple[str, str], ...] = ()  # values, each with the role that it starts
    is_subcommand: bool = False
    within: str = ""  # the subcommand that has this input, or TOP; "" if any may have it

    @property
    def key(self) -> str:
        """The name in lower case, with underscores."""
        name = self.name.rpartition(".")[2] if self.prefix.startswith("+") else self.name
        spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name)
        return re.sub(r"\W+", "_", spaced).strip("_").lower()

    @property
    def is_environment(self) -> bool:
        """True for an environment variable."""
        return self.prefix == f"{self.name}="

    @property
    def any_address(self) -> str:
        """A value that will do if this is a part of the server's address; else ""."""
        named = (value for name, value in _ADDRESSES.items() if re.fullmatch(name, self.key))
        return self.address or next(named, "")

    @property
    def purpose(self) -> Purpose:
        """The purpose that the input seems to have."""
        if self.roles:
            return Purpose.ROLE
        key = self.key
        is_setting = _OUTPUT.search(key) or (_SETTING.search(key) and not _DATA.search(key))
        if self.type == "bool" or key == "num_workers":
            return Purpose.SETTING if is_setting else Purpose.UNLIKELY
        if self.any_address:
            return Purpose.ADDRESS
        counts = re.match(rf"(?i)(the )?(total )?(how many|number of) \w* ?\(?({SITE})s", self.help)
        if COUNT.fullmatch(key) or counts:
            return Purpose.COUNT
        is_scheme = any(_SCHEMES.fullmatch(str(v)) for v in (self.default, *self.choices))
        is_processor = key in ("device", "device_id") and re.search(r"(?i)gpu|cuda", self.help)
        if is_scheme or is_processor or (key == "device" and self.type != "int"):
            return Purpose.SETTING if key.startswith("device") else Purpose.OTHER
        if _INDEX.fullmatch(key):
            return Purpose.INDEX
        if re.search(r"seed|random_state", key):
            return Purpose.UNLIKELY
        if is_setting:
            return Purpose.SETTING
        return Purpose.UNLIKELY if self.type == "float" and not _DATA.search(key) else Purpose.OTHER


@dataclass(frozen=True)
class Script:
    """A script, the project's modules that it imports, and its inputs."""

    path: Path
    name: str  # the path from the project's folder
    modules: tuple[Module, ...]  # the script itself comes first
    inputs: tuple[Input, ...]
    may_read_more: bool  # True if it parses arguments in a way that is not understood

    @property
    def text(self) -> str:
        """The source of all modules."""
        return "\n".join(module.text for module in self.modules)

    def only_logs(self, inp: Input) -> bool:
        """Return True if the code uses an input only in what it prints."""
        name = inp.variable or inp.key
        uses = [(m, node) for m in self.modules for node in _loads(m, name)]
        return bool(uses) and all(_is_logged(node, module) for module, node in uses)


def script_modules(
    scripts: Sequence[Path], folder: Path, parse: Callable[[Path], Module] = Module
) -> list[Module]:
    """Return these scripts, and the project's modules that they import."""
    parents = [p for path in scripts for p in path.parents if p.is_relative_to(folder)]
    return read_modules(list(scripts), [*dict.fromkeys(parents), folder / "src"], parse)


def read_script(path: Path, folder: Path) -> Script:
    """Return a script with its inputs; raise ``PlanError`` if it cannot be parsed."""
    modules = script_modules([path], folder)
    inputs = _with_subcommand(modules[0], is_imported=False)
    imported = [inp for module in modules[1:] for inp in _with_subcommand(module, is_imported=True)]
    # Imported modules may be scripts too, whose own arguments do not count.
    has_arguments = any(inp.prefix[:1] in ("-", "") for inp in inputs)
    text = "\n".join(module.text for module in modules)
    inputs += [inp for inp in imported if not has_arguments or inp.is_environment]
    has_more_options = has_arguments and any(inp.prefix.startswith("-") for inp in imported)
    inputs += _hydra_inputs(modules, folder)
    unique: dict[tuple[str, str], Input] = {}
    for inp in inputs:
        unique.setdefault((inp.name, inp.within), inp)
    may_read_more = has_more_options or any(map(_hides_arguments, modules))
    may_read_more |= bool(_OTHER_PARSERS.search(text))
    name = path.relative_to(folder).as_posix()
    return Script(path, name, tuple(modules), tuple(unique.values()), may_read_more)


def _hides_arguments(module: Module) -> bool:
    """Return True if a module reads arguments or variables whose names are not constants."""
    for node in module.nodes:
        if module.full_name(node) == "sys.stdin":
            return True
        if module.full_name(node) == "os.environ":
            match module.enclosing(node)[0]:
                case ast.Subscript(slice=ast.Constant()) | ast.Subscript(ctx=ast.Store()):
                    pass
                case ast.Attribute(attr="get" | "setdefault" | "update" | "pop") | ast.Compare():
                    pass
                case _:
                    return True
        elif module.full_name(node) == "sys.argv":
            parent = module.enclosing(node)[0]
            is_item = isinstance(parent, ast.Subscript) and isinstance(parent.slice, ast.Constant)
            if not is_item and not ast.unparse(parent).startswith("len("):
                return True
        elif isinstance(node, ast.Call) and node.args:
            function = module.full_name(node.func) or ast.unparse(node.func)
            reads = re.fullmatch(r".*\.add_argument|os\.getenv|os\.environ\.get", function)
            if reads and not isinstance(node.args[0], ast.Constant):
                return True
    return False


def _with_subcommand(module: Module, is_imported: bool) -> list[Input]:
    """Return a module's inputs, with one for the choice among its subcommands if it has any."""
    inputs = list(_inputs(module, is_imported))
    declared = [c for c in module.calls if getattr(c.func, "attr", "") == "add_subparsers"]
    nodes = (
        module.calls if declared else [n for n in module.nodes if isinstance(n, ast.FunctionDef)]
    )
    names = tuple(sorted({subcommand_of(node, module) for node in nodes} - {"", TOP}))
    if len(names) < 2 or declared[1:]:  # nested ones are not followed
        return [replace(inp, within="") for inp in inputs]
    options = {kw.arg: _literal(kw.value) for call in declared for kw in call.keywords}
    is_required = options.get("required", not declared)
    choice = Input(
        options.get("dest") or "command", "", is_required, choices=names, is_subcommand=True
    )
    return sorted([choice, *inputs], key=lambda inp: inp.within != TOP)


def _inputs(module: Module, is_imported: bool) -> Iterator[Input]:
    positions: dict[int, list[Input]] = {}
    for node in module.nodes:
        if not isinstance(node, ast.Subscript | ast.Call | ast.FunctionDef):
            continue
        around = module.enclosing(node)
        tests = [ast.unparse(n.test) for n in around if isinstance(n, ast.If | ast.IfExp)]
        if is_imported and any("__name__" in test for test in tests):
            continue
        if isinstance(node, ast.Call):
            yield from _read_by(node, module)
        elif isinstance(node, ast.FunctionDef):
            yield from _parameters(node, module)
        elif isinstance(node.slice, ast.Constant) and isinstance(node.ctx, ast.Load):
            owner = module.full_name(node.value)
            key = node.slice.value
            if owner == "sys.argv" and isinstance(key, int) and key > 0:
                is_required = all("__name__" in test for test in tests)
                inp = Input(f"sys.argv[{key}]", "", is_required)
                positions.setdefault(key, []).append(_as_used(inp, node, module))
            elif owner == "os.environ":  # not required, since the user's shell may have it
                yield _as_used(Input(str(key), f"{key!s}="), node, module)
    for key in range(1, min(max(positions, default=0), 50) + 1):
        uses = positions.get(key) or [Input(f"sys.argv[{key}]", "", True)]
        named = next((use for use in uses if use.variable), uses[0])
        address = named.address if all(use.address for use in uses) else ""
        is_required = any(use.is_required for use in uses)
        yield replace(
            named, name=named.variable or named.name, is_required=is_required, address=address
        )


def _as_used(inp: Input, node: ast.expr, module: Module) -> Input:
    """Complete ``inp`` with the type, default, variable and address that ``node`` reveals."""
    kind = ""
    variable = ""
    inner: ast.AST = node
    for outer in module.enclosing(node):
        match outer:
            case ast.Call(ast.Name("int" | "float" | "str" as name)):
                kind = name
            case ast.IfExp(orelse=ast.Constant(default)):
                inp = replace(inp, default=default)
            case ast.Attribute(attr="strip" | "lower") | ast.IfExp() | ast.BoolOp():
                pass
            case ast.Call(func) if func is inner:
                pass
            case ast.Assign([ast.Name(name) | ast.Attribute(attr=name)]) | ast.keyword(str(name)):
                variable = name
                break
            case ast.AnnAssign(ast.Name(name)):
                variable = name
                break
            case ast.Call(func, [_]) if kind == "int" and not inp.prefix:
                loads_part = re.search(r"(?i)load|partition|shard", ast.unparse(func))
                variable = "index" if loads_part else ""
                break
            case ast.FormattedValue() if kind == "int" and not inp.prefix:
                variable = "index" if _names_file_to_read(outer, module) else ""
                break
            case _:
                break
        inner = outer
    address = _address_part(node, module)
    return replace(inp, type=kind, variable=variable, address=address)


def _names_file_to_read(value: ast.FormattedValue, module: Module) -> bool:
    """Return whether the f-string around a value is the only argument of a call that reads it."""
    match module.enclosing(value)[:2]:
        case [ast.JoinedStr(), ast.Call(func, [_])]:
            return bool(re.search(r"(?i)(^|\.)(open$|load|read)", ast.unparse(func)))
    return False


def _address_part(node: ast.AST, module: Module, depth: int = 0) -> str:
    """Return a dummy value for an expression that only ends up in ``server_address``; else ""."""
    for outer in module.enclosing(node):
        is_address = isinstance(outer, ast.keyword) and outer.arg == "server_address"
        if isinstance(outer, ast.keyword | ast.Assign):
            prefix, _, suffix = ast.unparse(outer.value).partition(ast.unparse(node))
            part = "8080" if ":" in prefix else "127.0.0.1" if ":" in suffix else ""
            if is_address:
                return part or "127.0.0.1:8080"
            if isinstance(outer, ast.keyword) or depth > 2:
                return ""
            uses = _loads(module, ast.unparse(outer.targets[0]))
            parts = [_address_part(n, module, depth + 1) for n in uses if not _is_logged(n, module)]
            return (part or parts[0]) if parts and all(parts) else ""
    return ""


def _loads(module: Module, name: str) -> list[ast.expr]:
    named = [node for node in module.nodes if isinstance(node, ast.Name | ast.Attribute)]
    loads = [node for node in named if isinstance(node.ctx, ast.Load)]
    return [node for node in loads if name == (getattr(node, "id", "") or vars(node)["attr"])]


def _is_logged(node: ast.AST, module: Module) -> bool:
    calls = [n for n in module.enclosing(node) if isinstance(n, ast.Call)]
    return bool(calls) and bool(_LOGGING.fullmatch(ast.unparse(calls[0].func)))


def _read_by(call: ast.Call, module: Module) -> Iterator[Input]:
    function = module.full_name(call.func) or ast.unparse(call.func)
    first = _literal(call.args[0]) if call.args else None
    second = _literal(argument_of(call, "default", 1))
    if function == "input":
        inp = _as_used(Input("input()", "<<< ", True, help=str(first or "")), call, module)
        if not isinstance(module.enclosing(call)[0], ast.Expr):  # else it only waits for a key
            yield replace(inp, name=inp.variable or f"input() in line {call.lineno}")
    elif not isinstance(first, str):
        return
    elif function in ("os.getenv", "os.environ.get"):
        yield _as_used(Input(first, f"{first}=", default=second), call, module)
    elif re.fullmatch(r"absl\.flags\.DEFINE_\w+", function):
        kind = {"integer": "int", "boolean": "bool"}.get(function.rpartition("_")[2], "")
        yield Input(f"--{first}", f"--{first} ", default=second, type=kind)
    elif re.fullmatch(r".*\.add_(argument|option)|click\.(option|argument)", function):
        yield _option(call, module)


def _option(call: ast.Call, module: Module) -> Input:
    """Return the input that a call of argparse or click declares."""
    names = [str(arg.value) for arg in call.args if isinstance(arg, ast.Constant)]
    name = max(names, key=lambda text: (text.startswith("-"), len(text)))
    nodes = {kw.arg: kw.value for kw in call.keywords}
    options = {key: _literal(node) for key, node in nodes.items()}
    kind = nodes.get("type")
    choices = options.get("choices") or _named_range(nodes.get("choices"), module)
    if isinstance(kind, ast.Call) and ast.unparse(kind.func).endswith("Choice") and kind.args:
        choices = _literal(kind.args[0])
    type_name = ast.unparse(kind).rpartition(".")[2].lower() if kind else ""
    action = ast.unparse(nodes["action"]) if "action" in nodes else ""
    is_flag = options.get("is_flag") or "/" in name or re.search(r"store_|count|Boolean", action)
    is_optional = name.startswith("-") or options.get("nargs") in ("?", "*") or "default" in options
    default = options.get("default")
    if "store_true" in action or "store_false" in action:
        default = options.get("default", "store_false" in action)
    return Input(
        name,
        f"{name} " if name.startswith("-") else "",
        bool(options.get("required") or options.get("prompt")) or not is_optional,
        default,
        tuple(choices) if isinstance(choices, list | tuple | range) else (),
        str(options.get("help") or ""),
        "bool" if is_flag else _type_name(type_name, default),
        tuple(part for n in names for part in n.split("/")),
        str(options.get("dest") or name.lstrip("-").replace("-", "_")),
        within=subcommand_of(call, module),
    )


def _named_range(node: ast.expr | None, module: Module) -> range | None:
    """Return a range whose limits have constants of the module, as ``range(1, N + 1)``."""
    match node:
        case ast.Call(ast.Name("range"), [_] | [_, _] as limits):
            with suppress(ValueError):
                return range(*(_integer(limit, module) for limit in limits))[:10_000]
    return None


def _integer(node: ast.expr, module: Module) -> int:
    """Return the value of a sum of numbers and constants; raise ``ValueError`` for all else."""
    match node:
        case ast.Constant(int(number)):
            return number
        case ast.BinOp(left, ast.Add(), right):
            return _integer(left, module) + _integer(right, module)
        case ast.Name(name):
            named = [n for n in module.nodes if isinstance(n, ast.Name) and n.id == name]
            match [module.enclosing(n)[0] for n in named if isinstance(n.ctx, ast.Store)]:
                case [ast.Assign(value=ast.Constant(int(number)))]:
                    return number
    raise ValueError(ast.unparse(node))


def _type_name(declared: str, default: Any) -> str:
    name = declared or type(default).__name__
    return name if name in ("int", "float") else ""


def _parameters(function: ast.FunctionDef, module: Module) -> Iterator[Input]:
    """Yield the parameters of a function that Typer or Fire makes a command."""
    callers = [
        module.full_name(call.func)
        for call in module.calls
        if call.args and getattr(call.args[0], "id", "") == function.name
    ]
    has_typer = any(name.startswith("typer") for name in module.names.values())
    is_command = any(".command(" in ast.unparse(d) for d in function.decorator_list)
    is_fire = "fire.Fire" in callers
    if not (is_fire or "typer.run" in callers or (has_typer and is_command)):
        return
    arguments = function.args.args
    defaults = [None] * (len(arguments) - len(function.args.defaults)) + function.args.defaults
    for argument, node in zip(arguments, defaults, strict=True):
        declared = " ".join(ast.unparse(n) for n in (argument.annotation, node) if n)
        if isinstance(node, ast.Call) and re.search(r"(Option|Argument)\(", declared):
            node = argument_of(node, "default", 0)
        is_required = node is None or _literal(node) is ...
        is_option = "Option(" in declared or not (is_required or "Argument(" in declared)
        spelled = re.search(r"'(--[\w-]+)'", declared)
        name = spelled[1] if spelled else f"--{argument.arg.replace('_', '-')}"
        kind = re.search(r"\b(int|float|bool)\b", declared)
        default = None if is_required else _literal(node)
        yield Input(
            name if is_option or is_fire else argument.arg,
            f"{name} " if is_option or is_fire else "",
            is_required,
            default,
            type=kind[1] if kind else _type_name("", default),
            aliases=(f"--{argument.arg}", *re.findall(r"'(-\w)'", declared)),
            variable=argument.arg,
            within=subcommand_of(function, module),
        )


def _hydra_inputs(modules: Sequence[Module], folder: Path) -> list[Input]:
    """Return the keys of Hydra's config that the code seems to read."""
    if not any(m.full_name(call.func) == "hydra.main" for m in modules for call in m.calls):
        return []
    text = "\n".join(module.text for module in modules)
    settings = hydra_settings(modules, folder)
    words = set(re.findall(r"\w+", text))
    defaults = {key: s.value for key, s in settings.items() if words & set(key.split("."))}
    for key in re.findall(r"\bcfg\.([\w.]*\w)\b(?![(.])", text):
        if not any(name == key or name.startswith(f"{key}.") for name in settings):
            defaults[key] = None
    return [
        Input(
            key,
            f"++{key}=",
            default=value,
            type="bool" if isinstance(value, bool) else _type_name("", value),
            variable=key.split(".")[-1],
        )
        for key, value in defaults.items()
        if not key.endswith("_target_") and not key.startswith("hydra.")
    ]


def _literal(node: ast.expr | None) -> Any:
    """Return the value of a constant expression, or None."""
    try:
        match node:
            case ast.Call(ast.Name("list"), [inner]):
                return _literal(inner)
            case ast.Call(ast.Name("range"), limits):
                return range(*map(ast.literal_eval, limits))[:10_000]
        return node and ast.literal_eval(node)
    except (ValueError, TypeError):
        return None
