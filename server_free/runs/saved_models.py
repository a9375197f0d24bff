"""Saves and lists final models: safetensors files with metadata about their run.

At the end of a run, each site saves the final model in its models folder; run folders use the same
format. Saved models are never deleted. If there is no room for ten more, or one cannot be written,
the site and the ServerApp log a warning, and the run goes on. The model's digest is also in the
run's log and in ``result.digest``.

- With ``final_average=False``, ``robust``, a ``mixer`` or a topology with islands, such as
  "alone", each site saves its own model.
- If ``serverless`` directs each round from the ServerApp, the file has no metrics.
- If a majority of the sites finish the last segment without the ServerApp, they save the mean
  without metrics. If the ServerApp returns and chooses another model, they save that too. If a
  resumed run ends with the same model, its file replaces the earlier file.
- Nothing is saved with ``--group``, or with ``num_active="auto"``.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from logging import WARNING
from pathlib import Path
from typing import Any

import numpy as np

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import flower_home, private_folder, write_atomic
from flwr_gossip.server_free.migrations.formats import SAVED_MODEL
from flwr_gossip.server_free.support.logs import log, size_text

from .reader import MODEL

FORMAT_KEY = "flwr-gossip-format"
"""The metadata key for the format number. Other libraries claim the key "format"."""

PRIVATE = "private"
"""The subfolder with simulated nodes' private layers, and ``save_as`` of the order to save them."""

_SPARE_MODELS = 10
"""A disk with room for fewer further models is nearly full."""


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """The metadata of a saved model.

    Attributes
    ----------
    strategy : str
        Name of the strategy.
    run : str
        Flower's id of the run, or "" if it has none.
    round : int
        The last round.
    digest : str
        ``content_digest`` of the model, without private layers.
    metrics : dict
        Metrics of the evaluation, if the model was evaluated.
    saved : datetime
        When it was saved.
    training : str
        The id that a training keeps when it is resumed; "" in a run folder or an older file.
    is_whole : bool
        True if a site has saved the model with all of its private layers, or has none.
    """

    strategy: str
    run: str
    round: int
    digest: str
    metrics: Mapping[str, Any] = field(default_factory=dict)
    saved: datetime = field(default_factory=lambda: datetime.now(UTC))
    training: str = ""
    is_whole: bool = False

    def to_metadata(self) -> dict[str, str]:
        """Return the fields as text, since safetensors files have no other metadata."""
        return {
            FORMAT_KEY: str(SAVED_MODEL.number),
            "strategy": self.strategy,
            "run": self.run,
            "round": str(self.round),
            "digest": self.digest,
            "metrics": json.dumps(dict(self.metrics)),
            "saved": self.saved.isoformat(timespec="seconds"),
            "training": self.training,
            **({"whole": "true"} if self.is_whole else {}),
        }

    @staticmethod
    def of(metadata: Mapping[str, str]) -> ModelInfo:
        """Return the fields in ``metadata``; raises ``KeyError`` or ``ValueError``."""
        return ModelInfo(
            strategy=metadata["strategy"],
            run=metadata["run"],
            round=int(metadata["round"]),
            digest=metadata["digest"],
            metrics=dict(json.loads(metadata["metrics"])),
            saved=datetime.fromisoformat(metadata["saved"]).astimezone(),
            training=metadata.get("training", ""),
            is_whole="whole" in metadata,
        )


def write_model(
    path: Path, model: Model, metadata: Mapping[str, str], durable: bool = False
) -> None:
    """Write a model as a safetensors file; ``durable`` as in :func:`.write_atomic`."""
    from safetensors.numpy import save

    arrays = {name: np.asarray(array, order="C") for name, array in model.items()}
    for name, array in arrays.items():
        if array.dtype.kind == "c":  # as torch.view_as_real, since the format lacks complex dtypes
            arrays[name] = np.stack([array.real, array.imag], axis=-1)
    # Hugging Face's accelerate refuses a file with metadata unless they have this "format".
    write_atomic(path, [save(arrays, {"format": "pt", **metadata})], durable=durable)


def save_model(folder: Path, node: int, model: Model, info: ModelInfo) -> Path:
    """Save the final model of a node, and return the path of the file.

    An earlier file with the same model of the same training is replaced, even across a resume.
    Several nodes may share the folder. Raises ``OSError`` if the model cannot be written; older
    files then remain.
    """
    stamp = f"{info.saved:%Y-%m-%d-%H%M%S}"
    suffix = f"-node-{node}.safetensors"
    # Two short runs can end within the same second.
    names = (f"{stamp}-{number}{suffix}" if number > 1 else stamp + suffix for number in count(1))
    path = next(folder / name for name in names if not (folder / name).exists())
    write_model(path, model, info.to_metadata(), durable=True)
    for old in files_with(folder, node, info):
        if old != path:
            old.unlink(missing_ok=True)
    return path


def files_with(folder: Path, node: int, info: ModelInfo) -> list[Path]:
    """Return the files in which a node has saved this model, without a user's copies of them."""
    name = re.compile(rf"[\d-]{{17,}}-node-{node}\.safetensors")
    # An equal digest is not enough: another training may differ in its private layers.
    return [
        path
        for path, saved in list_models(folder).items()
        if path.parent == folder and name.fullmatch(path.name)
        if (saved.training, saved.digest) == (info.training, info.digest)
    ]


def has_whole_model(folder: Path, node: int, training: str, round: int, digest: str) -> bool:
    """Return whether a node has saved a model with its private layers. Digest "" matches any."""
    return any(
        path.name.endswith(f"-node-{node}.safetensors") and digest in ("", saved.digest)
        for path, saved in list_models(folder).items()
        if saved.is_whole and (saved.training, saved.round) == (training, round)
    )


def saving_nodes(folder: Path, training: str) -> set[int]:
    """Return the nodes that have saved a final model of a training, with their private layers."""
    matches = (
        re.search(r"-node-(\d+)$", path.stem)
        for path, saved in list_models(folder).items()
        if saved.is_whole and saved.training == training
    )
    return {int(match[1]) for match in matches if match}


def sites_folder() -> Path:
    """Return the default parent folder for final models, with a subfolder for each peer."""
    return flower_home().absolute() / "gossip" / "models"


def default_models_folder(peer: str) -> str | None:
    """Create the folder for a peer's final models; if that fails, warn and return None."""
    try:
        return str(private_folder(sites_folder() / peer, "the folder for final models"))
    # The user did not ask for this folder, so the peer must work without it.
    except ValueError as error:
        log(WARNING, "This site saves no final models: %s.", error)
        return None


def scarcity_text(path: Path) -> str:
    """Return a warning if the disk with a saved model has little room for more, else ""."""
    free = shutil.disk_usage(path.parent).free
    if free >= _SPARE_MODELS * path.stat().st_size:
        return ""
    used_bytes = sum(file.stat().st_size for file in path.parent.glob("*.safetensors"))
    return (
        f"the disk for final models has only {size_text(free)} left. Saved models take "
        f"{size_text(used_bytes)}, and stay until they are deleted; flwr-gossip models lists them"
    )


def list_models(folder: Path) -> dict[Path, ModelInfo]:
    """Return the models in ``folder`` and its run and site subfolders, the newest last.

    Skips damaged files, and files that this package has not written. Warns about files from a newer
    release.
    """
    from safetensors import SafetensorError, safe_open

    models = {}
    inner = [*folder.glob(f"*/{MODEL}"), *folder.glob("*/*-node-*.safetensors")]
    for path in [*folder.glob("*.safetensors"), *inner]:
        try:
            with safe_open(path, framework="numpy") as file:
                metadata = file.metadata() or {}
            _, metadata = SAVED_MODEL.upgrade((path, metadata), metadata.get(FORMAT_KEY), path)
            models[path] = ModelInfo.of(metadata)
        except RunError as error:
            log(WARNING, "%s", error)
        except (OSError, SafetensorError, KeyError, ValueError, TypeError):
            continue
    return dict(sorted(models.items(), key=lambda item: item[1].saved))
