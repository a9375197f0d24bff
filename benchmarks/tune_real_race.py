"""Tune the methods of real_race.py in the simulation, each with the same number of trainings.

    python benchmarks/tune_real_race.py [--data FOLDER] [--folder runs/real-race]

benchmarks/README.md has the method. The search takes about 170 trainings, on a GPU if there is one.
Start the command once for each core, and the processes share the work. A later call runs only the
trainings that ``curves.jsonl`` in the folder lacks.
"""

from __future__ import annotations

import argparse

from common.fashion_curves import Curves, Rules, add_options, converted_app
from common.fashion_tuning import METHODS, tune


def main() -> None:
    """Print the finalists of each method."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add_options(parser)
    options = parser.parse_args()
    with converted_app(parser, options) as app:
        ranking = tune(METHODS, Curves(app, Rules(), options.folder).rounds)
    for label, finalists in ranking.items():
        for setting, seconds in finalists.items():
            print(f"{label}: {seconds:.0f} s with {setting}")


if __name__ == "__main__":
    main()
