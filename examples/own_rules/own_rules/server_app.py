"""The ServerApp: trains with one of the rules, or with the plain strategy that it changes."""

from pathlib import Path

from flwr.app import Array, ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp

from flwr_gossip import Gossip, Teleportation
from own_rules import rules, task

RULES = ("trimmed-mean", "loss-weighted", "highest-loss", "similar", "moving")

app = ServerApp()


def strategy_for(rule, plain, count, **options):
    """Return the strategy for ``count`` nodes. In the end, each node keeps its own model."""
    options["final_average"] = False
    if rule == "trimmed-mean":
        return Gossip("complete", mixer=None if plain else rules.TrimmedMean(), **options)
    if rule == "loss-weighted":
        return Gossip("complete", mixer=None if plain else rules.LossWeighted(), **options)
    if rule == "highest-loss":
        kind = Teleportation if plain else rules.HighestLoss
        return kind(max(2, count // 3), "complete", **options)
    if rule == "similar":
        return (Gossip if plain else rules.Similar)("ring", **options)
    if rule == "moving":
        return Gossip("ring" if plain else rules.moving_devices(count, options["seed"]), **options)
    raise ValueError(f"rule must be one of {', '.join(RULES)}, got {rule!r}.")


def train(grid, config, **options):
    """Return the result of a run with this run config."""
    options |= {"seed": config["seed"], "min_available_nodes": config["nodes"]}
    strategy = strategy_for(config["rule"], config["plain"], config["nodes"], **options)
    arrays = ArrayRecord({name: Array(array) for name, array in task.initial_model().items()})
    return strategy.start(grid, arrays, config["num-server-rounds"])


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and print the nodes' mean accuracy."""
    config = context.run_config
    folder = config["checkpoint"]
    key = "resume" if folder and Path(folder).exists() else "checkpoint"
    result = train(grid, config, **{key: folder})
    accuracy = result.evaluate_metrics_clientapp[config["num-server-rounds"]]["accuracy"]
    print(f"accuracy {accuracy:.1%}, digest {result.digest}")
