"""Convert ``examples/fashion_mnist``, change its strategy, and run it in this process."""

from __future__ import annotations

import io
import os
import random
import shutil
from collections.abc import Callable, Mapping
from contextlib import chdir, redirect_stdout, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord
from flwr.clientapp import ClientApp

from common import recorded_client
from common.real_sites import call
from flwr_gossip import gossip_mod
from flwr_gossip.server_free.runs import Run, read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.simulation.app_folder import FlowerApp, load_flower_app
from support.commands import Operator
from support.source_tree import ROOT

EXAMPLE = ROOT / "examples" / "fashion_mnist"
SERVER_FILE = "fashion/server_app.py"
FEDAVG = "FedAvg(fraction_evaluate=0.0)"
STEP_S = 0.25
"""About the time of a local step on one slow core."""
WITH_SERVER = "strategy"
CONVERTED = "serverless(strategy)"

LOG_EVALUATIONS = """

def logged(evaluate):
    def call(images, labels, server_round, arrays):
        import time

        metrics = evaluate(images, labels, server_round, arrays)
        with open({log!r}, "a") as log:
            print(server_round, time.time(), file=log)
        return metrics

    return call


evaluate = logged(evaluate)
"""

Config = Mapping[str, Any]
Arrays = dict[str, np.ndarray]


@dataclass(frozen=True)
class Recipe:
    """A way to train the app.

    ``strategy`` is the code that makes Flower's strategy, and ``line`` the code on which ``start``
    is called. ``sampled`` and ``server_momentum`` repeat what that code says; 0 stands for all
    sites. With ``in_bf16``, a simulated server and its sites send each other two bytes for a
    weight. A real one that ``compresses`` sends bf16, and gets updates in int8.
    """

    line: str
    strategy: str = FEDAVG
    rate: float = 0.15
    steps: int = 4
    sampled: int = 0
    server_momentum: float = 0.0
    in_bf16: bool = False
    compresses: bool = False

    def __str__(self) -> str:
        code = self.strategy if self.line == WITH_SERVER else self.line
        return f"{code}{' in bf16' * self.in_bf16}, {self.steps} steps at {self.rate:g}"

    @property
    def config(self) -> Config:
        """Its part of the run config."""
        return {"learning-rate": self.rate, "local-steps": self.steps}


STEPS = {
    "1. serverless": Recipe(CONVERTED),
    "2. with update:int8": Recipe('serverless(strategy, codec="update:int8")'),
    # In the app's 30 rounds, "auto" is 3. The number keeps that period in shorter runs.
    "Gossip with bf16": Recipe(
        'Gossip("one-peer-exponential", strategy=strategy, average_every=3, evaluate_every=3, '
        'momentum=0.6, codec="bf16")'
    ),
}


class Reached(Exception):
    """Ends a run whose model has the target accuracy."""


class StrictGrid(InProcessGrid):
    """Stops at a site's error. FedAvg would go on without the site, and give another curve."""

    def call(self, message: Message) -> Message:
        reply = super().call(message)
        if reply.has_error():
            raise RuntimeError(f"A site has failed: {reply.error.reason}")
        return reply


class ConvertedApp:
    """A converted copy of the example in ``folder``, which reads the images in ``data``.

    Its package stays imported, so a process can have only one.
    """

    def __init__(self, folder: Path, data: Path) -> None:
        self.folder = shutil.copytree(EXAMPLE, folder / "app")
        author = Operator(folder / "author", variables={"UV_OFFLINE": "1"})
        call(author, "convert", str(self.folder), "--apply")
        with (self.folder / "pyproject.toml").open("a") as project:
            # The last table is the run config.
            project.write('recorded-update = ""\nstep-seconds = 0.0\n')
        self._update_file = folder / "update.npz"
        self._code = (self.folder / SERVER_FILE).read_text()
        self._app = load_flower_app(self.folder)
        self._task = import_module("fashion.task")
        # With these paths, a site needs no internet.
        self._files = {"data-dir": str(data.resolve()), "weights": self._task.download_weights()}

    def config(self, recipe: Recipe, overrides: Config) -> Config:
        """Return the whole run config."""
        files = {**self._files, "recorded-update": str(self._update_file)}
        return {**self._app.config, **files, **recipe.config, **overrides}

    def export(self, recipe: Recipe, folder: Path, log: Path) -> Path:
        """Copy the app to ``folder`` for a deployment, whose evaluations are appended to ``log``.

        Each site adds a recorded update, so that no training competes for the shared cores.
        """
        self.write(recipe)
        shutil.copytree(self.folder, folder)
        with (folder / SERVER_FILE).open("a") as code:
            code.write(LOG_EVALUATIONS.format(log=str(log)))
        self._record_update()
        shutil.copy(recorded_client.__file__, folder / "fashion" / "client_app.py")
        return folder

    def write(self, recipe: Recipe) -> Path:
        """Edit the ServerApp as a user would, and return its file."""
        code = self._code
        for old, new in (
            ("import FedAvg", "import FedAvg, FedAvgM"),
            ("import serverless", "import Gossip, Teleportation, serverless"),
            (FEDAVG, recipe.strategy),
            (CONVERTED, recipe.line),
        ):
            if code.count(old) != 1:
                raise ValueError(f"{SERVER_FILE} has {old!r} {code.count(old)} times, not once.")
            code = code.replace(old, new)
        file = self.folder / SERVER_FILE
        file.write_text(code)
        # Python's cache would miss an edit of the same length within a second.
        shutil.rmtree(file.with_name("__pycache__"), ignore_errors=True)
        return file

    def curve(
        self, recipe: Recipe, sites: int, config: Config, target: float
    ) -> list[tuple[int, float]]:
        """Train until the target or the last round; return the evaluated rounds and accuracies.

        This leaves out the weights that meet only padding, which halves the CPU time.
        """
        server = self._server(recipe)
        evaluate = server.evaluate
        curve = []

        def watch(images: Any, labels: Any, round: int, arrays: ArrayRecord) -> MetricRecord | None:
            if not round:
                return None
            metrics = evaluate(images, labels, round, arrays)
            curve.append((round, metrics["accuracy"]))
            if metrics["accuracy"] >= target:
                raise Reached
            return metrics

        server.evaluate = watch
        app = self._whole(server, recipe, config)
        task, whole = self._task, self._task.ResNet18
        initial = cropped(task.model_with(task.pretrained(self._files["weights"]))).state_dict()
        smaller = {"ResNet18": lambda: cropped(whole()), "pretrained": lambda _: initial}
        with suppress(Reached), TemporaryDirectory() as folder, patch.multiple(task, **smaller):
            _serve(app, sites, None, folder, runs="")
        return curve

    def simulate(self, recipe: Recipe, sites: int, config: Config, network: Network) -> Run:
        """Run on the simulated clock, with sites that add a recorded update."""
        self._record_update()
        client = ClientApp(mods=[] if recipe.line == WITH_SERVER else [gossip_mod])
        client.train()(recorded_client.train)
        config = self.config(recipe, {**config, "test-images": 1})
        app = FlowerApp(self._server(recipe).app, client, config)
        with TemporaryDirectory() as folder:
            _serve(app, sites, network, folder, runs=f"{folder}/runs")
            return newest_run(Path(folder, "runs"))

    @cached_property
    def update(self) -> Arrays:
        """The change of each array in a real local update."""
        images, labels = import_module("fashion.data").load("train", self._files["data-dir"])
        config = self._app.config
        batches = list(
            zip(images.split(config["batch-size"]), labels.split(config["batch-size"]), strict=True)
        )
        steps, rate = config["local-steps"], config["learning-rate"]
        model = self._task.model_with(self._task.pretrained(self._files["weights"]))
        self._task.train(model, batches[:steps], rate)  # untypical, as the last layer is still zero
        before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        self._task.train(model, batches[steps : 2 * steps], rate)
        return {name: (new - before[name]).numpy() for name, new in model.state_dict().items()}

    def _record_update(self) -> None:
        if not self._update_file.exists():
            np.savez(
                self._update_file, **{name: filled(change) for name, change in self.update.items()}
            )

    def _server(self, recipe: Recipe) -> Any:
        spec = spec_from_file_location("fashion.server_app", self.write(recipe))
        module = module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    def _whole(self, server: Any, recipe: Recipe, config: Config) -> FlowerApp:
        app = replace(self._app, server=server.app, config=self.config(recipe, config))
        if recipe.line != WITH_SERVER:
            return app
        client = ClientApp(mods=[bf16_mod] if recipe.in_bf16 else [])
        client.train()(import_module("fashion.client_app").train)
        return replace(app, client=client)


def _serve(app: FlowerApp, sites: int, network: Network | None, folder: str, runs: str) -> None:
    random.seed(app.config["seed"])  # for Flower's samples
    grid = StrictGrid(app.client, sites, run_config=app.config, network=network, progress=False)
    with (
        patch.dict(os.environ, FLWR_GOSSIP_RUNS=runs),
        chdir(folder),
        redirect_stdout(io.StringIO()),
        grid,
    ):
        app.serve(grid)


def newest_run(runs: Path) -> Run:
    """Return the run that has begun last in a folder of runs."""
    return read_run(max(runs.glob("*/config.json"), key=lambda file: file.stat().st_mtime).parent)


def sent_bytes(run: Run, round: int) -> int:
    """Return the traffic until an evaluated round, through the server and between the sites."""
    segment = next(segment for segment in run.segments if segment.last >= round)
    if segment.last > round:  # with sampled sites, a segment may go on after an evaluation
        return sum(segment._traffic[round])
    return segment.bytes_through_server + segment.bytes_between_clients


def cropped(model: Any) -> Any:
    """Remove the weights of a ResNet-18 that meet only padding. Its outputs stay the same.

    The last stage gets 2 x 2 pixels, and its first convolution leaves a single one.
    """
    first, second = model.layer4
    for conv in (first.conv1, first.conv2, second.conv1, second.conv2):
        used = slice(1, 3) if conv is first.conv1 else slice(1, 2)
        conv.weight.data = conv.weight.data[:, :, used, used].contiguous()
        conv.padding = (0, 0)
    return model


def trained_part(change: np.ndarray) -> np.ndarray:
    """Return an array's change without the places of a kernel that meet only the padding."""
    return change[:, :, change.any(axis=(0, 1))] if change.ndim == 4 else change


def filled(change: np.ndarray) -> np.ndarray:
    """Return a change in which those of the weights that train are repeated for all others.

    A codec then shrinks the whole array by the ratio that it has on the weights that train.
    """
    return np.resize(trained_part(change), change.shape)


def to_bf16(values: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Round float32 to the precision of bfloat16, at random and without bias, as the codec does."""
    bits = values.view(np.uint32) + rng.integers(0, 1 << 16, values.shape, np.uint16)
    return (bits & np.uint32(0xFFFF0000)).view(np.float32)


def bf16_mod(
    message: Message, context: Context, call_next: Callable[[Message, Context], Message]
) -> Message:
    """Round the weights to and from a site. BatchNorm's constant statistics stay exact."""
    seed = [context.run_config["seed"], message.content["config"]["server-round"]]

    def rounded(arrays: ArrayRecord, sender: int) -> ArrayRecord:
        rng = np.random.default_rng([*seed, sender])
        result = arrays.copy()
        for name, array in arrays.items():
            if name.endswith(("weight", "bias")):
                result[name] = Array(to_bf16(array.numpy(), rng))
        return result

    message.content["arrays"] = rounded(message.content["arrays"], 0)
    reply = call_next(message, context)
    reply.content["arrays"] = rounded(reply.content["arrays"], context.node_id)
    return reply
