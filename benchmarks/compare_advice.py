"""Check that ``flwr-gossip compare`` advises a switch if it pays, and only then.

    python benchmarks/compare_advice.py [--quick]

- **Noise.** An app's loss falls with the round, by a random amount that differs between any two
  strategies. Its model is tiny, so no line is really faster. Each call has other seeds.
- **A slow server.** An app fits a model of 4 MB behind a server link of 20 Mbit/s. The advised code
  is pasted as the answer says, and simulated beside the original with further seeds.

The exit code is 1 if more than one call in twenty follows the noise, or if any call misses the slow
server. ``--quick`` makes one call of each kind.
"""

from __future__ import annotations

import argparse
import json
import sys
from math import inf
from pathlib import Path
from typing import Any

from common.fashion_app import newest_run
from common.real_sites import call
from harness.local_processes import private_folder
from support.commands import Operator

PROJECT = """\
[project]
name = "study"
version = "1.0.0"
dependencies = ["flwr>=1.38"]

[tool.flwr.app]
publisher = "me"
components = { serverapp = "study:server", clientapp = "study:client" }
"""
APP = """\
import zlib

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message, context):
    weights = message.content["arrays"]["0"].numpy()
    weights = weights + np.float32(np.random.uniform(0.2, 0.4)) * (1 - weights)
    reply = {{"arrays": ArrayRecord([weights]), "metrics": MetricRecord({{"num-examples": 1}})}}
    return Message(RecordDict(reply), reply_to=message)


def evaluate(server_round, arrays):
    weights = arrays["0"].numpy()
    luck = np.random.default_rng(zlib.crc32(weights)).lognormal(sigma=0.5) if server_round else 1
    return MetricRecord({{"loss": float({loss})}})


@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0)
    {pasted}
    strategy.start(grid, ArrayRecord([np.zeros({size}, np.float32)]), 12, evaluate_fn=evaluate)
"""
NOISY_LOSS = "0.8**server_round * luck"
TRUE_LOSS = "np.mean((weights - 1) ** 2)"
SEEDS_OF_A_CALL = 3
FURTHER_SEEDS = (1000, 1001, 1002)


def write_app(folder: Path, loss: str, size: int, code: list[str]) -> Operator:
    """Write an app with the pasted ``code``, and return the user who works on it."""
    user = Operator(folder, variables={"UV_OFFLINE": "1", "FLWR_TELEMETRY_ENABLED": "0"})
    (folder / "app").mkdir()
    (folder / "app" / "pyproject.toml").write_text(PROJECT)
    text = APP.format(loss=loss, size=size, pasted="\n    ".join(code))
    (folder / "app" / "study.py").write_text(text)
    return user


def answer_of(user: Operator, number: int, *flags: str) -> dict[str, Any]:
    """Return the answer of the call with this number, whose seeds no other call has."""
    seed = f"--network-seed={number * SEEDS_OF_A_CALL}"
    output = call(user, "compare", "app", "--json", seed, *flags)
    return json.loads(output[output.index("{\n") : output.rindex("}") + 1])


def keeps_despite_noise(folder: Path, number: int) -> bool:
    """Return whether the advice for the noisy app is to keep its strategy."""
    user = write_app(folder, NOISY_LOSS, 10, [])
    answer = answer_of(user, number, "--nodes=4", "--network=sites")
    print(f"Noise {number}: {answer['headline']} {answer['reason']}")
    if any(row["error"] for row in answer["rows"]):
        raise RuntimeError(f"Some runs have failed, which favours Keep: {answer['warnings']}")
    return not answer["code"]


def switch_pays(folder: Path, number: int, size: int, seeds: tuple[int, ...]) -> bool:
    """Return whether the advice is a switch whose code is faster with each of the ``seeds``."""
    flags = ("--nodes=4", "--network=sites", f"--server-mbits={size / 50_000:g}")
    folder.mkdir()
    original = write_app(folder / "original", TRUE_LOSS, size, [])
    answer = answer_of(original, number, *flags)
    print(f"Slow server {number}: {answer['headline']} {answer['reason']}")
    if not answer["code"]:
        return False
    changed = write_app(folder / "changed", TRUE_LOSS, size, answer["code"])
    if "convert --apply" in answer["where"]:
        call(changed, "convert", "app", "--apply")

    def seconds(user: Operator, seed: int) -> float:
        call(user, "simulate", "app", f"--network-seed={seed}", *flags)
        rows = newest_run(next(user.folder.rglob("runs"))).server_evaluations
        arrivals = (row for row in rows if row.metrics["loss"] <= answer["target"]["value"])
        return next((row.simulated_seconds for row in arrivals), inf)

    times = [(seconds(changed, seed), seconds(original, seed)) for seed in seeds]
    print("  pasted:", ", ".join(f"{new:.1f} s against {old:.1f} s" for new, old in times))
    return all(new < old for new, old in times)


def main() -> int:
    """Run both checks, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true")
    num_noisy, num_slow = (1, 1) if parser.parse_args().quick else (20, 5)
    sys.stdout.reconfigure(line_buffering=True)
    with private_folder() as folder:
        kept = sum(keeps_despite_noise(folder / f"noise-{n}", n) for n in range(num_noisy))
        switched = sum(
            switch_pays(folder / f"slow-{n}", n, 1_000_000, FURTHER_SEEDS) for n in range(num_slow)
        )
    print(f"Kept: {kept} of {num_noisy}. Switched, and faster: {switched} of {num_slow}.")
    return int(num_noisy - kept > num_noisy / 20 or switched < num_slow)


if __name__ == "__main__":
    sys.exit(main())
