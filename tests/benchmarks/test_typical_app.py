"""The apps and the figures of ``benchmarks/typical_app.py``, in one process."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import numpy as np
import pytest
from typer.testing import CliRunner

import typical_app
from flwr_gossip.tools.cli.app import app as command

CASE = typical_app.Case(rounds=2, parameters=60, nodes=2, train_s=0.0)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["evaluate-fn", "old-api"])
def test_the_converted_app_has_the_numbers_of_fedavg(variant, tmp_path, caplog):
    caplog.set_level("INFO", logger="flwr")
    folder = typical_app.write_app(tmp_path, variant)
    done = CliRunner().invoke(command, ["convert", str(folder), "--apply"])
    assert done.exit_code == 0, done.output
    config = CASE.run_config(variant, tmp_path)
    settings = " ".join(f"{key}={json.dumps(value)}" for key, value in config.items())
    try:
        flags = ["--nodes", str(CASE.nodes), "--run-config", settings]
        done = CliRunner().invoke(command, ["simulate", str(folder), *flags])
        assert done.exit_code == 0, done.output
    finally:
        for name in [name for name in sys.modules if name.split(".")[0] == "typical"]:
            del sys.modules[name]
    figures = typical_app.noted_figures(tmp_path, CASE, began=0.0)
    first, target = np.random.default_rng(0).random(dtype=np.float32), 101 / 201
    assert figures["a weight of the result"] == pytest.approx(target + 0.81 * (first - target))
    assert min(typical_app.logged_bytes(caplog.text)) > 4 * CASE.parameters
    assert typical_app.table_of(CASE, figures, {variant: figures}).row_count == len(figures)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_site_counts_with_its_children():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        usage = typical_app.Usage([os.getpid()])
        usage.sample()
    assert child.pid in usage.seconds
    assert usage.peak_bytes > 10**7
