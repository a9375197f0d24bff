"""With ``codec="auto"``, models are compressed if transfers take longer than the training."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.compression import choose_codec, coded_sizes

NONE, BF16, INT8 = "none", "bf16", "block-int8:lossy"
SIZES = {NONE: 4000, BF16: 2000, INT8: 1000}


@pytest.mark.parametrize(
    ("used", "transfer_s", "chosen"),
    [
        *((NONE, 0.9, NONE), (NONE, 1.1, BF16), (NONE, 1.9, BF16), (NONE, 2.1, INT8)),
        *((NONE, 99.0, INT8), (INT8, 99.0, INT8), (BF16, 1.1, INT8)),
        # Without compression, a transfer would take 1.1 s, 0.9 s, 0.6 s and 0.4 s.
        *((BF16, 0.55, BF16), (BF16, 0.45, BF16), (BF16, 0.3, BF16), (BF16, 0.2, NONE)),
        # With bf16, it would take 0.6 s and 0.4 s.
        *((INT8, 0.3, INT8), (INT8, 0.2, BF16), (INT8, 0.01, NONE)),
    ],
)
def test_a_transfer_takes_no_longer_than_the_training(
    used: str, transfer_s: float, chosen: str
) -> None:
    assert choose_codec(used, SIZES, training_s=1.0, transfer_s=transfer_s) == chosen


@pytest.mark.slow
@pytest.mark.parametrize("transfer_s", np.geomspace(0.01, 100.0, 50))
def test_a_slightly_faster_transfer_does_not_undo_the_choice(transfer_s: float) -> None:
    chosen = choose_codec(NONE, SIZES, 1.0, transfer_s)
    then_s = transfer_s * SIZES[chosen] / SIZES[NONE]
    assert choose_codec(chosen, SIZES, 1.0, then_s) == chosen
    assert choose_codec(chosen, SIZES, 1.0, 0.6 * then_s) == chosen


def test_fast_transfers_are_not_compressed() -> None:
    assert choose_codec(NONE, SIZES, training_s=0.001, transfer_s=0.09) == NONE
    huge = {codec: 10**6 * size for codec, size in SIZES.items()}
    assert choose_codec(NONE, huge, training_s=1.0, transfer_s=19.0) == NONE
    assert choose_codec(NONE, huge, training_s=1.0, transfer_s=21.0) == BF16


def test_models_that_would_not_shrink_are_not_compressed() -> None:
    sizes = coded_sizes({"steps": np.zeros(1000, np.int64)})
    assert choose_codec(NONE, sizes, training_s=1.0, transfer_s=99.0) == NONE
    sizes = coded_sizes({"w": np.zeros(1000, np.float16)})
    assert choose_codec(NONE, sizes, training_s=1.0, transfer_s=1.1) == INT8
