"""Derives a member's masking keys for one attempt at a secure sum (secure aggregation).

Pairwise masks cancel in the sum. A member's own mask (self-mask) can be removed once its *token*
and *openers* are revealed; :mod:`.protocol` says when. Each arrow is a derivation by HKDF. All but
the first depend on the *context*, a hash that identifies the attempt::

    secret                          -> private key
    secret                          -> token
    X25519 secret of two members    -> pair secret
    pair secret                     -> the pair's mask, and its opener
    token and all openers           -> own mask
    that, and the X25519 secret of the member and a seal -> own mask in a sealed sum
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from . import masks
from .masks import Vector


def public_key_of(secret: bytes) -> bytes:
    """Return a member's public key, which is the same in all attempts of a sum."""
    return masks.public_key(_private_key(secret))


def sealed_mask(own_mask: bytes, private: bytes, public: bytes) -> bytes:
    """Return the key of a member's own mask in a sealed sum; see :mod:`.sealed_sums`.

    The member passes its private key and the seal. A reader passes the seal's key and the member's.
    """
    return masks.derive(own_mask + masks.shared_secret(private, public), "sealed mask", b"")


@dataclass(frozen=True, slots=True)
class AttemptKeys:
    """The secrets of ``node`` in the attempt with this ``context``; empty before a roster."""

    node: int = -1
    context: bytes = b""
    token: bytes = field(default=b"", repr=False)
    pairs: Mapping[int, bytes] = field(default_factory=dict, repr=False)
    """Each other member -> the secret of that pair."""

    @staticmethod
    def agree(
        node: int, secret: bytes, context: bytes, public_keys: Mapping[int, bytes]
    ) -> AttemptKeys:
        """Run the key agreement with the other members, given their ``public_keys``."""
        private = _private_key(secret)
        pairs = {}
        for other, public in public_keys.items():
            # Without the numbers, a member that sends another's public key as its own would make
            # this one add and subtract the same mask.
            low, high = sorted((node, other))
            shared = masks.shared_secret(private, public)
            pairs[other] = masks.derive(shared, f"pair {low} {high}", context)
        return AttemptKeys(node, context, masks.derive(secret, "token", context), pairs)

    def openers(self) -> dict[int, bytes]:
        """Return each other member -> the opener of that pair."""
        return self._derive_for_pairs("opener")

    def own_mask(self, token: bytes, openers: Mapping[int, bytes]) -> bytes:
        """Return the key of any member's own mask, from its token and the openers of its pairs."""
        material = b"".join([token, *(openers[node] for node in sorted(openers))])
        return masks.derive(material, "own mask", self.context)

    def masked(self, vector: Vector, secret: bytes, seal: bytes) -> Vector:
        """Return ``vector`` with the self-mask and the pairs' masks; its body changes in place."""
        keys = self._derive_for_pairs("mask")
        own_key = self.own_mask(self.token, self.openers())
        if seal:
            own_key = sealed_mask(own_key, _private_key(secret), seal)
        return masks.masked(
            vector,
            added=[own_key, *(key for other, key in keys.items() if other > self.node)],
            subtracted=[key for other, key in keys.items() if other < self.node],
        )

    def _derive_for_pairs(self, purpose: str) -> dict[int, bytes]:
        return {
            node: masks.derive(pair, purpose, self.context) for node, pair in self.pairs.items()
        }


def _private_key(secret: bytes) -> bytes:
    return masks.derive(secret, "key", b"")
