"""Test the imports of every module, and that none uses an assert, pickle or shared random state.

``.importlinter`` has the layers. No modules may import each other in a cycle.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate

import pytest

from support.source_tree import (
    ROOT,
    imported_names,
    module_name,
    package_dirs,
    source_files,
    statements,
)

PUBLIC_FLOWER = re.compile(
    r"flwr\.(app|clientapp|clientapp\.mod|serverapp|serverapp\.strategy)\.\w+"
)

UNPICKLERS = ("pickle", "cloudpickle", "dill", "shelve", "marshal")
SEEDED = {"default_rng", "Generator", "SeedSequence", "BitGenerator", "Philox", "PCG64"}
SEEDED |= {"Random"}
FILES = source_files()

parse = cache(ast.parse)  # cached, because four tests parse every file


def within(name: str, package: str) -> bool:
    return name == package or name.startswith(f"{package}.")


def unsafe(source: str) -> list[str]:
    """Return the asserts, the imports of unpicklers and the draws from shared random state."""
    tree = parse(source)
    found = [ast.unparse(node) for node in statements(tree) if isinstance(node, ast.Assert)]
    found += [
        name
        for name in imported_names(tree, "", False)
        if any(within(name, unpickler) for unpickler in UNPICKLERS)
    ]
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call) and is_random(node)]
    at_import = set(map(id, run_at_import(tree))) if calls else set()
    return found + [
        ast.unparse(call) for call in calls if id(call) in at_import or not is_seeded(call)
    ]


def is_random(call: ast.Call) -> bool:
    name = ast.unparse(call.func)
    libraries = ("random.", "np.random.", "numpy.random.", "torch.manual_seed", "torch.rand")
    # A name with "(", as in default_rng(0).normal(), is a draw from a generator of its own.
    return "(" not in name and (name.startswith(libraries) or name in SEEDED)


def is_seeded(call: ast.Call) -> bool:
    maker = ast.unparse(call.func).split(".")[-1]
    return maker in SEEDED and bool(call.args or call.keywords)


def run_at_import(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that are evaluated when the module is imported."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            defaults = [d for d in child.args.kw_defaults if d is not None]
            outside = [*child.decorator_list, *child.args.defaults, *defaults]
            yield from (inner for part in outside for inner in ast.walk(part))
        elif not isinstance(child, ast.Lambda):
            yield child
            yield from run_at_import(child)


def internals_of_flower(source: str, module: str, is_package: bool = False) -> list[str]:
    """Return the imports from Flower that its releases may move or remove."""
    names = imported_names(parse(source), module, is_package)
    return [name for name in names if within(name, "flwr") and not PUBLIC_FLOWER.fullmatch(name)]


def find_cycle(sources: Mapping[str, str]) -> set[str]:
    """Return the modules of an import cycle, if there is one; ``sources`` is module -> code.

    An import also runs the ``__init__`` of the packages on the way, unless the importer is inside
    them: then they have started already.
    """
    packages = {module.rpartition(".")[0] for module in sources}
    graph: dict[str, set[str]] = {module: set() for module in sources}
    for module, source in sources.items():
        for name in imported_names(parse(source), module, module in packages):
            prefixes = accumulate(name.split("."), "{}.{}".format)
            path = [prefix for prefix in prefixes if prefix in sources]
            graph[module] |= {*path[-1:], *(one for one in path if not within(module, one))}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return set(error.args[1])
    return set()


def found_in_files(scan: Callable[[str, str, bool], list[str]]) -> dict[str, list[str]]:
    """Return module -> findings for the modules in which ``scan`` finds something."""
    found = {
        module_name(path): scan(
            (ROOT / path).read_text(), module_name(path), path.endswith("__init__.py")
        )
        for path in FILES
    }
    return {module: findings for module, findings in found.items() if findings}


@pytest.mark.slow
def test_no_import_statement_names_an_internal_of_flower() -> None:
    """They are listed in flower_internals/lookup.py, and imported when a feature needs them."""
    assert found_in_files(internals_of_flower) == {}


@pytest.mark.slow
def test_no_module_has_an_assert_unpickles_or_shares_random_state() -> None:
    # num_active="sampled" draws its seed from the generator with which Flower samples.
    seed = {"flwr_gossip.addons.bridge.wrapped_strategy": ["random.getrandbits(31)"]}
    assert found_in_files(lambda source, *_: unsafe(source)) == seed


@pytest.mark.slow
def test_no_modules_import_each_other_in_a_cycle() -> None:
    sources = {module_name(path): (ROOT / path).read_text() for path in FILES}
    sides = ("flwr_gossip.strategies", "flwr_gossip.clients")
    # An add-on that imports a part of the core also runs these __init__, which import all of it.
    assert find_cycle(sources | dict.fromkeys(sides, "")) == set()
    # That is harmless, as long as the core imports add-ons and tools only inside functions.
    lazy = re.compile(r"(?m)^( +)from flwr_gossip\.(addons|tools).*")
    for side in sides:
        for name in (side, f"{side}.assembly"):
            sources[name] = lazy.sub(r"\1pass", sources[name])
    assert find_cycle(sources) == set()


@pytest.mark.parametrize(
    ("line", "cycle"),
    [
        ("from .a import A", {"p.a", "p.b"}),
        ("from . import a", {"p.a", "p.b"}),
        ("def f():\n    from .a import A", {"p.a", "p.b"}),
        ("if TYPE_CHECKING:\n    from .a import A", {"p.a", "p.b"}),
        ("from . import A", {"p", "p.a", "p.b"}),
        ("from .q.d import D", {"p.a", "p.b", "p.q"}),
        ("from .c import C", set()),
    ],
)
def test_the_scan_finds_a_cycle(line: str, cycle: set[str]) -> None:
    packages = {"p": "from .a import A", "p.q": "from ..a import A"}
    modules = {"p.a": "from .b import B", "p.b": line, "p.c": "", "p.q.d": ""}
    assert find_cycle(packages | modules) == cycle


def test_the_scan_sees_every_package() -> None:
    packages = {module_name(path) for path in FILES if path.endswith("__init__.py")}
    assert packages == set(package_dirs())


@pytest.mark.parametrize(
    "line",
    [
        "assert x > 0",
        "import pickle",
        "from pickle import loads",
        "def f():\n    import cloudpickle",
        "np.random.seed(0)",
        "rng = np.random.default_rng(0)",
        "class A:\n    rng = random.Random(0)",
        "def f(rng=np.random.default_rng(0)):\n    return rng",
        "def f():\n    return random.random()",
        "def f():\n    return np.random.default_rng()",
    ],
)
def test_the_scan_finds_what_is_unsafe(line: str) -> None:
    assert len(unsafe(line)) == 1


def test_the_scan_lets_a_seeded_generator_in_a_function_pass() -> None:
    assert unsafe("def f(seed):\n    return np.random.default_rng(seed).normal()") == []
