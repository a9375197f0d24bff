"""A run folder is claimed, ended and released, however the run ends."""

from __future__ import annotations

from contextlib import nullcontext

import numpy as np
import pytest

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs import MODEL, read_run
from flwr_gossip.server_free.runs.life_cycle import Ending, FinalModel, end_row, recorded_run
from flwr_gossip.server_free.runs.rows import RoundRow
from flwr_gossip.server_free.runs.server_config import server_run_config
from flwr_gossip.server_free.runs.writer import RunFolder, is_held

CONFIG = server_run_config("FedAvg", {}, {}, num_rounds=5)


def after_two_rounds(error):
    model = FinalModel(lambda: {"w": np.ones(2)}, 2)
    return Ending(end_row(2, 1.0, error), [RoundRow(2, 1.0, {})], model)


@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize(
    ("error", "status", "reason"),
    [
        (None, "finished", None),
        (ValueError("no\ndata"), "failed", "ValueError: no data"),
        (KeyboardInterrupt(), "failed", "KeyboardInterrupt:"),
    ],
)
def test_the_folder_is_ended_and_released(tmp_path, is_claimed, error, status, reason):
    path = tmp_path / "run"
    folder = RunFolder(path) if is_claimed else path
    expected = pytest.raises(type(error)) if error else nullcontext()
    with expected, recorded_run(folder, CONFIG, after_two_rounds) as writer:
        writer.write([RoundRow(1, 0.5, {})])
        assert is_held(path)
        if error:
            raise error
    run = read_run(path)
    assert [row.round for row in run.rounds] == [1, 2]
    assert (run.end.status, run.end.error) == (status, reason)
    assert (run.config.status, run.config.error) == (status, reason)
    assert (path / MODEL).exists()
    assert not is_held(path)
    if is_claimed:
        folder.release()  # its owner may do so again
        assert read_run(path).end == run.end


def test_the_folder_is_released_if_the_ending_fails(tmp_path):
    with pytest.raises(ZeroDivisionError), recorded_run(tmp_path / "run", CONFIG, lambda _: 1 / 0):
        pass
    assert not is_held(tmp_path / "run")


def test_a_run_without_a_usable_folder_still_ends(tmp_path):
    (tmp_path / "file").touch()
    errors = []

    def ending(error):
        errors.append(error)
        return after_two_rounds(error)

    for folder in (None, tmp_path / "file" / "run"):
        with recorded_run(folder, CONFIG, ending) as writer:
            assert writer is None
    assert errors == [None, None]
    with (
        pytest.raises(RunError, match="cannot be used"),
        recorded_run(tmp_path / "file" / "run", CONFIG, ending, required=True),
    ):
        pass
