"""Run the three steps of ``examples/fashion_mnist`` on real sites, and beside them on the clock."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from common.fashion_app import Config, ConvertedApp, Recipe, newest_run, sent_bytes
from common.nat_variants import join_options, kinds_of
from common.real_sites import Deployment, call
from flwr_gossip.server_free.runs import Run
from flwr_gossip.server_free.simulation import Network
from harness.local_processes import private_folder
from support import nats
from support.local_servers import pairs
from support.machines import Link

SITES = 4
MBITS = 100
LINK = Link(f"{MBITS}mbit", tcp="cubic")
NETWORK = Network(
    compute_per="measured",
    upload_bytes_per_s=MBITS * 125_000,
    download_bytes_per_s=MBITS * 125_000,
    server_bytes_per_s=MBITS * 125_000,
)


def round_s(run: Run) -> float:
    """Return the mean time of a round between two evaluations, which leaves out the start."""
    first, *_, last = (row for row in run.server_evaluations if row.round)
    rounds = last.round - first.round
    if last.simulated_seconds is None:
        return (last.seconds - first.seconds) / rounds
    return (last.simulated_seconds - first.simulated_seconds) / rounds


def compare(
    app: ConvertedApp, recipes: Mapping[str, Recipe], config: Config, logs: Path | None
) -> None:
    """Print the real and the simulated bytes, and both times of a round, for each recipe."""
    with (
        nats.internet(kinds_of("open", SITES), LINK) as hosts,
        private_folder() as folder,
        ExitStack() as stack,
    ):
        # Before the sites start, since they would slow down the local updates that are timed.
        simulations = [app.simulate(recipe, SITES, config, NETWORK) for recipe in recipes.values()]
        deployment = Deployment(stack, folder, {name: hosts[name].machine for name in hosts}, logs)
        deployment.join({name: join_options("open", hosts[name]) for name in deployment.sites})
        for (label, recipe), simulated in zip(recipes.items(), simulations, strict=True):
            app.write(recipe)
            option = f"--run-config={pairs({**app.files, **recipe.config, **config})}"
            call(deployment.hub, "run", str(app.folder), option)
            real = newest_run(deployment.hub.folder / "runs")
            if real.missing_models:
                raise RuntimeError(f"{label}: real sites have missed {real.missing_models}.")
            rounds = config["num-server-rounds"]
            print(f"{label}, {rounds} rounds on {SITES} sites with {MBITS} Mbit/s:")
            for word, run in (("real", real), ("simulated", simulated)):
                accuracy = run.server_evaluations[-1].metrics["accuracy"]
                print(
                    f"  {word:9} {sent_bytes(run, rounds) / 1e6:7,.0f} MB, "
                    f"{round_s(run):5.1f} s for a round, accuracy {accuracy:.1%}"
                )
            error = sent_bytes(real, rounds) / sent_bytes(simulated, rounds) - 1
            print(f"  real bytes {error:+.1%}")
