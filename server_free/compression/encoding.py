"""The message format of compressed models: applies a quantizer to each tensor, and reverses that.

All compressors call :func:`compress` and :func:`decompress`. A tensor is quantized either directly
or as its difference to a *base*, a model that the reader has too.

A compressed model has the same tensor names as the original, and the metadata ``COMPRESSION``. This
is JSON with an entry for each tensor: its quantizer, original dtype and shape, or null if the
tensor is not compressed.

A rounded difference would not take a weight to exactly zero. So if weights were pruned, the
compressed tensor consists of bytes, and ends with a deflated bit mask of the pruned weights. The
size of that mask is a fourth element of the entry.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import msgspec
import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.models import (
    Model,
    ReadOnlyModel,
    TensorSpec,
    raw_metadata_of,
    read_only,
    same_bits,
    signature,
    with_metadata,
)
from flwr_gossip.server_free.arrays.roles import (
    ALL_WEIGHTS,
    BY_NAME,
    Array,
    Handling,
    Roles,
    has_log_zero,
)
from flwr_gossip.server_free.arrays.serialization import MAX_DIMENSIONS
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.support.rng import Words, random_words

from .deflate import deflate, inflate
from .half import WORD, pieces
from .quantizers import Quantizer, get_quantizer
from .small_replies import hide_updates

COMPRESSION = "compression"
"""Name of the metadata that describes how a model is compressed."""

FLOATS = ("float16", "float32", "float64")

_FRAGILE_ERROR = 1 / 8
"""The relative error up to which numbers that may be variances are compressed."""


class NoBase(WireError):
    """A model is a difference, and the model to which it must be added is missing."""


class _Stated(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """An unvalidated entry of a message. ``label`` names the quantizer; "+" marks a difference."""

    label: str
    dtype: str
    shape: tuple[int, ...]
    mask_bytes: int = 0


@dataclass(frozen=True, slots=True)
class _Entry:
    """The quantizer of a compressed tensor, and the original dtype and shape."""

    quantizer: Quantizer
    is_difference: bool
    dtype: np.dtype[np.generic]
    shape: tuple[int, ...]
    mask_bytes: int = 0

    @property
    def count(self) -> int:
        return math.prod(self.shape)

    def to_wire(self) -> tuple[object, ...]:
        """Return the fields of :class:`_Stated`."""
        label = f"+{self.quantizer.name}" if self.is_difference else self.quantizer.name
        fields = (label, self.dtype.name, self.shape)
        return (*fields, self.mask_bytes) if self.mask_bytes else fields

    def fits(self, array: Array) -> bool:
        """Return whether a compressed tensor's dtype and size match this entry."""
        dtype = self.quantizer.dtype
        if array.ndim != 1 or array.dtype != (np.uint8 if self.mask_bytes else dtype):
            return False
        size, remainder = divmod(array.nbytes - self.mask_bytes, dtype.itemsize)
        return not remainder and self.quantizer.allows_size(size, self.count)


def is_compressed(model: Model) -> bool:
    """Return True if ``model`` is compressed."""
    return COMPRESSION in raw_metadata_of(model)


def compress(
    model: Model,
    quantizer: Quantizer,
    bits: Words | None = None,
    base: Model | None = None,
    handling: Handling = ALL_WEIGHTS,
) -> ReadOnlyModel:
    """Compress the float tensors of a model, skipping tensors that would not get smaller.

    The quantizer may choose another format for a tensor. Zeros stay exact in all formats.

    Parameters
    ----------
    model : Model
        The model; it is not changed. Tensors with -inf stay exact, and all others must be finite.
    bits : Words, optional
        Random words for stochastic rounding. Without them, numbers are rounded to nearest.
    base : Model, optional
        If given, a tensor is replaced by its difference to the tensor of ``base`` with the same
        name, shape and dtype, if there is one.
    handling : Handling, optional
        The tensors that must not be rounded like weights. With ``bits``, tied tensors must be equal
        in ``base`` too.

    Raises
    ------
    ModelError
        If a number is too large for the quantizer.
    """
    entries: dict[str, _Entry | None] = dict.fromkeys(model)
    tensors = dict(model)
    for name, array in model.items():
        if name in handling.exact or not _is_supported(array):
            continue
        if name in handling.tied and (base is None or bits):  # keep tied tensors equal
            # Reuse the first copy's encoding, since other random bits would round differently.
            first = handling.tied[name]
            tensors[name], entries[name] = tensors[first], entries[first]
            continue
        must_verify = name in handling.fragile or name in handling.unchanged
        old = _counterpart(base, name, array.shape, array.dtype)
        if has_log_zero(array) or (old is not None and has_log_zero(old)):
            continue
        try:
            compressed = _compress_tensor(array, old, quantizer, bits)
        except OverflowError as error:
            if must_verify:
                continue
            raise _too_large(name, error) from None
        # Skip an array with its initial bits only after it has consumed its random bits, so that
        # the rounding of the later arrays does not change.
        if compressed is None or name in handling.initial:
            continue
        if must_verify:
            decoded = _decompress_tensor(name, *compressed, base)
            if not (same_bits if name in handling.unchanged else _is_close)(decoded, array):
                continue
        tensors[name], entries[name] = compressed
    wire_entries = [entry and entry.to_wire() for entry in entries.values()]
    return with_metadata(tensors, **{COMPRESSION: to_json(wire_entries).decode()})


def _compress_tensor(
    array: Array, old: Array | None, quantizer: Quantizer, bits: Words | None
) -> tuple[Array, _Entry] | None:
    """Return an array, or its difference to ``old``, in compressed form; None to send it as is."""
    values = weights = array.ravel()
    pruned = None
    if old is not None:
        values = _widen(array) - _widen(old)
        pruned = _pruned(weights, values)
        if pruned is not None:
            values[pruned] = 0  # large changes would coarsen the levels of their block
    tensor_format = quantizer.for_values(values)
    if tensor_format is None or not _would_shrink(array, tensor_format):
        return None
    coded = tensor_format.encode(values, bits, weights)
    entry = _Entry(tensor_format, old is not None, array.dtype, array.shape)
    if pruned is None:
        return coded, entry
    mask = deflate(np.packbits(pruned))
    return np.concatenate([coded.view(np.uint8), mask]), replace(entry, mask_bytes=len(mask))


def is_near(array: Array, old: Array) -> bool:
    """Return whether an array's difference to ``old`` is smaller than the array, and finite."""
    if (array.shape, array.dtype) != (old.shape, old.dtype) or not _is_supported(array):
        return False
    return bool(_are_near(array.reshape(1, -1), old.reshape(-1))[0])


def _are_near(rows: Array, old: Array) -> NDArray[np.bool_]:
    """Return :func:`is_near` for each of the rows, (m, count)."""
    gain = np.zeros(len(rows))
    with np.errstate(all="ignore"):
        for piece in pieces(len(old)):
            new = rows[:, piece]
            # Zeros travel exactly, as a mask. NaN times False stays NaN, which is not near.
            difference = np.abs(new - _widen(old[piece])) * (new != 0)
            gain += (np.abs(new) - difference).sum(axis=1)
    return gain > 0


def _pruned(weights: Array, changes: Array) -> NDArray[np.bool_] | None:
    """Return which of the weights have changed to zero, or None if none has."""
    pruned: NDArray[np.bool_] = weights == 0
    if pruned.any():
        pruned &= changes != 0
    return pruned if pruned.any() else None


def coded_bytes(model: Model, quantizer: Quantizer | None, roles: Roles = BY_NAME) -> int:
    """Return a model's typical size in bytes, with its weights compressed by ``quantizer``."""
    return sum(
        quantizer.size(array.size) * quantizer.dtype.itemsize
        if quantizer
        and array.size > roles.small
        and roles.is_trained(name, array)
        and _would_shrink(array, quantizer)
        else array.nbytes
        for name, array in model.items()
    )


def rounded_names(message: Model) -> set[str]:
    """Return the names of the compressed tensors of a valid message."""
    described = _tensor_entries(message) if is_compressed(message) else ()
    return {name for name, _, entry in described if entry is not None}


def claimed_signature(model: Model) -> tuple[TensorSpec, ...]:
    """Return the signature that a model, compressed or not, has after decompression.

    A small message can claim a huge model, so check this before decompressing it. Raises
    ``WireError`` as :func:`decompress` does.
    """
    if not is_compressed(model):
        return signature(model)
    return tuple(
        TensorSpec(name, array.shape, array.dtype.name)
        if entry is None
        else TensorSpec(name, entry.shape, entry.dtype.name)
        for name, array, entry in _tensor_entries(model)
    )


def as_decoded(
    name: str, rows: Array, initial: Array, quantizer: Quantizer, streams: Sequence[Words]
) -> Array:
    """Quantize and decode one tensor of m models, (m, count), for the vectorized simulation.

    ``initial`` is the (count,) initial tensor, and each row has its own stream of random words. The
    result is what readers decode from :class:`.Direct`, but much faster for many small tensors.
    """
    # A zero is exact, since it is its own base.
    old = np.where(_are_near(rows, initial)[:, None] & (rows != 0), initial, 0)
    changes = rows - old
    by_format = defaultdict[str, list[int]](list)
    formats: dict[str, Quantizer] = {}
    is_exact = hide_updates(rows, initial, is_update=False)
    for index, change in enumerate(changes):
        if not is_exact[index] and (fmt := quantizer.for_values(change)) is not None:
            formats[fmt.name] = fmt
            by_format[fmt.name].append(index)
    decoded, count = rows.copy(), rows.shape[1]
    for label, indices in by_format.items():
        fmt = formats[label]
        if not _would_shrink(rows[0], fmt):
            continue
        padded = np.zeros((2, len(indices), -(-count // fmt.unit) * fmt.unit), rows.dtype)
        values, weights = padded
        values[:, :count], weights[:, :count] = changes[indices], rows[indices]
        words = [streams[index](values.shape[1] // WORD) for index in indices]
        try:
            coded = fmt.encode(values.reshape(-1), _join_words(words), weights.reshape(-1))
        except OverflowError as error:
            raise _too_large(name, error) from None
        rounded = fmt.decode(coded, values.size, rows.dtype).reshape(values.shape)
        decoded[indices] = old[indices] + rounded[:, :count]
    return decoded


def decompress(model: Model, base: Model | None = None) -> ReadOnlyModel:
    """Decompress a model. The result is read-only and the same on every node.

    Raises
    ------
    NoBase
        If a tensor is a difference and ``base`` lacks its counterpart.
    WireError
        If the description or a tensor is invalid, or if they do not match.
    """
    return ReadOnlyModel(
        (name, array if entry is None else _decompress_tensor(name, array, entry, base))
        for name, array, entry in _tensor_entries(model)
    )


def _tensor_entries(model: Model) -> list[tuple[str, Array, _Entry | None]]:
    """Return (name, array, entry) of all tensors, after checking that they match."""
    entries = _parse_entries(raw_metadata_of(model)[COMPRESSION])
    if len(model) != len(entries):
        raise WireError(f"a compressed model describes {len(entries)} tensors but has {len(model)}")
    described = [(*pair, entry) for pair, entry in zip(model.items(), entries, strict=True)]
    for name, array, entry in described:
        if entry and not entry.fits(array):
            raise WireError(
                f"tensor {name!r} of shape {entry.shape}, compressed by {entry.quantizer.name}, "
                f"has shape {array.shape} and dtype {array.dtype}, expected about "
                f"{entry.quantizer.size(entry.count)} numbers of dtype {entry.quantizer.dtype}"
            )
    return described


def _too_large(name: str, error: OverflowError) -> ModelError:
    return ModelError(
        f"tensor {name!r} has numbers above {error}, the maximum of the codec. "
        "Leave codec out, or use a smaller learning rate if the training diverges."
    )


def _is_close(decoded: Array, array: Array) -> bool:
    return bool((np.abs(decoded - array) <= _FRAGILE_ERROR * np.abs(array)).all())


def _join_words(words: Sequence[NDArray[np.uint64]]) -> Words:
    """Return one stream with all these random words."""
    remaining = np.concatenate(words)

    def take(count: int) -> NDArray[np.uint64]:
        nonlocal remaining
        taken, remaining = remaining[:count], remaining[count:]
        return taken

    return take


def _would_shrink(array: Array, quantizer: Quantizer) -> bool:
    size = quantizer.size(array.size) * quantizer.dtype.itemsize
    return _is_supported(array) and array.size > quantizer.max_exact and size < array.nbytes


def _is_supported(array: Array) -> bool:
    return array.dtype.name in FLOATS and array.ndim <= MAX_DIMENSIONS


def _decompress_tensor(name: str, array: Array, entry: _Entry, base: Model | None) -> Array:
    quantizer, dtype = entry.quantizer, entry.dtype
    if entry.mask_bytes:
        mask = array[-entry.mask_bytes :]
        array = array[: -entry.mask_bytes].view(quantizer.dtype)
    if not entry.is_difference:
        values = quantizer.decode(array, entry.count, dtype)
    else:
        old = _counterpart(base, name, entry.shape, dtype)
        if old is None:
            raise NoBase(f"received a difference for {name!r}, but the previous model is missing")
        start = _widen(old)
        change = quantizer.decode(array, entry.count, start.dtype)
        values = np.add(start, change, out=change).astype(dtype, copy=False)
    if entry.mask_bytes:
        bits = np.unpackbits(inflate(mask, -(-entry.count // 8)), count=entry.count)
        values[bits.view(bool)] = 0
    return read_only(values).reshape(entry.shape)


def _widen(array: Array) -> Array:
    """Return the values in float32 or wider, the precision in which differences are computed."""
    return array.ravel().astype(np.result_type(array.dtype, np.float32), copy=False)


def _counterpart(
    base: Model | None, name: str, shape: tuple[int, ...], dtype: np.dtype[np.generic]
) -> Array | None:
    old = None if base is None else base.get(name)
    return old if old is not None and (old.shape, old.dtype) == (shape, dtype) else None


@lru_cache(maxsize=16)
def _parse_entries(text: str) -> tuple[_Entry | None, ...]:
    try:
        described = msgspec.json.decode(text, type=list[_Stated | None])
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise WireError(f"the description of a compressed model cannot be read: {error}") from error
    return tuple(None if stated is None else _validate_entry(stated) for stated in described)


def _validate_entry(stated: _Stated) -> _Entry:
    label, dtype, shape, mask_bytes = msgspec.structs.astuple(stated)
    if dtype not in FLOATS:
        raise WireError(f"a compressed tensor must have one of the dtypes {FLOATS}, got {dtype!r}")
    if len(shape) > MAX_DIMENSIONS or not all(0 < size < 2**63 for size in shape):
        raise WireError(f"a compressed tensor has the impossible shape {shape!r:.100}")
    if mask_bytes < 0:
        raise WireError(f"a compressed tensor has a mask of {mask_bytes} bytes")
    quantizer = get_quantizer(label.removeprefix("+"))
    return _Entry(quantizer, label.startswith("+"), np.dtype(dtype), shape, mask_bytes)


def coding_words(seed: int, round: int, slot: int) -> Words:
    """Return the stream of random 64-bit words for stochastically rounding a slot's model."""
    return random_words(seed, round, f"coding {slot}")
