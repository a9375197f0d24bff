"""Test the example that trains adapters of distilgpt2. The first run downloads the model."""

from __future__ import annotations

import math
import re
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from support.simulated_apps import run_app_in_process
from support.source_tree import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

APP = ROOT / "examples" / "llm"
MODEL = "distilbert/distilgpt2"
MATRICES_B_MB = 6 * (2304 + 768 + 3072 + 768) * 16 * 4 / 1e6  # layers, outputs, rank, bytes


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Not at the top, which would slow down `make test`. Not by the app either: the library's logger
    # would keep the captured stderr of the command, which is closed afterwards.
    import transformers  # noqa: F401

    monkeypatch.chdir(tmp_path)


def perplexities(output: str) -> list[float]:
    return [float(one) for one in re.findall(r"perplexity (\d+\.\d+)", output)]


def test_only_adapters_travel_and_the_result_loads_with_from_pretrained() -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    output = run_app_in_process(APP, 4, "num-server-rounds=2 local-steps=2")
    before, alone, together, saved = perplexities(output)
    assert together < alone < before
    sent_alone, sent = map(float, re.findall(r"best node [\d.]+, ([\d.]+) MB", output))
    # Each node fetches from two neighbours in two rounds, and two copies for the final average.
    # The nodes also pass three copies of the initial model on.
    assert sent_alone < sent <= ((2 * 2 + 2) * 4 + 3) * MATRICES_B_MB

    model = AutoModelForCausalLM.from_pretrained("final_model")
    blocks = runpy.run_path(str(APP / "lora" / "task.py"))["load_common_test_data"](MODEL)
    with torch.no_grad():
        loss = model(input_ids=blocks, labels=blocks).loss.item()
    assert math.exp(loss) == pytest.approx(saved, abs=0.02)
    assert saved < alone
    assert AutoTokenizer.from_pretrained("final_model").decode(blocks[0]).startswith(" Ada from")


@pytest.fixture
def fast_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    """Multiply matrices of bfloat16 in float32 and round the result, as special hardware does.

    On a processor without it, torch's own loops take minutes for one step of the model.
    """
    import torch

    def widened(multiply: Callable[..., Any]) -> Callable[..., Any]:
        def call(*tensors: Any) -> Any:
            if {one.dtype for one in tensors if one is not None} != {torch.bfloat16}:
                return multiply(*tensors)  # which still refuses a mix of dtypes
            return multiply(*(None if one is None else one.float() for one in tensors)).bfloat16()

        return call

    monkeypatch.setattr(torch, "addmm", widened(torch.addmm))
    monkeypatch.setattr(torch.nn.functional, "linear", widened(torch.nn.functional.linear))


@pytest.mark.usefixtures("fast_bfloat16")
def test_a_model_in_bfloat16_trains_adapters_in_float32() -> None:
    from safetensors.numpy import load_file

    config = "dtype='bfloat16' topologies='complete' num-server-rounds=1 local-steps=1"
    before, together, _ = perplexities(run_app_in_process(APP, 2, config))
    assert together < before
    adapters = load_file("final_model/adapter_model.safetensors")
    assert {values.dtype.name for values in adapters.values()} == {"float32"}
