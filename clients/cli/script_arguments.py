"""Finds out from its source with which arguments a script has to be started."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .modules import Module

_WHO = "client|partition|node|site|user|device|worker|party|participant|hospital|silo|shard|agent"
_SELECTOR = re.compile(
    rf"(fl_|my_|data_)?({_WHO})_?(id|idx|index|num|number|no|name)?"
    r"|[cpnu]?id|idx|index|rank|part|(data|part|split)_?(id|idx|index)"
)
_COUNT = re.compile(rf"(n|nb|num|number|total)_?(of_)?({_WHO})s?|({_WHO})s(_num)?|world_size")
# Required arguments for the connection, which the app does not use.
_UNUSED = {
    r".*port": "8080",
    r".*(ip|host)": "127.0.0.1",
    r"server|.*addr(ess)?": "127.0.0.1:8080",
}
_SETTING = re.compile(r"epoch|round|batch|seed|size|step|iter|gpu|class|sample|clients|count|total")
_FIRST = ("{partition-id}", "{partition-id+1}")


@dataclass
class Input:
    """A value that a script reads. ``form`` says how it is given, such as ``--id {}``."""

    name: str
    form: str
    is_required: bool
    keywords: dict[str, ast.expr] = field(default_factory=dict)

    @property
    def is_int(self) -> bool:
        """True if the script converts it to an integer."""
        return getattr(self.keywords.get("type"), "id", "") == "int"

    @property
    def key(self) -> str:
        """The name in lower case, with underscores."""
        return re.sub(r"\W+", "_", self.name).strip("_").lower()

    def literal(self, keyword: str) -> Any:
        """Return the value of a keyword such as ``choices``, or None if it is not constant."""
        node = self.keywords.get(keyword)
        try:
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "range":
                return [ast.literal_eval(node.args[0]) if node.args[1:] else 0]
            return node and ast.literal_eval(node)
        except ValueError:
            return None


def infer_commands(
    script: str, modules: Sequence[Module], is_client: bool
) -> tuple[list[str], str, list[str]]:
    """Return the commands of a script, what selects its data, and the arguments that are unknown.

    The script is the first of the ``modules``. Clients with names have a command each.
    """
    # Imported modules may be scripts too, whose own arguments do not count.
    inputs = list(_inputs(modules[0]))
    others = [one for module in modules[1:] for one in _inputs(module, imported=True)]
    has_arguments = any(one.form.startswith(("-", "{")) for one in inputs)
    inputs += [one for one in others if not has_arguments or "=" in one.form]
    inputs = list({one.name: one for one in inputs}.values())
    selectors = [one for one in inputs if is_client and _SELECTOR.fullmatch(one.key)]
    needed = [one for one in inputs if one.is_required and not _known_value(one)]
    if is_client and not selectors and len(needed) == 1:
        # The only number that a client cannot start without, unless its name says otherwise.
        selectors = [one for one in needed if one.is_int and not _SETTING.search(one.key)]
    selector = max(selectors, key=lambda one: one.is_required, default=None)
    before: list[str] = []
    after: list[str] = []
    answers: list[str] = []
    unknown: list[str] = []
    values, reason = [""], ""
    if is_client:
        names = ", ".join(one.name for one in inputs) or "it has none"
        reason = f"no argument seems to select a node's data ({names})"
    for one in inputs:
        value = _known_value(one)
        if one is selector:
            values, reason = _values(one, modules)
            reason = f"{one.name} selects a node's data, {reason}"
            value = "\0"
        elif not one.is_required:
            continue
        elif is_client and _COUNT.fullmatch(one.key):
            value = "{num-partitions}"
        elif value is None and selector and _goes_with(one, selector, modules[0]):
            value = "\0"
        elif value is None:
            unknown.append(one.name)
            value = one.key.upper()
        if one.form == "<<<":
            answers.append(value)
        else:
            (before if re.match(r"[A-Za-z]\w*= ", one.form) else after).append(
                one.form.replace("= ", "=").format(value)
            )
    words = [*before, shlex.quote(script), *after, *(["<<<", *answers] if answers else [])]
    return [" ".join(words).replace("\0", value) for value in values], reason, unknown


def _known_value(one: Input) -> str | None:
    return next((value for name, value in _UNUSED.items() if re.fullmatch(name, one.key)), None)


def _usage(module: Module) -> str:
    """Return the text of the files next to a script or to its src/ that may show its command."""
    folders = [module.path.parent]
    if folders[0].name == "src":
        folders.append(folders[0].parent)
    kinds = ("sh", "bat", "md", "yml", "yaml")
    paths = [path for folder in folders for kind in kinds for path in folder.glob(f"*.{kind}")]
    return "\n".join(path.read_text("utf-8", "replace") for path in paths if path.is_file())


def _goes_with(one: Input, selector: Input, module: Module) -> bool:
    """Return whether a shell script gives an option the same variable as the selector."""
    for line in _usage(module).replace("\\\n", " ").splitlines():
        given = dict(re.findall(r"(--?[\w-]+)[ =]+\"?\$\{?(\w+)\}?\"?(?!\S)", line))
        if one.name in given and given[one.name] == given.get(selector.name):
            return True
    return False


def _inputs(module: Module, imported: bool = False) -> Iterator[Input]:
    positions: dict[int, Input] = {}
    for node in module.nodes:
        around = [node, *module.enclosing(node)]
        tests = [ast.unparse(one.test) for one in around if isinstance(one, ast.If | ast.IfExp)]
        if imported and any("__name__" in test for test in tests):
            continue
        is_sure = all("__name__" in test for test in tests)
        targets = (one.targets[0] for one in around if isinstance(one, ast.Assign))
        variable = next(map(ast.unparse, targets), "").rpartition(".")[2]
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            owner, key = module.full_name(node.value), node.slice.value
            if owner == "sys.argv" and isinstance(key, int) and key > 0:
                if key not in positions or (variable and "[" in positions[key].name):
                    kind = {"type": around[1].func} if isinstance(around[1], ast.Call) else {}
                    name = variable if variable.isidentifier() else f"sys.argv[{key}]"
                    positions[key] = Input(name, "{}", is_sure, kind)
            elif owner == "os.environ" and isinstance(node.ctx, ast.Load):
                yield Input(str(key), f"{key!s}= {{}}", False)  # the user's shell may have it
        elif isinstance(node, ast.Call):
            yield from _read_by(node, module, variable)
        elif isinstance(node, ast.Attribute) and "hydra" in module.names:
            # Without an ending, a name such as cfg.client is a group of settings.
            read = re.fullmatch(r"(cfg|config)\.(\w*(id|idx|index))", ast.unparse(node))
            if read and _SELECTOR.fullmatch(read[2]):
                yield Input(read[2], f"++{read[2]}={{}}", False)
    selected = [key for key, one in positions.items() if _SELECTOR.fullmatch(one.key)]
    for key in range(1, max(positions, default=0) + 1):
        one = positions.get(key) or Input(f"sys.argv[{key}]", "{}", True)
        one.is_required |= key < max(selected, default=0)
        yield one


def _read_by(call: ast.Call, module: Module, variable: str) -> Iterator[Input]:
    function = module.full_name(call.func) or ast.unparse(call.func)
    texts = [str(one.value) for one in call.args if isinstance(one, ast.Constant)]
    keywords = {item.arg: item.value for item in call.keywords if item.arg}
    if function == "input" and variable:
        yield Input(variable, "<<<", True, {"help": call.args[0]} if call.args else {})
    elif texts and function in ("os.getenv", "os.environ.get"):
        default = {"default": call.args[1]} if call.args[1:] else keywords
        yield Input(texts[0], f"{texts[0]}= {{}}", False, default)
    elif texts and re.fullmatch(r".*\.add_argument|click\.(option|argument)", function):
        name = max(texts, key=lambda text: (text.startswith("-"), len(text)))
        one = Input(name, f"{name} {{}}" if name.startswith("-") else "{}", False, keywords)
        is_optional = name.startswith("-") or one.literal("nargs") in ("?", "*")
        one.is_required = bool(one.literal("required")) or not is_optional
        is_torch_device = one.key == "device" and not one.is_int
        if not str(one.literal("action")).startswith("store_") and (
            one.is_required or not is_torch_device
        ):
            yield one


def _values(one: Input, modules: Sequence[Module]) -> tuple[list[str], str]:
    """Return the values of the selector for the nodes, and the reason for them."""
    choices, default = one.literal("choices"), one.literal("default")
    if choices and not all(str(choice).isdigit() for choice in choices):
        return [shlex.quote(str(choice)) for choice in choices], "with one node for each choice"
    prefix = re.fullmatch(r"([A-Za-z_-]+)([01])", str(default))
    if prefix:
        return [prefix[1] + _FIRST[int(prefix[2])]], "numbered like its default"
    first, why = next(_first_numbers(one, modules), (0, "since nothing says otherwise"))
    return [f"{{partition-id+{first}}}" if first else _FIRST[0]], f"counted from {first} ({why})"


def _first_numbers(one: Input, modules: Sequence[Module]) -> Iterator[tuple[int, str]]:
    """Yield the number of the first client, and the evidence, from strong to weak."""
    if choices := one.literal("choices"):
        yield min(map(int, choices)), "its choices"
    code = "\n".join(module.text for module in modules)
    name = rf"\b({one.key}|(client|partition|node)_?(id|idx|index|num|number)|cid)\b"
    if re.search(rf"(?i){name}\)? *- *1\b", code):
        yield 1, "the code subtracts 1"
    if found := re.search(r"\b([01]) *(-|to|\.\.|,|or|~)", str(one.literal("help"))):
        yield int(found[1]), "its help"
    folder = modules[0].path.parent
    usage = _usage(modules[0])
    given = re.escape(modules[0].path.name if one.form == "{}" else one.name)
    numbers = re.findall(rf"{given}[ =:]+\"?(\d+)\b", usage)
    if re.search(rf"{given}[ =]+\"?\$\{{?\w", usage):
        numbers += re.findall(r"\bfor .*?(?:seq |\{|in |= ?)([01])\b", usage)
    if numbers and min(map(int, numbers)) < 2:
        yield min(map(int, numbers)), "as the project starts it"
    for pattern in re.findall(rf"(?i)[\"'/]([\w.-]+)\{{(?:\w+\.)?{name}\}}", code):
        for first in (0, 1):
            files: Iterator[Path] = folder.rglob(f"{pattern[0]}{first}*")
            if any(not path.name[len(pattern[0]) + 1 :][:1].isdigit() for path in files):
                yield first, "the names of its files"
    compared = {int(found[-1]) for found in re.findall(rf"(?i){name} *== *[\"']?(\d)\b", code)}
    if len(compared) > 1:
        yield min(compared), "the code compares it"
    if str(one.literal("default")) in ("0", "1"):
        yield int(one.literal("default")), "its default"
