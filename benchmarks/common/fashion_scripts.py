"""Runs a copy of ``examples/fashion_mnist`` on Flower's ``start_server``, with TLS.

    python -m common.fashion_scripts JOB_FILE SITE|server

This is Flower's fastest way to deploy a server: its clients keep running, and no model passes
through a database. It calls the app's own ``train`` and ``evaluate``. A job that ``compresses``
uses this package's codecs: the server sends its model in bf16, and the sites their updates in int8.
"""

from __future__ import annotations

import json
import random
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import flwr
import msgspec
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.common import (
    Code,
    FitIns,
    FitRes,
    Parameters,
    Status,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server.strategy import FedAvg, FedAvgM

from flwr_gossip.server_free.arrays.models import Model, ReadOnlyModel, raw_metadata_of
from flwr_gossip.server_free.compression import Codec, coding_words, compress, decompress

NUMPY = "numpy.ndarray"


class Job(msgspec.Struct):
    """What the server and the sites need to know. ``keys`` is the folder of the certificates."""

    address: str
    keys: str
    num_sites: int
    sampled: int
    server_momentum: float
    compresses: bool
    config: dict[str, Any]
    tensors: dict[str, tuple[str, tuple[int, ...]]]  # name -> dtype and shape

    def record(self, parameters: Parameters) -> ArrayRecord:
        """Return a model for the app. Both APIs use numpy's format, so nothing is copied."""
        pairs = zip(self.tensors.items(), parameters.tensors, strict=True)
        return ArrayRecord({name: Array(*spec, NUMPY, data) for (name, spec), data in pairs})

    def model(self, parameters: Parameters) -> Model:
        """Return a model for a codec."""
        return dict(zip(self.tensors, parameters_to_ndarrays(parameters), strict=True))


def packed(model: Model, codec: str, round: int, base: Model | None = None) -> Parameters:
    """Return a model, or its change since ``base``, in the numbers of a codec."""
    message = compress(model, Codec(codec).quantizer, coding_words(0, round, 0), base)
    parameters = ndarrays_to_parameters(list(message.values()))
    parameters.tensor_type = json.dumps([list(message), dict(raw_metadata_of(message))])
    return parameters


def unpacked(parameters: Parameters, base: Model | None = None) -> Parameters:
    """Undo :func:`packed`."""
    names, metadata = json.loads(parameters.tensor_type)
    message = ReadOnlyModel(zip(names, parameters_to_ndarrays(parameters), strict=True))
    message.metadata = metadata
    return ndarrays_to_parameters(list(decompress(message, base).values()))


def _parameters(record: ArrayRecord) -> Parameters:
    return Parameters([array.data for array in record.values()], NUMPY)


class Site(flwr.client.Client):
    """Passes each instruction to the app's ``train``."""

    def __init__(self, job: Job, site: int) -> None:
        self._job = job
        self._train = import_module("fashion.client_app").train
        node_config = {"partition-id": site, "num-partitions": job.num_sites}
        self._context = Context(0, site, node_config, RecordDict(), job.config)
        identity = import_module("flwr.supercore.task_identity").TaskIdentity
        identity.run_id = identity.node_id = identity.task_id = 1  # or no Message can be made

    def fit(self, ins: FitIns) -> FitRes:
        """Train for a round."""
        job, round = self._job, int(ins.config["server-round"])
        start = unpacked(ins.parameters) if job.compresses else ins.parameters
        content = {"arrays": job.record(start), "config": ConfigRecord(ins.config)}
        reply = self._train(Message(RecordDict(content), 1, "train"), self._context).content
        examples = int(reply["metrics"]["num-examples"])
        trained = _parameters(reply["arrays"])
        if job.compresses:
            trained = packed(job.model(trained), "update:int8", round, job.model(start))
        return FitRes(Status(Code.OK, ""), trained, examples, {})


def serve(job: Job) -> None:
    """Run all rounds, and evaluate each global model."""
    server_app, config = import_module("fashion.server_app"), job.config
    images, labels = server_app.data.load("t10k", config["data-dir"])
    count = config["test-images"]
    random.seed(config["seed"])  # for Flower's samples

    class Strategy(FedAvgM if job.server_momentum else FedAvg):
        def configure_fit(
            self, server_round: int, parameters: Parameters, client_manager: Any
        ) -> Any:
            if job.compresses:
                self.start = job.model(parameters)
                parameters = packed(self.start, "bf16", server_round)
            return super().configure_fit(server_round, parameters, client_manager)

        def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
            if failures:  # the round would be shorter without them
                raise RuntimeError(f"Sites have failed in round {server_round}: {failures}")
            if job.compresses:
                for _, result in results:
                    result.parameters = unpacked(result.parameters, self.start)
            return super().aggregate_fit(server_round, results, failures)

        def evaluate(self, server_round: int, parameters: Parameters) -> None:
            server_app.evaluate(
                images[:count], labels[:count], server_round, job.record(parameters)
            )

    strategy = Strategy(
        fraction_fit=1e-9,
        min_fit_clients=job.sampled or job.num_sites,
        min_available_clients=job.num_sites,
        fraction_evaluate=0.0,
        on_fit_config_fn=lambda round: {"server-round": round},
        initial_parameters=_parameters(ArrayRecord(server_app.task.pretrained(config["weights"]))),
        **({"server_momentum": job.server_momentum} if job.server_momentum else {}),
    )
    files = ("ca.pem", "server.pem", "server.key")
    flwr.server.start_server(
        server_address=job.address,
        config=flwr.server.ServerConfig(config["num-server-rounds"]),
        strategy=strategy,
        certificates=tuple(Path(job.keys, name).read_bytes() for name in files),
    )


if __name__ == "__main__":
    job_file, role = sys.argv[1:]
    given = msgspec.json.decode(Path(job_file).read_bytes(), type=Job)
    if role == "server":
        serve(given)
    else:
        flwr.client.start_client(
            server_address=given.address,
            client=Site(given, int(role)),
            root_certificates=Path(given.keys, "ca.pem").read_bytes(),
            insecure=False,
        )
