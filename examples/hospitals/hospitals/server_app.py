"""Shows secure aggregation among 18 hospitals, and what they gain over training alone.

The ServerApp trains with secure aggregation or with that comparison.
"""

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp

from flwr_gossip.strategies import Gossip
from hospitals.task import FEATURES, FOLDS

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and print the coefficients of the final model."""
    settings = context.run_config
    if settings["secure"]:
        # A hospital's step is a sum over its patients, so it has its weight already.
        strategy = Gossip(secure=True, weighting="equal")
    else:
        # Hospitals differ in size and patients. Plain gossip would keep their models apart.
        strategy = Gossip(algorithm="exact-diffusion", compare="alone")
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord([np.zeros((FOLDS + 1, len(FEATURES)))]),
        train_config=ConfigRecord({"lr": settings["learning-rate"]}),
        num_rounds=settings["num-server-rounds"],
    )
    (model,) = result.arrays.to_numpy_ndarrays()
    for name, coefficient in zip(FEATURES, model[-1], strict=True):
        print(f"{name:>10} {coefficient:+.2f}", flush=True)
