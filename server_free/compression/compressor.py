"""The interface of the codecs: ``direct.py``, ``choco.py`` and ``updates.py``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import ClassVar, NamedTuple

from flwr_gossip.server_free.arrays.models import Model, ReadOnlyModel, raw_metadata_of
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS, Array, Handling, Roles

from .encoding import decompress, is_compressed
from .quantizers import Quantizer

BASE = "base"
"""Name of the metadata with ``Base.name``, in a message that is a difference to that base."""


class Base(NamedTuple):
    """The weights from which a training began, and the name by which readers find them."""

    name: str
    arrays: Model


class Encoded(NamedTuple):
    """A model in the form in which it travels."""

    message: Model
    decoded: Model
    """The model that readers decode; the very one that was given if nothing is rounded."""
    residual: Mapping[str, Array] = MappingProxyType({})
    """The arrays with which the slot's next holder makes up for the rounding."""


@dataclass
class Compressor(ABC):
    """Encodes the models that a node publishes, and decodes those that it fetches.

    An instance is used for one segment or evaluation only.

    Parameters
    ----------
    quantizer : Quantizer, optional
        The number format. Without one, models travel as they are.
    seed : int
        The seed of the run, for stochastic rounding.
    initial : callable
        Returns the initial arrays.

    Attributes
    ----------
    feeds_back : bool
        Whether :meth:`encode` returns a residual. A reader must then decode each message of a slot.
    needs_base : bool
        Whether :meth:`encode` gets a base, which the node's peer then keeps for the readers.
    needs_same_sums : bool
        Whether the nodes of an exact average must get the same bits, and so add in the same order.
    """

    quantizer: Quantizer | None = None
    seed: int = 0
    initial: Callable[[], Model] = dict

    feeds_back: ClassVar[bool] = False
    needs_base: ClassVar[bool] = False
    needs_same_sums: ClassVar[bool] = False

    @property
    def is_exact(self) -> bool:
        """True if readers get every model as it was given."""
        return self.quantizer is None

    @abstractmethod
    def encode(
        self,
        slot: int,
        round: int,
        h: Model,
        *,
        whole: bool,
        handling: Handling = ALL_WEIGHTS,
        base: Base | None = None,
    ) -> Encoded:
        """Encode the model ``h`` of ``slot``; for a part, ``slot`` is :meth:`.Part.number`.

        If ``whole``, the message must not depend on earlier ones.
        """

    def decode(self, slot: int, round: int, message: Model, base: Base | None = None) -> Model:
        """Return the model in a message; raises ``WireError`` if it is invalid.

        ``base`` is the one that the message names. This reads the messages of all codecs without
        feedback, since "auto" may have changed the codec after they were published.
        """
        if not is_compressed(message):
            return message
        old = base.arrays if base else None
        if not isinstance(message, ReadOnlyModel):
            return decompress(message, old)
        if message.decoded is None:  # nodes in one process share the message
            message.decoded = decompress(message, old)
        return message.decoded

    def corrected(
        self, mixed: dict[str, Array], residual: Model, seen: Model, roles: Roles
    ) -> dict[str, Array]:
        """Return a slot's mixed model, given what :meth:`encode` has returned for that slot."""
        return mixed

    def handling(self, h: Model, roles: Roles, frozen: Collection[str] = ()) -> Handling:
        """Return :meth:`.Roles.handling`, unless nothing is rounded: it takes time."""
        return ALL_WEIGHTS if self.is_exact else roles.handling(h, frozen)

    def for_slices(self, handling: Handling, left_out: Collection[str]) -> Handling:
        """Return the handling of a model's parts, in which the tied arrays ``left_out`` are not."""
        # Tied arrays are cut in different places, so they cannot be rounded alike.
        exact = handling.exact.union(*handling.tied.items())
        return Handling(exact | handling.unchanged, fragile=handling.fragile)


def base_name(message: Model) -> str | None:
    """Return the name of the base that is needed to decode a message, or None."""
    return raw_metadata_of(message).get(BASE) if is_compressed(message) else None
