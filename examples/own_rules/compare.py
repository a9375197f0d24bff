"""Print the accuracy of each rule beside that of the plain strategy, for three seeds.

python examples/own_rules/compare.py [--nodes 12] [--rounds 30]
"""

import argparse
import logging
from statistics import mean

from flwr_gossip.server_free.simulation import InProcessGrid
from own_rules import client_app, server_app

SEEDS = (0, 1, 2)


def accuracy(rule, plain, seed, nodes, rounds):
    """Return the mean accuracy of the nodes' final models, in per cent."""
    config = {"rule": rule, "plain": plain, "seed": seed}
    config |= {"nodes": nodes, "num-server-rounds": rounds}
    with InProcessGrid(client_app.app, nodes, run_config=config, progress=False) as grid:
        result = server_app.train(grid, config, folder="", evaluate_every=rounds)
    return 100 * result.evaluate_metrics_clientapp[rounds]["accuracy"]


def main(arguments=None):
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--rounds", type=int, default=30)
    size = vars(parser.parse_args(arguments))
    print("| rule | with it | by seed | plain | by seed |\n|---|--:|---|--:|---|")
    for rule in server_app.RULES:
        cells = [f"`{rule}`"]
        for plain in (False, True):
            scores = [accuracy(rule, plain, seed, **size) for seed in SEEDS]
            cells += [f"{mean(scores):.1f} %", ", ".join(f"{score:.1f}" for score in scores)]
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    main()
