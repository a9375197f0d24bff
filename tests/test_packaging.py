"""Test the wheel: it has every module, works without the repository, and is quick to import."""

from __future__ import annotations

import ast
import importlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

import flwr_gossip
from flwr_gossip.server_free.runs import read_run
from support.source_tree import ROOT, module_name, package_dirs, package_folders, tracked_files

# Builds the sdist, then the wheel from the sdist, with the setuptools that is installed here.
BUILD = [sys.executable, "-m", "uv", "build", "--offline", "--no-build-isolation"]
INITS = sorted(f"{folder}/__init__.py" for folder in package_dirs().values())
# These hold code instead of re-exports. They were released as modules without ``__all__``, and a
# list would take names away from ``import *``.
FORMER_MODULES = {f"server_free/{name}/__init__.py" for name in ("messages", "options", "plans")}

needs_git = pytest.mark.skipif(
    not (ROOT / ".git").exists() or shutil.which("git") is None,
    reason="compares with git ls-files, and this is no git checkout",
)


def shipped(path: str) -> bool:
    """Return True if the wheel must have the file in ``path``."""
    suffixes = (".py", ".pyi", "py.typed", ".html", ".tmpl")
    return Path(path).parts[0] in package_folders() and path.endswith(suffixes)


def place(path: str) -> str:
    """Return the path that the file in ``path`` has in the wheel."""
    package = module_name(str(Path(path).parent / "__init__.py"))
    return f"{package.replace('.', '/')}/{Path(path).name}"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> zipfile.ZipFile:
    """A wheel built from a copy of what git tracks, so that nothing is left from older builds."""
    source, target = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    for path in tracked_files():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, source / path)
    subprocess.run([*BUILD, "--out-dir", target, source], check=True, timeout=250)
    return zipfile.ZipFile(next(target.glob("*.whl")))


@pytest.mark.slow
@needs_git
def test_the_wheel_has_every_module_that_git_tracks(wheel: zipfile.ZipFile) -> None:
    inside = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert inside == {place(path) for path in tracked_files() if shipped(path)}
    assert "flwr_gossip/py.typed" in inside


@pytest.mark.slow
@needs_git
def test_the_sdist_has_only_the_package(wheel: zipfile.ZipFile) -> None:
    (sdist,) = Path(str(wheel.filename)).parent.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        inside = {Path(file.name).parts[1] for file in archive if file.isfile()}
    about = {"LICENSE", "MANIFEST.in", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg"}
    assert inside == package_folders() | about


@needs_git
@pytest.mark.slow
def test_the_wheel_says_what_it_is(wheel: zipfile.ZipFile) -> None:
    info = {Path(name).name: name for name in wheel.namelist() if ".dist-info/" in name}
    metadata = wheel.read(info["METADATA"]).decode()
    assert "\nName: flwr-gossip\n" in metadata
    assert "\nLicense-Expression: Apache-2.0\n" in metadata
    assert "\nRequires-Python: >=3.11\n" in metadata
    assert (
        "flwr-gossip = flwr_gossip.tools.cli.app:app"
        in wheel.read(info["entry_points.txt"]).decode()
    )
    assert "LICENSE" in info


PUBLIC_NAMES = """
import networkx
from flwr_gossip import strategies
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free import theory, topologies
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.simulation import InProcessGrid, simulate
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch

Gossip("ring", seed=0, evaluate_every=None, fraction_evaluate=1.0, min_available_nodes=2)
Teleportation(num_active=8, topology="one-peer-exponential", seed=0)
Teleportation("auto")
topologies.ring(8), topologies.base_graph(25, max_degree=1)
topologies.from_networkx(networkx.path_graph(3))
topology = topologies.from_spec("torus:4x8", num_nodes=32)
assert (topology.num_nodes, topology.period) == topologies.torus(4, 8).matrix(1).shape[:1] + (1,)
assert abs(sum(topology.weights(0, 1).values()) - 1) < 1e-12
assert AllActive(3).active(1) == (0, 1, 2) and len(Teleport(9, 4, seed=1).active(5)) == 4
assert 0 < theory.spectral_gap(topology) < 1
assert 1 < theory.effective_neighbors(topology, 0.9, mode="mean") < 32
rate = theory.best_learning_rate(topology, 10.0)
assert theory.quadratic_rate(topology, 10.0, rate) > 0
print(strategies.__file__)
"""


@needs_git
@pytest.mark.slow
def test_the_wheel_runs_the_quickstart_where_there_is_no_repository(
    wheel: zipfile.ZipFile, tmp_path: Path
) -> None:
    """The environment has the wheel and the packages that are installed here, but no repository."""
    python = installed(Path(str(wheel.filename)), tmp_path / "venv")
    config = "num-nodes=4 num-active=2 local-updates=8 evaluations=1"
    assert_an_app_trains(python, ROOT / "examples" / "quickstart", config, tmp_path)
    found = subprocess.run(
        [python, "-c", PUBLIC_NAMES], cwd=tmp_path, capture_output=True, text=True
    )
    assert Path(found.stdout.strip()).is_relative_to(tmp_path), found.stderr


def installed(wheel: Path, folder: Path) -> Path:
    """Install the wheel into a new environment, and return its Python.

    The environment can also import the packages that are installed here: a .pth file lists their
    folders. Python ignores further .pth files in these folders, so it does not see an editable
    install of the repository.
    """
    venv.create(folder, with_pip=False)
    python = folder / "bin" / "python"
    done = uv_pip(python, "install", "--no-deps", "--no-index", str(wheel))
    assert done.returncode == 0, done.stderr
    (site,) = folder.glob("lib/python*/site-packages")
    roots = {str(Path(path)) for path in sys.path if path.endswith("site-packages")}
    (site / "packages.pth").write_text("\n".join(sorted(roots)) + "\n")
    return python


def only(python: Path, home: Path) -> dict[str, str]:
    """Return the variables of a user who has nothing but ``python``."""
    return {"PATH": str(python.parent), "HOME": str(home), "OMP_NUM_THREADS": "1"}


def assert_an_app_trains(python: Path, example: Path, config: str, folder: Path) -> None:
    """Simulate a copy of the example in ``folder``, with the packages of ``python`` only."""
    app = folder / "my-app"
    shutil.copytree(example, app)
    run = subprocess.run(
        [python.with_name("flwr-gossip"), "simulate", app, "--nodes", "4", "--run-config", config],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=250,
        env=only(python, folder),
    )
    assert run.returncode == 0, run.stderr
    (run_folder,) = (folder / "runs").iterdir()
    assert (run_folder / "model.safetensors").is_file()


USER_IMPORTS = """
import warnings
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    from flwr_gossip.clients import *
    from flwr_gossip.strategies import *
    from flwr_gossip.server_free.peers.server import host
    from flwr_gossip.server_free.simulation import InProcessGrid
print(*(warning for warning in caught if "flwr_gossip" in str(warning)), sep="\\n")
"""


@needs_git
@pytest.mark.timeout(1800)
@pytest.mark.slow
def test_the_wheel_goes_beside_the_newest_flower(wheel: zipfile.ZipFile, tmp_path: Path) -> None:
    """The environment already has the newest release of Flower, and no torch."""
    venv.create(tmp_path / "venv", with_pip=False)
    python = tmp_path / "venv" / "bin" / "python"
    flower = uv_pip(python, "install", "flwr", "scikit-learn")
    if flower.returncode != 0 and "CI" not in os.environ:
        pytest.skip(f"no Flower from a package index: {flower.stderr.splitlines()[-1]}")
    assert flower.returncode == 0, flower.stderr
    before = versions(python)
    # With pip, as in the README. Python compiles the few modules that it imports.
    ours = pip(python, "install", "--no-compile", str(wheel.filename))
    assert ours.returncode == 0, ours.stderr
    after = versions(python)
    assert {name: after[name] for name in before} == before, "other packages were replaced"
    check = uv_pip(python, "check")
    assert check.returncode == 0, check.stderr
    imports = subprocess.run(
        [python, "-c", USER_IMPORTS], cwd=tmp_path, capture_output=True, text=True, timeout=250
    )
    assert (imports.returncode, imports.stdout.strip()) == (0, ""), imports.stderr
    example = ROOT / "examples" / "convert_existing" / "with_numpy"
    assert_an_app_trains(python, example, "num-server-rounds=2", tmp_path)
    assert "torch" not in after
    assert_a_new_app_learns(python, tmp_path / "first steps")


def assert_a_new_app_learns(python: Path, folder: Path) -> None:
    """Run the tutorial's first commands in ``folder``, with the packages of ``python`` only."""
    folder.mkdir()
    for command in ("new my-app", "simulate my-app --nodes 8", "report"):
        run = subprocess.run(
            [python.with_name("flwr-gossip"), *command.split()],
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=250,
            env=only(python, folder),
        )
        assert run.returncode == 0, run.stderr
    (report,) = folder.glob("runs/*/report.html")
    assert read_run(report.parent).evaluations[-1].metrics["accuracy"] > 0.8


def pip(python: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run pip for the environment of ``python``."""
    command = [sys.executable, "-m", "pip", "--python", str(python), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=800)


def uv_pip(python: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run ``uv pip``, which is much faster than pip, for the environment of ``python``."""
    command = [sys.executable, "-m", "uv", "pip", *arguments, "--python", str(python)]
    return subprocess.run(command, capture_output=True, text=True, timeout=800)


def versions(python: Path) -> dict[str, str]:
    """Return the version of each package that is installed."""
    listed = json.loads(uv_pip(python, "list", "--format", "json").stdout)
    return {package["name"]: package["version"] for package in listed}


def test_importing_the_package_imports_nothing_heavy() -> None:
    heavy = {"flwr", "grpc", "networkx", "numpy", "ray", "scipy", "torch"}
    code = f"import sys, flwr_gossip; print(*sorted({heavy!r} & sys.modules.keys()))"
    assert run_python(code) == ""


HEAVY = {"matplotlib", "networkx", "pandas", "ray", "scipy", "tensorboardX", "torch"}
LIGHT_IMPORTS = [
    "import flwr.app, flwr.clientapp, flwr.serverapp",
    "from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch",
    "from flwr_gossip.clients import gossip_mod",
    "from flwr_gossip.server_free import topologies",
    "from flwr_gossip.server_free.simulation import InProcessGrid",
    "import flwr_gossip.tools.cli.app",
]


@pytest.mark.slow
def test_importing_what_users_import_imports_nothing_heavy() -> None:
    check = f"print(sorted({HEAVY!r} & sys.modules.keys()))"
    code = "import sys\n" + "\n".join(f"{line}; {check}" for line in LIGHT_IMPORTS)
    loaded = dict(zip(LIGHT_IMPORTS, run_python(code).splitlines(), strict=True))
    assert loaded == dict.fromkeys(LIGHT_IMPORTS, "[]")


def run_python(code: str) -> str:
    process = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True, timeout=250
    )
    return process.stdout.strip()


def test_all_is_sorted_and_every_name_is_there() -> None:
    assert flwr_gossip.__all__ == sorted(flwr_gossip.__all__)
    assert {name: hasattr(flwr_gossip, name) for name in flwr_gossip.__all__} == dict.fromkeys(
        flwr_gossip.__all__, True
    )
    assert set(flwr_gossip.__all__) <= set(dir(flwr_gossip))


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="'Gosip'"):
        flwr_gossip.Gosip  # noqa: B018


def test_the_version_is_that_of_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert flwr_gossip.__version__ == project["version"]


@pytest.mark.slow
@needs_git
def test_a_release_is_refused_until_it_is_ready(tmp_path: Path) -> None:
    version = flwr_gossip.__version__
    commit = "git add . && git -c user.name=tester -c user.email=tester commit -q -m Release"
    shutil.copy(ROOT / "Makefile", tmp_path)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for step, refusal in [
        ("echo '## [9.0.0] - unreleased' > CHANGELOG.md", "write '## [9.0.0] - 2"),
        ("echo '## [9.0.0] - 2030-01-01' > CHANGELOG.md", 'write version = "9.0.0"'),
        (f"echo '## [{version}] - 2030-01-01' > CHANGELOG.md; git init -q", "commit your changes"),
        (f"{commit} && git tag v{version}", f"the tag v{version} exists"),
    ]:
        subprocess.run(step, shell=True, cwd=tmp_path, check=True)
        make = ["make", "--old-file=.venv/.installed", "release"]
        made = subprocess.run(make, cwd=tmp_path, capture_output=True, text=True)
        assert refusal in made.stderr


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(set(INITS) - FORMER_MODULES))
def test_all_names_what_a_package_binds(path: str) -> None:
    package = importlib.import_module(module_name(path))
    public = bound_names(ast.parse((ROOT / path).read_text()))
    assert sorted(public - set(getattr(package, "__all__", ()))) == []
    assert [name for name in getattr(package, "__all__", ()) if not hasattr(package, name)] == []


def bound_names(tree: ast.Module) -> set[str]:
    """Return the public names that a package's ``__init__`` defines or takes from its modules."""
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (
            node.level or node.module.startswith("flwr_gossip")
        ):
            names |= {alias.asname or alias.name for alias in node.names}
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
    return {name for name in names if not name.startswith("_")}
