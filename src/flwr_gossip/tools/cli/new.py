"""``flwr-gossip new``: writes a minimal Flower app from the files in ``templates/``."""

from __future__ import annotations

import keyword
import re
import sys
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from string import Template
from typing import Annotated

import typer

from .strategy_flag import MASKED, UNMASKED, StrategyChoice, choice_line

_NAME = re.compile(r"[A-Za-z]([A-Za-z0-9_-]{0,30}[A-Za-z0-9])?")  # Flower allows 32 characters

_CALLS = {
    StrategyChoice.Gossip: "Gossip()",
    StrategyChoice.Teleportation: "Teleportation(num_active=2)",
    StrategyChoice.serverless: "serverless(strategy)  # the nodes average among themselves",
}

_NEXT = """\
Created {name}/. Its data and its model are in {name}/{package}/task.py.
{choice}
Next:

    cd {name}
{install}    flwr-gossip simulate . --nodes 8
    flwr-gossip simulate . --nodes 8 --run-config serverless=false
    flwr-gossip report runs/* --open
    flwr-gossip compare . --nodes 50 --network home --message-seconds 6

serverless=false runs Flower's FedAvg, and compare says whether to drop the server.
You can also use Flower's own simulation, which needs flwr[simulation]:

    flwr run . --stream --federation-config num-supernodes=8"""


def new_app(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    torch: Annotated[bool, typer.Option("--torch", help="Use PyTorch instead of numpy.")] = False,
    strategy: Annotated[
        StrategyChoice,
        typer.Option(case_sensitive=False, help="How the nodes average their models."),
    ] = StrategyChoice.serverless,
) -> None:
    """Write a minimal Flower app that trains without a server.

    NAME is the app's folder, which must not exist yet. The app learns from synthetic data, so it
    downloads nothing. With serverless=false in its run config, it uses Flower's FedAvg.
    """
    from flwr_gossip.tools.convert.packaging.dependency import ATTRIBUTES, with_dependency

    if not _NAME.fullmatch(name):
        raise ValueError(
            "NAME must have at most 32 letters, digits, hyphens and underscores, start with a "
            f"letter and end with a letter or digit, such as my-app, got {name!r}."
        )
    folder = Path(name)
    if folder.exists() or folder.is_symlink():
        raise ValueError(f"{folder.absolute()} exists; choose another NAME, or remove it first.")
    package = _package_name(name)
    framework = "torch" if torch else "numpy"
    project = Template(_template("pyproject.toml")).substitute(
        project=package.replace("_", "-"), package=package, framework=framework
    )
    texts = with_dependency(project) | {
        ".gitattributes": f"{ATTRIBUTES}\n",
        ".gitignore": "__pycache__/\nruns/\nreport.html\n*.invite\n",
        f"{package}/__init__.py": "",
        f"{package}/client_app.py": _template("client_app.py"),
        f"{package}/server_app.py": Template(_template("server_app.py")).substitute(
            name=strategy.name, call=_CALLS[strategy]
        ),
        f"{package}/task.py": _template(f"task_{framework}.py"),
    }
    for path, text in texts.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text, "utf-8")
    install = "" if find_spec(framework) else f"    pip install {framework}\n"
    is_masked = strategy == StrategyChoice.serverless
    choice = choice_line([strategy.name], MASKED if is_masked else UNMASKED)
    print(_NEXT.format(name=name, package=package, install=install, choice=choice))


def _package_name(name: str) -> str:
    """Return a name that Python can import, and that hides no other module."""
    package = name.lower().replace("-", "_")
    is_taken = package in {*keyword.kwlist, *sys.stdlib_module_names, "ray", "torch"}
    return f"{package[:28]}_app" if is_taken or find_spec(package) else package


def _template(name: str) -> str:
    return (files(__package__) / "templates" / f"{name}.tmpl").read_text("utf-8")
