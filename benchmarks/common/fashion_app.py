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
from flwr.common import parameters_to_ndarrays

from common.fashion_scripts import packed, unpacked
from common.real_sites import call
from flwr_gossip.server_free.runs import Run, read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.simulation.app_folder import FlowerApp, load_flower_app
from support.commands import Operator
from support.source_tree import ROOT

EXAMPLE = ROOT / "examples" / "fashion_mnist"
SERVER_FILE, TASK_FILE = "fashion/server_app.py", "fashion/task.py"
FEDAVG = "FedAvg(fraction_evaluate=0.0)"
STEP_S = 0.25
"""About the time of a local step on one slow core."""
WITH_SERVER = "strategy"
CONVERTED = "serverless(strategy)"
INT8, INT4 = (f'serverless(strategy, codec="update:int{bits}")' for bits in (8, 4))

PACE_STEPS = """

def paced(train):
    def call(model, batches, rate):
        import os, time

        began, cpu_s = time.time(), time.thread_time()
        with open({log!r}, "a") as log:
            print("site", os.getpid(), began, file=log)
        loss = train(model, batches, rate)
        seconds = max(len(batches) * {step_s}, time.thread_time() - cpu_s)
        time.sleep(max(0, began + seconds * {slowdown} - time.time()))
        return loss

    return call


# Warm up, or torch's lazy imports would count for the round in which a site first trains.
train(model_with(ResNet18().state_dict()), [(torch.zeros(1, 28, 28), torch.zeros(1).long())], 0.1)
train = paced(train)
"""
SAVE_MODELS = """

def evaluate(images, labels, server_round, arrays):
    import time

    torch.save(arrays.to_torch_state_dict(), f"{log}.{{server_round}}")
    with open({log!r}, "a") as log:
        print("round", server_round, time.time(), file=log)
    return MetricRecord()
"""

Config = Mapping[str, Any]
Arrays = dict[str, np.ndarray]


@dataclass(frozen=True)
class Recipe:
    """A way to train the app.

    ``strategy`` is the code that makes Flower's strategy, and ``line`` the code on which ``start``
    is called. ``sampled`` (0 for all sites), ``server_momentum`` and the ``period`` of the
    evaluations repeat what that code says. A server that ``compresses`` sends bf16, and gets
    updates in int8.
    """

    line: str
    strategy: str = FEDAVG
    rate: float = 0.15
    steps: int = 4
    sampled: int = 0
    server_momentum: float = 0.0
    compresses: bool = False
    period: int = 1

    def __str__(self) -> str:
        code = self.strategy if self.line == WITH_SERVER else self.line
        return f"{code}{', compressing' * self.compresses}, {self.steps} steps at {self.rate:g}"

    @property
    def config(self) -> Config:
        """Its part of the run config."""
        return {"learning-rate": self.rate, "local-steps": self.steps}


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
        self._code = (self.folder / SERVER_FILE).read_text()
        self._app = load_flower_app(self.folder)
        self._task = import_module("fashion.task")
        # With these paths, a site needs no internet.
        self._files = {"data-dir": str(data.resolve()), "weights": self._task.download_weights()}

    def config(self, recipe: Recipe, overrides: Config) -> Config:
        """Return the whole run config."""
        return {**self._app.config, **self._files, **recipe.config, **overrides}

    @cached_property
    def initial(self) -> Arrays:
        """The first model."""
        state = self._task.pretrained(self._files["weights"])
        return {name: tensor.numpy() for name, tensor in state.items()}

    def export(self, recipe: Recipe, folder: Path, log: Path, slowdown: float) -> Path:
        """Copy the app to ``folder`` for a deployment, in which the local steps are slowed.

        Before that, a step takes its CPU time, but at least ``STEP_S``. The trainings and the
        evaluations are appended to ``log``. An evaluation only saves its model for
        :meth:`accuracy`, so that a method is not charged for the race's own measurements.
        """
        self.write(recipe)
        shutil.copytree(self.folder, folder)
        for file, addition in ((SERVER_FILE, SAVE_MODELS), (TASK_FILE, PACE_STEPS)):
            with (folder / file).open("a") as code:
                code.write(addition.format(log=str(log), step_s=STEP_S, slowdown=slowdown))
        return folder

    def accuracy(self, log: Path, round: int, num_images: int) -> float:
        """Test the model that a deployment has saved, and delete it."""
        file = Path(f"{log}.{round}")
        model = cropped(self._task.model_with(self._task.torch.load(file)))
        file.unlink()
        images, labels = import_module("fashion.data").load("t10k", self._files["data-dir"])
        return self._task.test(model, images[:num_images], labels[:num_images])[1]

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

        This leaves out the weights that meet only padding, which halves the CPU time. It uses a
        GPU if there is one.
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
        changes = {"ResNet18": lambda: cropped(whole()), "pretrained": lambda _: initial}
        if task.torch.cuda.is_available():
            changes |= _on_gpu(task)
        with suppress(Reached), TemporaryDirectory() as folder, patch.multiple(task, **changes):
            _serve(app, sites, None, folder, runs="")
        return curve

    def simulate(self, recipe: Recipe, sites: int, config: Config, network: Network) -> Run:
        """Run on the simulated clock. One local step gives an update of the usual size."""
        config = {**config, "test-images": 1, "local-steps": 1}
        app = self._whole(self._server(recipe), recipe, config)
        with TemporaryDirectory() as folder:
            _serve(app, sites, network, folder, runs=f"{folder}/runs")
            return newest_run(Path(folder, "runs"))

    def _server(self, recipe: Recipe) -> Any:
        spec = spec_from_file_location("fashion.server_app", self.write(recipe))
        module = module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    def _whole(self, server: Any, recipe: Recipe, config: Config) -> FlowerApp:
        app = replace(self._app, server=server.app, config=self.config(recipe, config))
        if recipe.line != WITH_SERVER:
            return app
        client = ClientApp(mods=[compressing_mod] if recipe.compresses else [])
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


def _on_gpu(task: Any) -> dict[str, Callable[..., Any]]:
    """Return the app's ``train`` and ``test`` for a GPU, with the precision of a CPU."""
    train, test = task.train, task.test
    task.torch.backends.cudnn.allow_tf32 = False

    def train_there(model: Any, batches: Any, rate: float) -> float:
        loss = train(model.cuda(), [(x.cuda(), y.cuda()) for x, y in batches], rate)
        model.cpu()
        return loss

    def test_there(model: Any, images: Any, labels: Any) -> tuple[float, float]:
        return test(model.cuda(), images.cuda(), labels.cuda())

    return {"train": train_there, "test": test_there}


def newest_run(runs: Path) -> Run:
    """Return the run that has begun last in a folder of runs."""
    return read_run(max(runs.glob("*/config.json"), key=lambda file: file.stat().st_mtime).parent)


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


def compressing_mod(
    message: Message, context: Context, call_next: Callable[[Message, Context], Message]
) -> Message:
    """Round the model to a site and its update, as the transfers of ``fashion_scripts`` do."""
    round = message.content["config"]["server-round"]

    def model_in(content: Any) -> Arrays:
        return {name: array.numpy() for name, array in content["arrays"].items()}

    def record_of(parameters: Any) -> ArrayRecord:
        arrays = zip(exact, parameters_to_ndarrays(parameters), strict=True)
        return ArrayRecord({name: Array(array) for name, array in arrays})

    exact = model_in(message.content)
    message.content["arrays"] = record_of(unpacked(packed(exact, "bf16", round)))
    start = model_in(message.content)
    reply = call_next(message, context)
    update = packed(model_in(reply.content), "update:int8", round, start)
    reply.content["arrays"] = record_of(unpacked(update, exact))
    return reply
