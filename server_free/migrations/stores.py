"""Migration steps for a peer's files, which :mod:`.formats` applies when they are read.

A peer stores a record (``training.json``) and model files for each *training*, a run together with
its resumes. An *awaited model* file marks a final model that the site has yet to get.
"""

from __future__ import annotations

import json
from base64 import b64encode

import msgspec

from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.arrays.serialization import Chunk, EncodedModel, decode, encode

from .fields import Json

ModelFile = tuple[Json, tuple[Chunk, ...]]
"""The header and the chunks of a model file."""


def record_number(record: Json) -> int:
    """Infer the format of a ``training.json`` that has no format number."""
    return 2 if "run_no" in record else 1


def record_1_to_2(record: Json) -> Json:
    """Write the key in Base64, and number the runs instead of listing their former keys.

    Checkpoints from those releases do not count runs either, so the next run has number 1.
    """
    return record | {"key": b64encode(bytes.fromhex(record["key"])).decode(), "run_no": 0}


def record_2_to_3(record: Json) -> Json:
    """Mark the training as checkpointed, so that it is kept: a checkpoint may need its models."""
    return record | {"checkpoint": 0}


def model_1_to_3(file: ModelFile) -> ModelFile:
    """Move the compression and the missing models from hidden tensors into metadata."""
    header, chunks = file
    specs = tuple(TensorSpec(name, tuple(shape), dtype) for name, shape, dtype in header["tensors"])
    arrays = dict(decode(EncodedModel(specs, header["nbytes"], chunks)))
    metadata = {}
    if (coding := arrays.pop("\x1ecoding", None)) is not None:
        metadata["compression"] = coding.tobytes().decode()
    if (losses := arrays.pop("\x1elosses", None)) is not None:
        table = json.loads(losses.tobytes())
        metadata["missing"] = json.dumps([table["texts"], table["rows"]])
    about = dict(header["about"])
    if "id" in about:
        about["id"] = dict(zip(("round", "slot", "node"), about["id"], strict=True))
    model = encode(arrays)
    tensors = msgspec.to_builtins(model.tensors)
    new_header = {"about": about, "tensors": tensors, "metadata": metadata, "nbytes": model.nbytes}
    return new_header, tuple(model.chunks)


def model_3_to_4(file: ModelFile) -> ModelFile:
    """Mark the model's id as lacking a kind, which only :func:`with_kind` can derive."""
    header, chunks = file
    return header | {"about": header["about"] | {"has_kind": False}}, chunks


def with_kind(round: int, slot: int, node: int, num_slots: int) -> tuple[int, str] | None:
    """Decode the slot number in a model file of format 3 into the real slot and the model's kind.

    With k slots, the numbers were s for a half-step model, k + s for its private arrays, 2k for the
    mean, 2k + 1 + s for a mixed model, 3k + 1 + s for a part, and 4k + 1 for an average. Only a run
    knows k. Returns None if k is needed, but ``num_slots`` is 0.
    """
    if round == 0:
        return 0, "half-step" if node < 0 else "final" if slot else "account"
    if not num_slots:
        return None
    k = num_slots
    offsets = {"average": 4 * k + 1, "part": 3 * k + 1, "mixed": 2 * k + 1, "mean": 2 * k}
    for kind, offset in (offsets | {"private": k}).items():
        if slot >= offset:
            return slot - offset, kind
    return slot, "half-step"


def awaited_1_to_2(awaited: Json) -> Json:
    """Add ``checkpoint=-1`` (none). A peer takes the maximum, so it keeps a known checkpoint."""
    return awaited | {"context": awaited["context"] | {"checkpoint": -1}}
