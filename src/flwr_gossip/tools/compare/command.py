"""The flags of ``flwr-gossip compare``. :mod:`.steps` does the work, and is imported lazily."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.tools.cli.network_flags import NetworkFlags

_PARALLEL = "Several cores or machines"
_SCRIPTS = "A project of scripts"


def compare_app(
    app_dir: Annotated[Path, typer.Argument(metavar="APP_DIR")],
    nodes: Annotated[int, typer.Option(metavar="N", help="Number of simulated nodes.")],
    target: Annotated[
        str | None,
        typer.Option(
            metavar="[METRIC=]VALUE",
            help="The value to reach, such as 90% or loss=0.3. By default 95 % of the progress "
            "that the app's own strategy makes in its rounds.",
        ),
    ] = None,
    budget_seconds: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", help="End after this real time; the same command goes on."),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the answer as JSON.")] = False,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Folder for the runs and the report. By default one in ~/.flwr/gossip/compare.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Runs at the same time; by default one per core, up to 4.",
            rich_help_panel=_PARALLEL,
        ),
    ] = None,
    ray: Annotated[
        bool,
        typer.Option(
            "--ray", help="Run on Ray; with RAY_ADDRESS, on its cluster.", rich_help_panel=_PARALLEL
        ),
    ] = False,
    run_config: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE ...", help="As for simulate.")
    ] = None,
    node_config: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE ...", help="As for simulate.")
    ] = None,
    server: Annotated[
        str | None,
        typer.Option(metavar="COMMAND", help="As for convert.", rich_help_panel=_SCRIPTS),
    ] = None,
    client: Annotated[
        list[str] | None,
        typer.Option(metavar="COMMAND", help="As for convert.", rich_help_panel=_SCRIPTS),
    ] = None,
    *,
    network_flags: NetworkFlags,
) -> int:
    """Tell whether to keep an app's strategy, or to switch to a faster one.

    APP_DIR is a Flower app or a project of scripts, converted or not. Its first run is made in a
    temporary copy, on the simulated --network: with its own line, with a server, with a FedAvgM
    that samples, through serverless, and with Gossip and Teleportation. The advice is to switch
    only if another line is over 20 % faster than the project's, and again with each of two fresh
    seeds. If these only repeat the same run, the answer is "Undecided".

    After Ctrl-C or the budget, the answer is "Undecided", and the same command goes on from the
    runs that have finished. The exit code is then 130 or 1, and otherwise 0.
    """
    from .project import AppFlags
    from .steps import CompareFlags, compare

    app = AppFlags(nodes, run_config or [], node_config or [], server, client or [])
    request = CompareFlags(app_dir, app, network_flags, target, budget_seconds, out, workers, ray)
    return compare(request, as_json)
