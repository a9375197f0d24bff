"""Models as rows: where parameters lie, and that views and rows are the same memory."""

from __future__ import annotations

import pytest
import torch

from flwr_gossip.server_free.simulation.vectorized.batched import Layout, trained_parameters

pytestmark = pytest.mark.slow  # needs torch


def model() -> torch.nn.Module:
    torch.manual_seed(0)
    made = torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.PReLU(), torch.nn.Linear(5, 2))
    made.scale = torch.nn.Parameter(torch.tensor(2.0))
    return made


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_rows_hold_the_parameters_aligned_to_cache_lines(dtype: torch.dtype) -> None:
    trained = trained_parameters(model().to(dtype))
    layout = Layout.of(trained)
    assert layout.size == sum(p.numel() for p in trained.values()) == 34
    assert layout.num_bytes == 34 * dtype.itemsize
    assert all(offset * dtype.itemsize % 64 == 0 for offset in (*layout.offsets, layout.width))
    compact = torch.cat([p.detach().ravel() for p in trained.values()]).repeat(3, 1)
    rows = layout.padded(compact)
    for view, parameter in zip(layout.views(rows), trained.values(), strict=True):
        assert view.shape == (3, *parameter.shape)
        assert all(one.equal(parameter) for one in view)
    assert layout.compact(rows).equal(compact)


def test_views_write_to_the_rows() -> None:
    layout = Layout.of(trained_parameters(model()))
    rows = torch.zeros(2, layout.width)
    for view in layout.views(rows):
        view += 1
    assert rows.sum() == 2 * layout.size  # the gaps stay zero
    assert layout.compact(rows).eq(1).all()
