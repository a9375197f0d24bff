"""The target of a race, and the margin of its judge."""

from __future__ import annotations

from math import inf, nan

import pytest

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.tools.report.judge import faster
from flwr_gossip.tools.report.targets import default_target, parse_target

SEEN = {
    "accuracy of the global model": [0.1, 0.8],
    "loss of the global model": [2.3, 0.2],
    "bleu": [31],
}


@pytest.mark.parametrize(
    ("curves", "is_loss", "target"),
    [
        ([[0.1, 0.6, 0.9, 0.85]], False, 0.86),
        ([[0.1, 0.99], [0.1, 0.73], []], False, 0.69),
        ([[2.0, 1.0, 0.5, nan], [900.0, 0.1]], True, 0.6),
        ([[0.4, 0.3]], False, 0.4),
        ([[900.0, 1.1, 0.5, 0.1]], True, 0.2),
    ],
)
def test_the_default_target_is_round_and_all_draws_reach_it(
    curves: list[list[float]], is_loss: bool, target: float
) -> None:
    assert default_target(curves, is_loss) == target


def test_there_is_no_default_target_without_a_finite_value() -> None:
    with pytest.raises(RunError, match="--target"):
        default_target([[nan]], is_loss=True)


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("70 %", ("accuracy of the global model", 0.7)),
        ("loss=0.3", ("loss of the global model", 0.3)),
        ("loss of the global model = 3", ("loss of the global model", 3.0)),
        ("loss of the global model = 3", ("loss of the global model", 3.0)),
        ("bleu=30%", ("bleu", 30.0)),
    ],
)
def test_a_target_names_a_metric_as_the_app_does(text: str, target: tuple[str, float]) -> None:
    assert parse_target(text, SEEN) == target


@pytest.mark.parametrize("text", ["90", "high", "", "nan", "f1=0.5", "loss=30%", "loss=inf"])
def test_a_target_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(RunError, match="--target"):
        parse_target(text, SEEN)


@pytest.mark.parametrize(
    ("a", "b", "is_faster"),
    [
        ([10], [12.1], True),
        ([10], [11.9], False),
        ([10, 20, 30], [10.1, 25, inf], True),
        ([10, 10, 13], [23, 23, 12], False),
        ([10, 10, inf], [23, 23, inf], False),
        ([], [], False),
    ],
)
def test_faster_means_in_every_draw_and_clearly_in_the_median(
    a: list[float], b: list[float], is_faster: bool
) -> None:
    assert faster(a, b) is is_faster
    assert not (is_faster and faster(b, a))
