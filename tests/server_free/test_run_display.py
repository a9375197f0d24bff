"""The display of an active run."""

from __future__ import annotations

import logging
import sys
from dataclasses import replace

import pytest

from flwr_gossip.server_free.runs.display import RunProgress, line_printer, run_display
from flwr_gossip.server_free.runs.events import Event, Kind
from flwr_gossip.server_free.runs.rows import (
    EvaluationRow,
    EventRow,
    RoundRow,
    SegmentRow,
    ServerEvaluationRow,
    SimulatedRow,
)
from support.run_samples import sample_config, sample_rows, simulated_rows


def shown(progress: RunProgress) -> dict[str, str]:
    return dict(progress.lines())


def test_the_metrics_are_those_of_the_latest_rows() -> None:
    config = replace(sample_config(), status="running")
    progress = RunProgress(config)
    assert shown(progress) == {"active": "4 of 8 nodes"}
    progress.update(
        [
            RoundRow(3, 1.5, {"loss": 0.25, "accuracy": 0.5}),
            EvaluationRow(3, 1.6, {"loss": 0.3, "accuracy": 0.75, "accuracy-min": 0.5}),
            SegmentRow(1, 3, 2.0, 7, {7: "gone"}, (), 1_500_000, 2_000, {3: 0.0125}),
        ]
    )
    assert shown(progress) == {
        "active": "4 of 8 nodes, 1 absent",
        "train loss": "0.250",
        "accuracy": "mean 75.0%, worst 50.0%, after round 3",
        "consensus distance": "0.0125",
        "bytes": "1.5 MB between clients, 2 kB through the server",
        "missing": "node 7 (gone)",
        "time": "2 s",
    }
    assert progress.line().startswith("round 3/12, active: 4 of 8 nodes, 1 absent, train loss")


def test_the_nodes_follow_the_events_between_the_rows_of_segments() -> None:
    progress = RunProgress(sample_config())

    def after(kind: Kind, *nodes: int) -> str:
        progress.update([EventRow(Event.now(kind, 4, nodes)), RoundRow(4, 3.0, {}, active=4)])
        return shown(progress)["active"]

    assert after("absence", 5, 6, 7) == "4 of 8 nodes, 3 absent"
    progress.update([SegmentRow(1, 3, 2.0, 5, {6: "gone", 7: "gone"})])
    assert after("return", 7) == "4 of 8 nodes, 2 absent"
    assert shown(progress)["missing"] == "node 6 (gone)"
    assert after("return", 0) == "4 of 8 nodes, 2 absent"  # it has restarted, and nobody missed it
    assert after("removal", 6) == "4 of 8 nodes, 2 absent"
    assert after("join", 8) == "4 of 9 nodes, 2 absent"
    assert after("removal", 1) == "4 of 9 nodes, 3 absent"
    assert after("outage", 2) == "4 of 9 nodes, 3 absent"


def test_the_largest_epsilon_of_each_mechanism_is_shown() -> None:
    progress = RunProgress(sample_config())
    epsilon = {"LocalDpMod": {0: 3.0, 5: 4.125}, "Opacus": {0: 0.5}}
    progress.update([SegmentRow(1, 3, 2.0, 8, epsilon=epsilon)])
    assert shown(progress)["largest epsilon"] == "4.12 (LocalDpMod), 0.5 (Opacus)"


def test_the_prefix_train_is_not_repeated() -> None:
    progress = RunProgress(sample_config())
    progress.update([RoundRow(3, 1.0, {"train_loss": 0.25})])
    assert shown(progress)["train_loss"] == "0.250"


def test_the_worst_loss_is_the_largest() -> None:
    progress = RunProgress(sample_config())
    progress.update([EvaluationRow(3, 1.0, {"loss": 0.3, "loss-min": 0.1, "loss-max": 0.9})])
    assert shown(progress)["loss"] == "mean 0.300, worst 0.900, after round 3"


def test_only_a_few_of_many_missing_nodes_are_shown() -> None:
    progress = RunProgress(sample_config())
    progress.update([SegmentRow(1, 3, 2.0, 3, dict.fromkeys(range(5), "gone"))])
    assert shown(progress)["missing"] == "node 0 (gone), node 1 (gone), node 2 (gone) and 2 more"


def test_a_simulated_network_gives_its_reasons_in_plain_words() -> None:
    progress = RunProgress(sample_config())
    reasons = {1: "simulated: untrained", 2: "simulated: sender offline"}
    progress.update([SegmentRow(1, 3, 2.0, 8, reasons)])
    assert shown(progress)["missing"] == "node 1 (did not train), node 2 (offline)"


def test_the_servers_evaluation_is_shown() -> None:
    progress = RunProgress(sample_config())
    progress.update([ServerEvaluationRow(3, 1.0, {"loss": 0.3, "accuracy": 0.9637})])
    assert shown(progress)["global model"] == "accuracy 96.4%, after round 3"


def test_a_simulated_run_has_the_same_metrics() -> None:
    progress = RunProgress(replace(sample_config(), runtime="vectorized"))
    progress.update(
        [row for row in simulated_rows(sample_config()) if isinstance(row, SimulatedRow)]
    )
    lines = shown(progress)
    assert lines["accuracy"].startswith("mean 87.5%, worst 77.5%")
    assert lines["bytes"] == "384 kB between clients"
    assert lines["simulated time"] == "3.6 s"


def test_without_a_terminal_only_lines_are_printed_on_request(
    capfd: pytest.CaptureFixture[str],
) -> None:
    config = sample_config()
    with run_display(config) as show:
        show(sample_rows(config))
    assert capfd.readouterr() == ("", "")
    line_printer(config)(sample_rows(config))
    printed = capfd.readouterr().out
    assert printed.count("\n") == 1 and "round 12/12" in printed


def test_flowers_log_is_redirected_above_the_display_and_restored(
    capfd: pytest.CaptureFixture[str],
) -> None:
    logger, handler = logging.getLogger("flwr"), logging.StreamHandler(sys.stderr)
    logger.addHandler(handler)
    try:
        with run_display(sample_config(), True) as show:
            logger.warning("a node is late")
            show(sample_rows(sample_config()))
        assert handler.stream is sys.stderr
    finally:
        logger.removeHandler(handler)
    text = capfd.readouterr().err
    assert text.index("a node is late") < text.index("round 12 of 12")


def test_the_remaining_time_counts_neither_the_start_nor_the_rounds_before_a_resume() -> None:
    progress = RunProgress(replace(sample_config(), resumed_after=4))
    progress.update([RoundRow(5, 100.0, {}), RoundRow(6, 102.0, {})])
    assert progress.seconds_left() is None
    progress.update([RoundRow(7, 104.0, {})])
    assert shown(progress)["time"] == "1 min 44 s, about 10 s left, 2 local updates/s"
    progress.update(sample_rows(sample_config()))
    assert progress.seconds_left() is None and progress.share == 1.0


def test_a_start_that_is_spread_over_the_first_segment_does_not_count() -> None:
    progress = RunProgress(sample_config())
    progress.update([*(RoundRow(t, 30.0 * t, {}) for t in (1, 2, 3)), SegmentRow(1, 3, 90.0, 8)])
    assert progress.seconds_left() is None
    progress.update([SegmentRow(4, 6, 93.0, 8)])
    assert progress.seconds_left() == 6.0


def test_the_remaining_time_forgets_an_outage() -> None:
    progress = RunProgress(sample_config())
    progress.update(RoundRow(t, t + 600.0 * (t > 3), {}) for t in range(1, 9))
    assert progress.seconds_left() == 4.0
