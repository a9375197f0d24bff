"""Convert FedScale's traces of phones to network.csv and availability.csv.

Loading a pickle can run any program with your rights, and FedScale's files are pickles. Use only
files whose source you trust, preferably in a container. Convert them once, and keep the CSV files.

FedScale (https://github.com/SymbioticLab/FedScale; Lai et al., "FedScale: Benchmarking Model and
System Performance of Federated Learning at Scale", ICML 2022) has the two files in
benchmark/dataset/data/device_info. Its speeds come from AI Benchmark and MobiPerf. Its availability
comes from the traces of FLASH, in which a phone counts as available while it charges.

Each file is a dictionary with an entry for each device:

  client_device_capacity
    computation        milliseconds to infer one example; training takes three times that
    communication      kilobits per second in each direction, with 1,024 bits in a kilobit
  client_behave_trace
    active, inactive   lists of the seconds at which the device goes online and offline
    finish_time        seconds after which the trace repeats

The format is from the README of that folder. The units are from FedScale's code:
fedscale/cloud/internal/client_metadata.py and fedscale/cloud/aggregation/aggregator.py.

Like FedScale, this script takes the first devices, and reuses them if there are too few. In its
network, compute_s is the time for one example. So run your app with

  flwr-gossip simulate APP --nodes 1000 --network network.csv \\
      --availability availability.csv --example-seconds 1

or in Python with

  availability = read_availability("availability.csv")
  network = read_network("network.csv", compute_per="example", availability=availability)
"""

from __future__ import annotations

import argparse
import csv
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

LATENCY_S = 0.02  # FedScale has no latencies
WEEK_S = 7 * 24 * 3600
NETWORK = ("node", "compute_s", "latency_s", "upload_bytes_per_s", "download_bytes_per_s")
AVAILABILITY = ("node", "from_s", "to_s")

Device = Mapping[str, Any]


def read_devices(path: Path, num_nodes: int) -> list[Device]:
    """Return a device for each node."""
    devices = pickle.loads(path.read_bytes())  # noqa: S301 (see the warning at the top)
    return list(islice(cycle(devices.values()), num_nodes))


def network_rows(devices: Iterable[Device]) -> Iterator[Sequence[float]]:
    """Yield the speeds of each node, in seconds and bytes per second."""
    for node, device in enumerate(devices):
        per_example = 3 * float(device["computation"]) / 1000
        rate = float(device["communication"]) * 1024 / 8
        yield node, per_example, LATENCY_S, rate, rate


def availability_rows(devices: Iterable[Device], seconds: int) -> Iterator[Sequence[float]]:
    """Yield the intervals in which each node is online, without overlaps."""
    for node, device in enumerate(devices):
        yield node, 0, 0  # a node that is never online needs a row too
        period = int(device["finish_time"])
        intervals = sorted(zip(device["active"], device["inactive"], strict=False))
        last_end = 0
        for offset in range(0, seconds, period):
            for online, offline in intervals:
                start = max(offset + online, last_end)
                end = offset + min(offline, period)
                if start < end:
                    yield node, start, end
                    last_end = end


def write_table(name: str, header: Sequence[str], rows: Iterable[Sequence[float]]) -> None:
    """Write a CSV file into the current folder."""
    with Path(name).open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(header)
        writer.writerows(rows)


def main() -> None:
    """Convert both files."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, help="FedScale's folder device_info")
    parser.add_argument("--nodes", type=int, default=1000, help="number of nodes; default: 1000")
    parser.add_argument(
        "--seconds", type=int, default=WEEK_S, help="least length of the trace; default: a week"
    )
    args = parser.parse_args()

    speeds = read_devices(args.folder / "client_device_capacity", args.nodes)
    traces = read_devices(args.folder / "client_behave_trace", args.nodes)
    write_table("network.csv", NETWORK, network_rows(speeds))
    write_table("availability.csv", AVAILABILITY, availability_rows(traces, args.seconds))
    print("Wrote network.csv and availability.csv.")


if __name__ == "__main__":
    main()
