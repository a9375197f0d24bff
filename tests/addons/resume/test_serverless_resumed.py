"""A resumed ``serverless`` run has the history and the log of an unbroken one."""

import re
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg, FedProx

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.strategies import serverless
from flwr_gossip.strategies.values.outcome import ProgressChange
from support.apps import peers
from support.flower_projects import Project, assert_close


@contextmanager
def killed_after(round):
    """End a run as soon as its checkpoint has this round."""
    add = Checkpoint.add

    def add_and_die(checkpoint, change):
        add(checkpoint, change)
        if checkpoint.round >= round and isinstance(change, ProgressChange) and change.end:
            raise KeyboardInterrupt

    with patch.object(Checkpoint, "add", add_and_die), pytest.raises(KeyboardInterrupt):
        yield


def with_callbacks():
    def evaluate(round, arrays, config):
        return np.float32(arrays[0].sum()), {"name": "total", "raw": b"\xff", "shape": [2, 3]}

    def sites(metrics):
        return {"sites": ",".join(sorted(one["site"] for _, one in metrics)), "is_full": True}

    return old.FedAvg(
        evaluate_fn=evaluate,
        fit_metrics_aggregation_fn=sites,
        evaluate_metrics_aggregation_fn=lambda metrics: {"most": max(n for n, _ in metrics)},
    )


def assert_same_history(ours, theirs):
    assert_close(ours[0], theirs[0])
    for name, wanted in vars(theirs[1]).items():
        found = getattr(ours[1], name)
        if name.startswith("losses"):
            assert [round for round, _ in found] == [round for round, _ in wanted]
            assert dict(found) == pytest.approx(dict(wanted), abs=1e-6)
        else:
            assert repr(found) == repr(wanted)  # also the types


def table(caplog):
    """Return round -> the traffic in its row of the log."""
    rows = [re.match(r" +(\d)/5 .* ([\d.]+ k?B) ", line) for line in caplog.messages]
    return [(int(row[1]), row[2]) for row in rows if row]


@pytest.mark.parametrize("make", [with_callbacks, old.FedAvg])
@pytest.mark.slow
def test_the_history_has_the_rounds_before_the_checkpoint(make, tmp_path):
    with killed_after(2):
        Project(2).serve(serverless(make(), checkpoint=tmp_path))
    theirs = Project(2).serve(make())
    for _ in ("unfinished", "complete"):
        assert_same_history(Project(2).serve(serverless(make(), resume=tmp_path)), theirs)


@pytest.mark.slow
def test_metrics_that_cannot_be_stored_are_named_once(tmp_path, caplog):
    strategy = old.FedAvg(fit_metrics_aggregation_fn=lambda _: {"model": object()})
    Project(rounds=2).serve(serverless(strategy, checkpoint=tmp_path))
    assert sum("will lack the metrics_distributed_fit" in line for line in caplog.messages) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True], ids=["message API", "old API"])
def test_the_strategy_aggregates_an_evaluation_that_the_next_segment_brings(is_old, tmp_path):
    def run(project, **options):
        strategy = old.FedProx(proximal_mu=0.1) if is_old else FedProx(proximal_mu=0.1)
        if options:
            strategy = serverless(strategy, rounds_per_message=2, **options)
        return project.serve(strategy) if is_old else project.start(strategy)

    with peers(2) as hosts:
        with killed_after(2):
            run(Project(2, hosts=hosts), checkpoint=tmp_path)
        resumed = Project(2, hosts=hosts)
        ours, theirs = run(resumed, resume=tmp_path), run(Project(2))
    assert sum(call[0] == "train" for call in resumed.calls) == 3 * 2
    if is_old:
        assert_same_history(ours, theirs)
    else:
        assert_close(ours.arrays, theirs.arrays)
        for round, wanted in theirs.evaluate_metrics_clientapp.items():
            assert dict(ours.evaluate_metrics_clientapp[round]) == pytest.approx(dict(wanted))


@pytest.mark.parametrize("is_old", [False, True], ids=["message API", "old API"])
@pytest.mark.slow
def test_the_log_goes_on_where_the_killed_run_has_ended(is_old, tmp_path, caplog):
    def run(**options):
        caplog.clear()
        if is_old:
            Project(2).serve(serverless(with_callbacks(), **options))
        else:
            Project(2).start(serverless(FedAvg(), **options), evaluate_fn=lambda *_: {"sum": 1.0})

    caplog.set_level("INFO", "flwr")
    with killed_after(2):
        run(checkpoint=tmp_path)
    run(resume=tmp_path)
    assert [round for round, _ in table(caplog)] == [3, 4, 5]
    assert re.findall(r"\[ROUND (\d)", caplog.text) == ["3", "4", "5"]
    assert "None" not in caplog.text and "no clients selected" not in caplog.text
    run()  # the next run has its whole log again
    assert re.findall(r"\[ROUND (\d)", caplog.text) == ["1", "2", "3", "4", "5"]


@pytest.mark.slow
def test_the_table_goes_on_with_the_traffic_of_an_unbroken_run(tmp_path, caplog):
    def run(hosts, **options):
        caplog.clear()
        Project(2, hosts=hosts).start(serverless(FedAvg(), rounds_per_message=2, **options))

    caplog.set_level("INFO", "flwr")
    with peers(2) as hosts:
        run(hosts, checkpoint=tmp_path / "unbroken")
        unbroken = table(caplog)
        with killed_after(2):
            run(hosts, checkpoint=tmp_path / "killed")
        before = table(caplog)
        run(hosts, resume=tmp_path / "killed")
    assert [round for round, _ in unbroken] == [1, 2, 3, 4, 5]
    assert before + table(caplog) == unbroken
