"""Sizes above the stated limits are refused before memory is allocated for them."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from flwr.clientapp import ClientApp
from typer.testing import CliRunner

from flwr_gossip.server_free import simulation, topologies
from flwr_gossip.server_free.errors import GossipError, PlanError
from flwr_gossip.server_free.runs.reader import Tail
from flwr_gossip.tools.cli import topology
from flwr_gossip.tools.cli.app import app


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "--nodes 10000000000",
        "ring --nodes 10000001",
        "torus:1000000x1000000",
        "erdos-renyi:0.5 --nodes 1000000",
        "random-regular:1000 --nodes 1000000",
        "small-world:1000,0.1 --nodes 1000000",
    ],
)
def test_the_topology_command_refuses_huge_graphs(arguments: str) -> None:
    done = CliRunner().invoke(app, ["topology", *arguments.split()])
    assert done.exit_code == 2
    assert "above the limit of" in done.output


@pytest.mark.parametrize(
    ("make", "limit"),
    [
        (lambda: simulation.InProcessGrid(ClientApp(), 10**10), "10,000,000"),
        (lambda: topologies.from_edge_file("unread.txt", 10**10), "10,000,000"),
        (lambda: topologies.ring(10**12).sparse(1), "10,000,000"),
        (lambda: topologies.ring(10**12).modes(1), "10,000,000"),
        (lambda: topologies.ring(500_000).matrix(1), "32,768; use sparse"),
        (lambda: topologies.complete(20_000).sparse(1), "250,000,000"),
    ],
)
def test_python_refuses_huge_graphs(make: Callable[[], object], limit: str) -> None:
    with pytest.raises(PlanError, match=f"above the limit of {limit}"):
        make()


def test_huge_files_are_not_read(tmp_path: Path) -> None:
    (path := tmp_path / "huge").touch()
    os.truncate(path, (1 << 30) + 1)  # takes no space on the disk
    readers = (simulation.read_network, simulation.read_availability, simulation.read_jsonl)
    for read in (*readers, lambda path: Tail(path).read()):
        with pytest.raises(
            GossipError, match="huge is too large: the limit is 1,073,741,824 bytes"
        ):
            read(path)


def test_a_command_reports_a_lack_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def allocate(*_: object) -> None:
        raise MemoryError

    monkeypatch.setattr(topology, "facts", allocate)
    done = CliRunner().invoke(app, ["topology", "ring", "--nodes", "8"])
    assert done.exit_code == 2
    assert "error: out of memory" in done.output
