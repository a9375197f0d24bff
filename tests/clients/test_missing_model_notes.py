"""Notes of missing models in a model's metadata, and invalid ones."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.clients.exchange.metadata import MISSING as NAME
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.server_free.arrays.models import Model, with_metadata
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.messages import MissingModel

MODEL = {"w": np.arange(3.0)}
MISSING = MissingModel(
    round=4,
    slot=1,
    holder=2,
    reader=0,
    reader_slot=0,
    kind="gone",
    reason="node 2 is away",
    used="own model",
)


def with_note(model: Model, missing: list[MissingModel]) -> Model:
    return ModelMetadata(missing=tuple(missing)).attached_to(model, ())


def noted_missing(model: Model, holder: int) -> list[MissingModel]:
    return list(ModelMetadata.of(model, holder, ()).missing)


def test_a_note_can_be_read_and_leaves_the_arrays_as_they_were() -> None:
    noted = with_note(MODEL, [MISSING, MISSING])
    assert noted_missing(noted, holder=0) == [MISSING, MISSING]
    assert noted == MODEL


def test_without_missing_models_there_is_no_note() -> None:
    assert noted_missing(MODEL, holder=0) == []


@pytest.mark.parametrize(
    "note",
    [
        "",
        "[]",
        '{"texts": [], "rows": [[1]]}',
        '{"texts": [""], "rows": [[1, 0, [], 0, 0, "gone", 0, 0]]}',
        '{"texts": [[]], "rows": [[1, 0, 2, 0, 0, "gone", 0, 0]]}',
        "[" * (1 << 20),
        " " * ((1 << 20) + 1),
    ],
)
def test_an_invalid_note_is_refused(note: str) -> None:
    with pytest.raises(WireError, match="note of missing models"):
        noted_missing(with_metadata(MODEL, **{NAME: note}), holder=0)


def test_a_holder_can_note_only_what_it_was_missing_itself() -> None:
    with pytest.raises(WireError, match="missing at other nodes"):
        noted_missing(with_note(MODEL, [MISSING]), holder=3)


def test_a_note_that_is_too_long_is_left_out() -> None:
    many = [
        MissingModel(**{**_fields(MISSING), "reason": f"{i} {'x' * 1000}"}) for i in range(1100)
    ]
    assert with_note(MODEL, many) is MODEL


def _fields(missing: MissingModel) -> dict[str, object]:
    return {name: getattr(missing, name) for name in MissingModel.__slots__}


@pytest.mark.parametrize(
    ("used", "fields"),
    [
        ("slot 3 of round 11 from node 5", (5, 11, None)),
        ("this node's model of round 9", (4, 9, None)),
        ("the untrained model of slot 3", (None, None, 3)),
        ("initial arrays", (None, None, None)),
    ],
)
def test_a_note_of_an_earlier_release_gets_the_fields_of_its_text(
    used: str, fields: tuple[int | None, ...]
) -> None:
    (read,) = MissingModel.load(f'[["no data", "{used}"], [[12, 2, 3, 4, 5, "gone", 0, 1]]]')
    assert (read.used_node, read.used_round, read.untrained_slot) == fields


def test_the_fields_of_a_replacement_do_not_depend_on_its_text() -> None:
    missing = MissingModel(12, 2, 3, 4, 5, "gone", "no data", "other", used_node=1, used_round=9)
    assert MissingModel.load(MissingModel.dump([missing])) == [missing]


@pytest.mark.parametrize(
    ("used", "slot"),
    [("the untrained model of slot 0", 0), ("the untrained model of slot 12", 12), ("other", None)],
)
def test_the_slot_that_stands_in_is_a_field_that_survives_a_note(
    used: str, slot: int | None
) -> None:
    missing = MissingModel(1, 2, 3, 4, 5, "failed", "no data", used)
    (read,) = MissingModel.load(MissingModel.dump([missing]))
    assert missing.untrained_slot == read.untrained_slot == slot
