"""``watch`` and ``stop`` say how far a long segment is, although the nodes have not reported."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.runs.pending import PENDING, PendingSegment, read_pending
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from flwr_gossip.tools.cli import run_commands, stop
from support.patience import wait_until
from support.stateful_sites import deployed_sites


def test_the_round_is_estimated_from_the_time() -> None:
    segment = PendingSegment(101, 300, began=1000.0, seconds=200.0)
    assert segment.describe(1050.0).endswith("about round 151, done in about 2 min 30 s")
    assert "about round 101" in segment.describe(900.0)  # the clock was set back
    assert segment.describe(1230.0).endswith("take 30 s longer than expected so far")


def test_a_damaged_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / PENDING).write_text('{"first": "x"')
    assert read_pending(tmp_path) is None


def test_watch_and_stop_tell_the_time_of_a_long_segment(tmp_path, monkeypatch, capsys) -> None:
    folder, app = tmp_path / "run", ClientApp(mods=[gossip_mod])
    monkeypatch.setattr(SegmentScheduler, "expected_s", lambda self, rounds: 3600.0)

    def interrupt(seconds: float) -> None:
        raise KeyboardInterrupt

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        if (ctxt.node_config["partition-id"], msg.content["config"]["server-round"]) == (0, 4):
            with pytest.MonkeyPatch.context() as patch:
                clock = {"time": time.time, "monotonic": time.monotonic, "sleep": interrupt}
                patch.setattr(run_commands, "time", type("Clock", (), clock))
                run_commands.watch_run(folder)
                patch.setattr(stop, "_WAIT_S", 0.0)
                stop.stop_run(folder)
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": msg.content["arrays"], "metrics": metrics})
        return Message(content, reply_to=msg)

    strategy = Gossip(rounds_per_message=3, folder=str(folder))
    grid = InProcessGrid(app, 2, max_workers=2, progress=False)
    result = strategy.start(grid, ArrayRecord([np.zeros(2)]), num_rounds=30)
    said = capsys.readouterr().out
    assert "rounds 4 to 6 are in progress: about round 4, done in about" in said
    assert "ends after round 6, in about " in said
    assert result.plan.num_rounds == 6
    assert not (folder / PENDING).exists()


@pytest.mark.slow
def test_stop_tells_the_time_although_the_sites_report_each_round(tmp_path, monkeypatch, capsys):
    def stop_late(node: int, round: int) -> None:
        if (node, round) == (0, 8):
            wait_until(lambda: 6 in reported)
            stop.stop_run(tmp_path)

    reported = []
    monkeypatch.setattr(SegmentScheduler, "expected_s", lambda self, rounds: 3600.0)
    monkeypatch.setattr(stop, "_WAIT_S", 0.0)
    with deployed_sites(2, before_train=stop_late) as sites:
        strategy = Gossip("ring", rounds_per_message=4, folder=tmp_path, fraction_evaluate=0.0)
        sites.start(strategy, 30, on_round=lambda round, _: reported.append(round))
    assert "ends after round 8, in about " in capsys.readouterr().out
