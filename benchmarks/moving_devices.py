"""Measures the memory of Gossip among moving devices, and the time to read a contact trace.

    python benchmarks/moving_devices.py [--devices 1000] [--windows 100] [--rounds 100]

The devices wander over a square, meet about six others in each window, and are offline for a fifth
of the time. The model is tiny, so the memory is that of the contacts and of the run itself.
"""

from __future__ import annotations

import argparse
import logging
import resource
import tempfile
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray
from scipy.spatial import KDTree

from flwr_gossip import Gossip, InProcessGrid, Network, gossip_mod
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.simulation import OnOff

WINDOW_S = 60

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(message: Message, context: Context) -> Message:
    """Add one to each weight."""
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + 1])
    content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


def wander(num_devices: int, num_windows: int) -> NDArray[np.int64]:
    """Return the contacts of random walks, as rows of (seconds, device, device)."""
    rng, radius = np.random.default_rng(0), np.sqrt(6 / np.pi / num_devices)
    positions, rows = rng.random((num_devices, 2)), []
    for window in range(num_windows):
        positions = (positions + rng.normal(scale=radius, size=positions.shape)) % 1
        pairs = KDTree(positions).query_pairs(radius, output_type="ndarray")
        rows.append(np.insert(pairs, 0, window * WINDOW_S, axis=1))
    return np.concatenate(rows)


def reading_seconds(rows: NDArray[np.int64], path: Path) -> float:
    """Return the least CPU time of three readings of a file with these rows."""
    np.savetxt(path, rows, fmt="%d")
    times = []
    for _ in range(3):
        began = time.process_time()
        topologies.from_contacts(path, WINDOW_S)
        times.append(time.process_time() - began)
    return min(times)


def main() -> None:
    """Print the peak memory of a run, and the reading times."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--windows", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=100)
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    rows = wander(options.devices, options.windows)
    with tempfile.TemporaryDirectory() as folder:
        topology = topologies.from_contacts(rows, WINDOW_S, options.devices)
        strategy = Gossip(topology, fraction_evaluate=0.0, folder=Path(folder, "run"))
        network = Network(compute_s=5, availability=OnOff(1200, 300))
        with InProcessGrid(app, options.devices, network=network) as grid:
            strategy.start(grid, ArrayRecord([np.zeros(10)]), options.rounds)
        peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        print(f"{len(rows):,} contacts, {options.rounds} rounds: at most {peak_mb:.0f} MB")
        path = Path(folder, "trace.dat")
        tenth_s, whole_s = (reading_seconds(part, path) for part in (rows[: len(rows) // 10], rows))
    print(f"reading: {whole_s:.2f} s, {whole_s / tenth_s:.1f} times as long as for a tenth")


if __name__ == "__main__":
    main()
