"""Delta compression, the codecs ``update:...``: a node sends only what its training has changed.

The message for the half-step model h is Q(h - z), where the *base* z is the model from which the
local update began, and Q rounds stochastically. After an exact average, all nodes have the same z,
so the base seldom has to be sent; see ``clients/exchange/bases.py``.

- A reader with another base, or none, fetches the sender's base, uncompressed. This happens after a
  failure, and to a node that is new or returns. It costs traffic for a round or two, until all
  nodes have averaged the same models again, but does not change the result. If the sender goes down
  just then, the reader asks two other nodes. Only if these lack the base too does the model count
  as missing, with the kind ``no-base``.
- Unreliable links take the saving away: nodes that have missed different models have different
  bases. With ``weighting="equal"``, that also holds while a node is down, until the next segment.
  ``weighting="examples"`` avoids this.
- Teleportation saves less, since each node that was idle has to fetch the base.
- Segments and resuming change no bit of the result. The base stays in the node's peer.
- An all-reduce sends its averages as updates too, so a deployment rounds twice where a simulation
  rounds once. With momentum the averages are sent exactly, and about half of the traffic remains.
- A client keeps the base while it trains, which takes the memory of one more model.
- A layer that is frozen during the run travels as an update of zeros, which takes 0.2 bits per
  number with ``"update:int4"``.
- A reply that is a change or a gradient is rounded directly, with eight bits under either codec;
  see :mod:`.small_replies`. Its message still names the base, so that its average is compressed.
- An array whose reply hides its update, as behind a multiple of the base, is sent exactly.
- Only weights are sent as updates. An optimizer's state and travelling records are sent exactly.
- The simulated clock counts one base for each slot that moves to another node. It spreads any
  further base that a node fetches over the transfers of this node's next model, so their time is
  approximate.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from functools import partial
from typing import ClassVar

from flwr_gossip.server_free.arrays.models import LazyModel, Model, same_bits, with_metadata
from flwr_gossip.server_free.arrays.roles import Handling

from .compressor import BASE, INITIAL_BASE, Base, Compressor, Encoded
from .encoding import coding_words, compress, decompress
from .small_replies import hides_update, rounded_directly


class Updates(Compressor):
    """Sends the difference of each model to its base."""

    needs_base: ClassVar[bool] = True
    needs_same_sums: ClassVar[bool] = True  # the sum is the next base

    def encode(
        self, slot: int, round: int, h: Model, *, whole: bool, handling: Handling, base: Base | None
    ) -> Encoded:
        """Return the update. Arrays without a base are exact."""
        # The average of parts that were published with another codec is no update.
        if base is None or base.name.startswith(INITIAL_BASE) or self.quantizer is None:
            return Encoded(h, h)
        old = base.arrays
        exact = (h.keys() - old.keys()) | handling.exact
        exact |= {n for n in h.keys() - exact if hides_update(h[n], old[n], is_update=True)}
        for name, first in handling.tied.items():
            # The same update keeps tied arrays equal only if their bases are equal.
            if name in exact or first in exact or not same_bits(old[name], old[first]):
                exact |= {first, *(n for n, other in handling.tied.items() if other == first)}
        if exact >= h.keys():
            return Encoded(h, h)  # so that no reader fetches the base in vain
        bits = coding_words(self.seed, round, slot)
        direct = rounded_directly({name: h[name] for name in h.keys() - exact}, old)
        old = {name: array for name, array in old.items() if name not in direct}
        message = compress(h, self.quantizer, bits, old, replace(handling, exact=frozenset(exact)))
        decoded = LazyModel(partial(decompress, message, old))
        return Encoded(with_metadata(message, **{BASE: base.name}), decoded)

    def for_slices(self, handling: Handling, omitted: Collection[str]) -> Handling:
        """Return the handling for parts. A tied array is rounded if all its copies are omitted."""
        sent = (pair for pair in handling.tied.items() if pair[0] not in omitted)
        # An update of zeros keeps the bits of a frozen array.
        return Handling(handling.exact.union(*sent), handling.unchanged, handling.fragile)
