"""A user's graph is applied as it was meant, or the run says that it is not."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from flwr_gossip.server_free.files import Journal
from support.apps import play, quadratic_app

SITES = ["site-2", "site-1", "site-10", "site-3", "site-20"]
CHAIN = [{0, 1}, {0, 1, 2}, {1, 2, 3}, {2, 3, 4}, {3, 4}]
QUIET: dict[str, Any] = {"fraction_evaluate": 0.0}


def senders(
    strategy: Any,
    sites: Sequence[str] = SITES,
    rounds: int = 2,
    empty: Sequence[int] = (),
    failing: Sequence[int] = (),
    workers: int = 1,
) -> list[set[int]]:
    """Return whose models each site has got for its last training."""
    app, found = ClientApp(mods=[gossip_mod]), [set[int]() for _ in sites]

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        site = int(context.node_config["partition-id"])
        assert site not in failing
        (model,) = msg.content.array_records["arrays"].to_numpy_ndarrays()
        found[site] = set(np.flatnonzero(model).tolist())
        arrays = ArrayRecord([np.eye(len(sites))[site]])
        metrics = MetricRecord({"num-examples": int(site not in empty)})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    grid = {"node_config": lambda site: {"peer-name": sites[site]}, "max_workers": workers}
    play(strategy, app, len(sites), rounds, ArrayRecord([np.zeros(len(sites))]), grid=grid)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("write", [nx.write_edgelist, nx.write_gml, nx.write_graphml])
@pytest.mark.parametrize("sites", [SITES, ["oslo", "bern", "rome", "kyiv", "riga"]])
def test_a_file_meets_the_sites_by_name(write, sites, tmp_path: Path, caplog) -> None:
    write(nx.path_graph(sites), tmp_path / "graph")
    assert senders(Gossip(f"edges:{tmp_path / 'graph'}", **QUIET), sites) == CHAIN
    assert "by position" not in caplog.text


@pytest.mark.parametrize(
    "make",
    [
        lambda graph: Gossip(graph, **QUIET),
        lambda graph: Gossip(topologies.specs.lazy(graph), **QUIET),
        lambda graph: serverless(FedAvg(**QUIET), topology=graph),
    ],
    ids=["gossip", "lazy", "serverless"],
)
def test_a_networkx_graph_meets_the_sites_by_name(make) -> None:
    numbers = [2, 1, 10, 3, 20]
    graph = topologies.from_networkx(nx.path_graph(numbers))
    assert senders(make(graph), list(map(str, numbers))) == CHAIN


@pytest.mark.parametrize(
    ("nodes", "named"),
    [([*SITES[:4], "site-21"], "site-20, and no site is named site-21"), (range(5), "site-1, ")],
)
def test_names_that_do_not_match_are_refused(nodes, named: str) -> None:
    with pytest.raises(PlanError, match=f"has no node named {named}"):
        senders(Gossip(topologies.from_networkx(nx.path_graph(nodes)), **QUIET))


@pytest.mark.parametrize(("nodes", "sites"), [(range(5), "abcde"), (SITES, [""] * 5)])
def test_numbered_nodes_and_nameless_sites_meet_by_position(nodes, sites) -> None:
    graph = topologies.from_networkx(nx.path_graph(nodes))
    rows = [set(graph.weights(node, 1)) for node in range(5)]
    assert senders(Gossip(graph, **QUIET), sites) == rows


@pytest.mark.slow
@pytest.mark.parametrize("was_by_position", [False, True])
def test_a_resumed_run_meets_the_sites_by_name(was_by_position: bool, tmp_path, caplog) -> None:
    path, saved = tmp_path / "graph", tmp_path / "saved"
    nx.write_edgelist(nx.path_graph(SITES), path)
    spec = f"edges:{path}"
    nameless = topologies.from_bytes(topologies.from_spec(spec, 5).payload)
    senders(Gossip(nameless if was_by_position else spec, checkpoint=saved, **QUIET))
    if was_by_position:
        journal = Journal(saved / "run.jsonl")
        journal.replace([journal.records[0] | {"format": 7}, *journal.records[1:]])
    senders(Gossip(resume=saved, **QUIET), rounds=3)
    assert caplog.text.count("may have wrong neighbours") == was_by_position
    caplog.clear()
    for rounds, topology in enumerate([spec, "auto", spec], 4):
        assert senders(Gossip(topology, resume=saved, **QUIET), rounds=rounds) == CHAIN
    assert caplog.text.count("by position") == was_by_position
    nx.write_edgelist(nx.cycle_graph(SITES), path)
    with pytest.raises(CheckpointError, match="rows of the topology"):
        senders(Gossip(spec, resume=saved, **QUIET), rounds=7)


@pytest.mark.parametrize(
    ("topology", "options", "named"),
    [
        ("chain", {"empty": [2]}, "c,"),
        ("star", {"empty": [0], "workers": 5}, "a,"),
        ("ring", {"empty": [1], "failing": [3]}, "b and d,"),
        ("ring", {"empty": [2]}, ""),
        ("chain", {"empty": range(5)}, ""),
        ("alone", {"empty": [2]}, ""),
    ],
)
def test_nodes_without_examples_cut_no_graph_in_silence(topology, options, named, caplog) -> None:
    senders(Gossip(topology, weighting="examples", **QUIET), "abcde", 6, **options)
    assert caplog.text.count(f"no model crosses {named}") == bool(named)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize(
    "graph",
    [nx.cycle_graph(6), nx.lollipop_graph(7, 300), nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])],
    ids=["ring", "slow", "directed"],
)
def test_a_matrix_may_have_the_rounding_errors_of_its_dtype(graph, dtype: str) -> None:
    exact = topologies.from_networkx(graph)
    given = exact.matrix(1).astype(dtype)
    found = topologies.from_bytes(topologies.from_matrix(given).payload)
    assert found.symmetric == exact.symmetric
    np.testing.assert_allclose(found.matrix(1), exact.matrix(1), atol=2 * np.finfo(dtype).eps)
    topologies.check_doubly_stochastic(given, "W")
    with pytest.raises(PlanError, match=r"row \d+ of the matrix sums to 0\.9[78]"):
        topologies.from_matrix(given * 0.98)


def test_dropped_edge_weights_are_announced(caplog) -> None:
    graph = nx.path_graph(3)
    plain = topologies.from_networkx(graph)
    assert not caplog.text
    graph.add_edge(0, 1, weight=5)
    assert topologies.from_networkx(graph) == plain
    assert caplog.text.count("weights are ignored") == 1


def test_the_nodes_get_the_rows_of_a_graph_that_has_the_name_of_another_one():
    chain = topologies.chain(4)
    renamed = play(Gossip(replace(chain, spec="ring")), quadratic_app(), 4, 3)
    assert renamed.digest == play(Gossip(chain), quadratic_app(), 4, 3).digest
