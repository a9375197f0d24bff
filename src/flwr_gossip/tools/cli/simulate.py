"""``flwr-gossip simulate``: runs an unchanged Flower app on simulated nodes.

The nodes run in this process or on Ray, optionally timed on a simulated network. The command also
warns if ``flwr run`` would not know where to install flwr-gossip from.
"""

from __future__ import annotations

import logging
import os
import re
import tomllib
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.support.escapes import escaped_logs
from flwr_gossip.server_free.support.termination import interrupt, on_termination

from .network_flags import NetworkFlags
from .node_configs import node_configs

_PARALLEL = "Several cores or machines"


def simulate_app(
    app_dir: Annotated[Path, typer.Argument(metavar="APP_DIR")],
    nodes: Annotated[int, typer.Option(metavar="N", help="Number of simulated nodes.")],
    run_config: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE ...",
            help="Override values of the app's run config, as in flwr run: 'rounds=100 lr=0.1', or "
            "a TOML file. May be repeated.",
        ),
    ] = None,
    node_config: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE ...",
            help="Add values to the node config, as on a SuperNode. Give it once for each node, or "
            "once for all, as in 'site={partition-id+1}'.",
        ),
    ] = None,
    workers: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Number of clients that run in parallel, in threads.",
            rich_help_panel=_PARALLEL,
        ),
    ] = 1,
    ray: Annotated[
        bool,
        typer.Option(
            "--ray",
            help="Use all cores, or with RAY_ADDRESS all machines of a Ray cluster.",
            rich_help_panel=_PARALLEL,
        ),
    ] = False,
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="With --ray: number of processes. By default one per core.",
            rich_help_panel=_PARALLEL,
        ),
    ] = None,
    gpus_per_shard: Annotated[
        float,
        typer.Option(
            metavar="G",
            help="With --ray: GPUs of each process, such as 1 or 0.25.",
            rich_help_panel=_PARALLEL,
        ),
    ] = 0.0,
    quiet: Annotated[bool, typer.Option("--quiet", help="Show only warnings.")] = False,
    *,
    network_flags: NetworkFlags,
) -> None:
    """Simulate a Flower app with up to thousands of nodes.

    APP_DIR is the folder with the app's pyproject.toml. The app needs no changes. It runs in this
    process, or with --ray in one process for each core. As in Flower's own simulation, the
    node-config of node i has partition-id=i, and num-partitions is the number of nodes.

    With --network, every strategy runs in simulated time, with or without a server. If the
    network is a file, its column compute_s is a factor on the training time.

    A table replaces Flower's routine lines about each round. Set FLWR_LOG_LEVEL=INFO to see them.

    With serverless, Gossip and Teleportation, Ctrl-C ends the run after the rounds in progress and
    saves the global model. So do SIGTERM and a closed terminal. A second Ctrl-C aborts the run.
    """
    if (workers > 1 and ray) or (not ray and (shards or gpus_per_shard)):
        raise ValueError(
            "--shards and --gpus-per-shard need --ray, and --workers does not go with it"
        )
    from flwr_gossip.server_free.runs.unsaved import saving_elsewhere
    from flwr_gossip.server_free.simulation.app_folder import (
        app_table,
        make_importable,
        run_flower_app,
    )
    from flwr_gossip.server_free.simulation.baselines.server_log import short_log

    from .flower_warnings import flower_warnings

    if quiet:
        logging.getLogger("flwr").setLevel(logging.WARNING)
    app_table(app_dir)  # raises an error if this is no app
    if source := missing_source(app_dir / "pyproject.toml"):
        print(f"{source}\n", flush=True)
    for warning in flower_warnings(app_dir / "pyproject.toml"):
        print(f"{warning}\n", flush=True)
    progress = False if quiet else None
    options = network_flags.grid_options()
    if node_config:
        options["node_config"] = node_configs(node_config, nodes).__getitem__
    run = partial(run_flower_app, app_dir, nodes, run_config or [], progress=progress)
    log_style = nullcontext() if os.environ.get("FLWR_LOG_LEVEL") else short_log()
    with escaped_logs(), log_style, on_termination(interrupt), saving_elsewhere():
        if ray:
            from flwr_gossip.server_free.simulation.sharded import ShardedGrid, start_ray

            make_importable(app_dir)  # the shards inherit the path
            start_ray(app_dir)
            run(ShardedGrid, shards=shards, gpus_per_shard=gpus_per_shard, **options)
        else:
            run(max_workers=workers, **options)


def missing_source(file: Path) -> str:
    """Return advice on how to make ``flwr run`` find this package; "" if none is needed.

    Flower's SuperLink installs the app's dependencies from a package index. If this package was
    installed from elsewhere, the index may not have it, and ``flwr run`` ends with exit code 608.
    """
    from flwr_gossip.tools.convert.packaging.origin import installed_url, source_table

    url = installed_url().partition("#")[0]  # uv refuses a source whose URL has a fragment
    project = tomllib.loads(file.read_text("utf-8-sig"))
    uv = project.get("tool", {}).get("uv", {})
    dependencies = project.get("project", {}).get("dependencies", [])
    requirements = [
        text for text in dependencies if re.match(r"(?i)flwr[-_.]gossip(?![-\w.])", text)
    ]
    if (
        not url
        or not requirements
        or "@" in requirements[0]
        or "flwr-gossip" in uv.get("sources", {})
        or os.environ.get("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION") == "1"
    ):
        return ""
    source = ", ".join(f'{key} = "{value}"' for key, value in source_table(url).items())
    table = "[tool.uv.sources]"
    where, header = (f"{table} in {file}", "") if "sources" in uv else (str(file), f"{table}\n")
    return (
        f"`flwr run` needs to know where flwr-gossip is. Add this to {where}:\n\n"
        f"{header}flwr-gossip = {{ {source} }}"
    )
