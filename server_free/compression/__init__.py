"""Lossy compression (quantization) of the models that nodes exchange, set by the option ``codec``.

A codec (:mod:`.codec`) combines a number format, the :class:`Quantizer`, with a :class:`Compressor`
that decides what is rounded: the change since the initial model (:mod:`.direct`), the change made
by the local update (:mod:`.updates`), or a difference with error feedback (:mod:`.choco`). Clients
encode a model before they publish it, and decode the models that they fetch.

The rounding error of a number is less than 0.1 % of its change with "fp16", and less than 0.8 %
with "bf16". With "block-int8:lossy" and "update:int8" it is less than 6.3 %, and than 0.8 % of the
largest of the 256 changes in its block. With "update:int4" the error is less than the change, and
than 15 % of the largest change in the block.

A small weight may multiply a large feature, so these bounds hold whatever the shape of the array.
The sender switches to another format if the default is too coarse or lacks the range:

- int4 and int8 give a block four more bits if more than an eighth of its numbers are tiny compared
  with its largest, and belong to tiny weights. int4 also does so if a block's changes are about as
  large as its weights, as in a first round from zeros.
- They use 12 bits or more for an array of fewer than 1,024 numbers. Fewer than 256 numbers are sent
  exactly, except that int8 rounds them if they are of similar size.
- "bf16" and "fp16" send an array of at most 64 numbers exactly, and likewise such a slice in an
  all-reduce.
- An array whose reply hides its update is sent exactly, except by choco; see :mod:`.small_replies`.
- fp16 sends an array as bf16 if it has a change above 65504, or more than one in 1,000 below 1e-6.

The size of an int4 or int8 message therefore varies, also because it is Huffman-coded. Zeros make
it smaller. Weight decay makes it larger, since weights without a gradient then get tiny changes.
Unscaled features can double it.

Scope and limits:

- Only floating-point weights are compressed, and only if they get smaller; float64 becomes as small
  as float32. Statistics, counters and frozen layers stay exact, and an optimizer's state keeps its
  small numbers.
- A model's smallest arrays, and so all of a small model, stay exact; see ``Roles.small``. A larger
  regression is disturbed by a column that is far from zero, which multiplies a coefficient's error.
- A number beyond the range of float32 raises an error that names the tensor.
- The simulated clock counts the bytes that clients really publish. It assumes the typical size for
  the differences of ``choco``, and so do ``"auto"`` and the vectorized simulation. The size of a
  Huffman code, but not the decoded numbers, may differ slightly between processors.
- The momentum that a slot of Teleportation takes to its next node is not compressed.
- The models that the server receives are not compressed.
- A run that goes on after its planned end starts from the exact models of that round, so it differs
  by rounding from a run that was planned to be as long.
- An all-reduce also compresses the averages, so its numbers are rounded twice. With momentum or
  exact diffusion, and after the last round of a plan, the averages are sent exactly.
- A run warns once if its codec saves less than a tenth of the arrays that travel.

Except with ``choco``, numbers are rounded up or down at random, so that their mean is preserved.
Otherwise training with bf16 would stop early: with a small learning rate, a step is less than half
the distance between two bfloat16 numbers and would always be rounded away. The random numbers
depend only on the seed, the round and the slot, so a run can be repeated.

Weights that all nodes return as exactly zero are exactly zero in the mean, as with FedAvg. This
holds for every codec, for momentum, push-sum and overlap, from the round in which the pruning
begins. A weight that a training changes again grows back. Server optimizers keep Flower's formulas,
which may move such weights.

With exact diffusion and gradient tracking, pruned weights are zero in the mean only up to rounding.
A node cannot tell whether the other nodes prune too, and omitting its correction would move the
optimum.
"""

from __future__ import annotations

from .codec import CODECS, Codec, choose_codec, coded_sizes, compressor_for
from .compressor import Base, Compressor, Encoded, base_name
from .direct import Direct
from .encoding import (
    NoBase,
    as_decoded,
    claimed_signature,
    coded_bytes,
    coding_words,
    compress,
    decompress,
    is_compressed,
)
from .quantizers import Quantizer, get_quantizer

__all__ = [
    "CODECS",
    "Base",
    "Codec",
    "Compressor",
    "Direct",
    "Encoded",
    "NoBase",
    "Quantizer",
    "as_decoded",
    "base_name",
    "choose_codec",
    "claimed_signature",
    "coded_bytes",
    "coded_sizes",
    "coding_words",
    "compress",
    "compressor_for",
    "decompress",
    "get_quantizer",
    "is_compressed",
]
