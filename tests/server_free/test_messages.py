"""Messages survive a round trip through a record, and invalid ones raise an error."""

from __future__ import annotations

import math
from inspect import get_annotations
from typing import Any

import pytest
from flwr.app import ConfigRecord
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip.server_free import messages as orders
from flwr_gossip.server_free.errors import ModelError, PlanError, PlanMismatch, one_line
from flwr_gossip.server_free.messages import (
    MAX_SECONDS,
    PROTOCOL,
    EvaluationRequest,
    JoinReply,
    JoinRequest,
    Measured,
    MissingModel,
    Payload,
    Report,
    SegmentRequest,
    plugin_version,
    read,
)

KINDS: list[type[Payload]] = [JoinRequest, JoinReply, SegmentRequest, EvaluationRequest, Report]
SAMPLES: dict[str, Any] = {
    "Count": 3,
    "Seconds": 0.25,
    "list[int]": [1, 2],
    "list[str]": ["text"],
    "list[bytes]": [b"\x00\xff"],
    "bool": True,
    "int": 3,
    "float": 0.25,
    "str": "text",
    "bytes": b"\x00\xff",
}
VALUES: dict[str, st.SearchStrategy[Any]] = {
    "Count": st.integers(0, 2**63 - 1),
    "Seconds": st.floats(0, MAX_SECONDS),
    "list[int]": st.lists(st.integers(-(2**63), 2**63 - 1)),
    "list[str]": st.lists(st.text()),
    "list[bytes]": st.lists(st.binary()),
    "bool": st.booleans(),
    "int": st.integers(-(2**63), 2**63 - 1),
    "float": st.floats(allow_nan=False),
    "str": st.text(),
    "bytes": st.binary(),
}
WRONG: dict[str, list[Any]] = {
    "Count": [-1, 1.0, "1", True, None],
    "Seconds": [-1.0, math.nan, math.inf, "1.0", True, None],
    "list[int]": [1, ["1"], [True], "1", None],
    "list[str]": ["text", [1], None],
    "list[bytes]": [b"text", [1], None],
    "bool": [1, "True", None],
    "int": [1.0, "1", True, None],
    "float": ["1.0", True, None],
    "str": [b"text", 1, None],
    "bytes": ["text", 1, None],
}


def fields(kind: type[Payload]) -> dict[str, str]:
    """Return field -> type, as it is written in the source."""
    types = {
        name: text for one in reversed(kind.__mro__) for name, text in get_annotations(one).items()
    }
    return {name: types[name] for name in kind.__struct_fields__}


def sample(kind: type[Payload]) -> Payload:
    return kind(**{name: SAMPLES[text] for name, text in fields(kind).items()})


def test_every_kind_is_tested_here() -> None:
    defined = vars(orders).values()
    sealed = {one for one in defined if isinstance(one, type) and issubclass(one, Payload)}
    assert {one for one in sealed if one.KIND} == set(KINDS)
    assert len({kind.KIND for kind in KINDS}) == len(KINDS)


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
def test_every_message_survives_a_round_trip(kind: type[Payload], data: st.DataObject) -> None:
    order = kind(**{name: data.draw(VALUES[text]) for name, text in fields(kind).items()})
    assert read(kind, order.to_values(), "node 1") == order


@pytest.mark.parametrize("kind", KINDS)
def test_every_message_fits_into_a_flower_record(kind: type[Payload]) -> None:
    record = ConfigRecord(sample(kind).to_values())
    again = read(kind, ConfigRecord.inflate(record.deflate()), "node 1")
    assert again == sample(kind)


def test_all_fields_of_a_report_but_the_node_are_optional() -> None:
    report = Report(node=3)
    assert read(Report, report.to_values(), "node 3") == report
    assert MissingModel.load(report.missing_models) == []
    assert (report.failure, report.rounds, report.sketches) == ("", [], [])


def test_unknown_fields_are_ignored() -> None:
    values = sample(Report).to_values() | {"later": "addition"}
    assert read(Report, values, "node 1") == sample(Report)


@pytest.mark.parametrize("protocol", [PROTOCOL + 1, 0, "1", None])
def test_another_protocol_names_both_versions(protocol: Any) -> None:
    values = sample(SegmentRequest).to_values() | {"protocol": protocol, "version": "9.8.7"}
    with pytest.raises(PlanMismatch) as caught:
        read(SegmentRequest, values, "node 3")
    text = str(caught.value)
    assert text.startswith(f"node 3 runs flwr-gossip 9.8.7 (protocol {protocol})")
    assert f"this ClientApp runs {plugin_version()} (protocol {PROTOCOL})" in text


def test_a_record_without_protocol_is_refused() -> None:
    with pytest.raises(PlanMismatch, match=r"node 3 runs flwr-gossip \? \(protocol \?\)"):
        read(JoinRequest, {}, "node 3")


def test_another_kind_is_refused() -> None:
    with pytest.raises(PlanError, match="node 3 sent a 'join request', expected is 'segment'"):
        read(SegmentRequest, JoinRequest().to_values(), "node 3")


@pytest.mark.parametrize("kind", KINDS)
def test_a_missing_field_is_named(kind: type[Payload]) -> None:
    optional = len(kind.__struct_defaults__)
    for name in kind.__struct_fields__[: len(kind.__struct_fields__) - optional]:
        values = sample(kind).to_values()
        del values[name]
        with pytest.raises(PlanError, match=f"{kind.KIND} of node 3 .* required field `{name}`"):
            read(kind, values, "node 3")


@pytest.mark.parametrize("kind", KINDS)
def test_a_field_of_the_wrong_type_is_named(kind: type[Payload]) -> None:
    for name, text in fields(kind).items():
        for value in WRONG[text]:
            with pytest.raises(PlanError, match=rf"{kind.KIND} of node 3 .* `\$\.{name}\b"):
                read(kind, sample(kind).to_values() | {name: value}, "node 3")


def test_whole_numbers_are_seconds_too() -> None:
    report = read(Report, Report(node=1).to_values() | {"seconds": 2}, "node 1")
    assert report.seconds == 2


lines = st.text(max_size=99).filter(str.isprintable)
missing_models = st.builds(
    MissingModel,
    round=st.integers(0, 99),
    slot=st.integers(0, 9),
    holder=st.integers(-1, 9),
    reader=st.integers(0, 9),
    reader_slot=st.integers(0, 9),
    kind=st.sampled_from(["silent", "gone"]),
    reason=lines,
    used=lines,
)


@given(st.lists(missing_models, max_size=4))
def test_missing_models_survive_serialization(some: list[MissingModel]) -> None:
    assert MissingModel.load(MissingModel.dump(some)) == some


@given(
    st.builds(
        Measured,
        rounds_s=st.lists(st.floats(0, 1e9)),
        links=st.dictionaries(st.integers(0, 9), st.tuples(st.integers(1, 99), st.floats(0, 1e9))),
        bytes_fetched=st.integers(0, 1 << 50),
    )
)
def test_measurements_survive_serialization(measured: Measured) -> None:
    assert Measured.load(measured.dump(), 10) == measured


def test_own_errors_are_shown_without_their_type() -> None:
    assert one_line(ModelError("node 3 has NaN.")) == "node 3 has NaN."
    assert one_line(KeyError("w")) == "KeyError: 'w'"
