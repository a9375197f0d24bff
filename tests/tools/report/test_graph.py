"""The report draws the edges that carried models, and the nodes that trained."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.messages import SITS_OUT, MissingModel
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeerClient
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.rows import EndRow, EventRow, MissingModelRow, SegmentRow
from flwr_gossip.server_free.schedules import AllActive, Chosen, Teleport
from flwr_gossip.server_free.simulation import Network, OnlineTrace
from flwr_gossip.server_free.support.logs import size_text
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch, serverless
from flwr_gossip.tools.report import page, read_all
from flwr_gossip.tools.report.activity import ABSENT, FAILED, IDLE, TRAINED, activity_of
from flwr_gossip.tools.report.graph import graph_of
from support.apps import Calls, Crash, play, quadratic_app
from support.flower_projects import Project
from support.report_pages import HOSTILE, page_of, rows_of, write_fedavg
from support.run_samples import sample_config, write_sample

JUMP = "only the last point is the global model"


def drawn(folder):
    (reading,) = read_all([folder])
    activity = activity_of(reading)
    return activity, graph_of(reading, activity)


def by_round(graph):
    return {round: set(one.edges) for one in graph.pictures for round in one.rounds}


def trained(activity):
    return {(node, column + 1) for node, column in np.argwhere(activity.cells[TRAINED]).tolist()}


def write(folder, plan, rows=(), total=24_000, segment=None, **changes):
    """Write a run that has followed ``plan``."""
    config = sample_config(plan.num_nodes, plan.num_rounds, None)
    config = replace(config, plan_json=plan.to_json(), num_slots=plan.num_slots, **changes)
    whole = SegmentRow(1, plan.num_rounds, 1.0, 1, bytes_between_clients=total, **segment or {})
    return write_sample(folder, config, [*rows, whole])


def gossip(spec, nodes=4, rounds=3):
    return Plan(from_spec(spec, nodes), AllActive(nodes), rounds)


def missing(round, holder, reader, kind="lost", reason="lost"):
    return MissingModelRow(MissingModel(round, holder, holder, reader, reader, kind, reason, ""))


@pytest.fixture
def fetched(monkeypatch):
    """The trained models that nodes have really read, with their readers."""
    found, received = set(), InProcessPeerClient._received

    def noted(self, id, answer):
        if id.kind == Kind.HALF_STEP and id.node != -1:
            found.add((id, self.context.node))
        return received(self, id, answer)

    monkeypatch.setattr(InProcessPeerClient, "_received", noted)
    return found


@pytest.mark.parametrize(
    ("kind", "arguments", "nodes", "rounds"),
    [
        (Gossip, ["ring"], 4, 3),
        (Gossip, ["one-peer-exponential"], 8, 2),  # the third phase has carried nothing
        (Gossip, ["torus:3x3"], 9, 2),
        (Gossip, ["random-regular:2"], 6, 3),
        (Teleportation, [4, "one-peer-exponential"], 6, 9),
    ],
)
@pytest.mark.slow
def test_edges_and_cells_are_those_of_the_run(kind, arguments, nodes, rounds, fetched, tmp_path):
    calls = Calls()
    result = play(kind(*arguments, folder=tmp_path), quadratic_app(calls), nodes, rounds)
    activity, graph = drawn(tmp_path)
    edges = {round: set() for round in range(1, rounds + 1)}
    for id, reader in fetched:
        slot = result.plan.slot(reader, min(id.round + 1, rounds))
        if slot != id.slot:
            edges[id.round].add((min(slot, id.slot), max(slot, id.slot)))
    assert by_round(graph) == edges
    assert trained(activity) == set(calls.trained)


@pytest.mark.usefixtures("no_charts")
@pytest.mark.slow
def test_the_page_draws_these_edges_and_cells(tmp_path):
    calls = Calls()
    strategy = Teleportation(3, "chain", evaluate_every=2, folder=tmp_path)
    play(strategy, quadratic_app(calls), 5, 6)
    _, graph = drawn(tmp_path)
    tree = page_of(tmp_path)
    topology, turns = tree.all("figure")
    circles = [one.inside[1].attributes for one in topology.all("g")]
    slots = {(float(one["cx"]), float(one["cy"])): slot for slot, one in enumerate(circles)}
    paths = "".join(path.attributes["d"] for path in topology.all("path"))
    curves = [[*map(float, re.split("[ Q]", one))] for one in paths.split("M")[1:]]
    ends = sorted((slots[*one[:2]], slots[*one[-2:]]) for one in curves)
    assert ends == [(0, 1), (1, 2)]
    assert re.findall(r"[\d.]+ k?B", topology.words()) == [size_text(graph.total)]
    cells = {
        (node, int(start) + step + 1)
        for node, lane in enumerate(turns.all("svg"))
        for path in lane.inside
        if path.attributes.get("stroke") == "var(--trained)"
        for start, length in re.findall(r"M(\d+) 0h(\d+)", path.attributes["d"])
        for step in range(int(length))
    }
    assert cells == set(calls.trained)
    assert JUMP in tree.words()


@pytest.mark.slow
def test_a_resumed_run_shows_all_its_rounds_and_its_crash(tmp_path):
    def crash(node, round):
        if (node, round) == (1, 2):
            raise Crash("no power")

    calls, saved = Calls(), tmp_path / "checkpoint"
    play(Gossip("ring", checkpoint=saved), quadratic_app(calls, before_train=crash), 4, 6)
    resumed = Gossip("ring", resume=saved, folder=tmp_path / "run")
    result = play(resumed, quadratic_app(calls), 4, 9)
    activity, graph = drawn(tmp_path / "run")
    assert trained(activity) == set(calls.trained)
    assert activity.cells[FAILED, 1, 1] == 1
    assert graph.total == pytest.approx(result.traffic.bytes_between_clients)


@pytest.mark.slow
def test_a_node_that_is_always_offline_has_no_edges(tmp_path):
    online = OnlineTrace({node: [(0, np.inf)] if node < 3 else [] for node in range(4)})
    grid = {"network": Network.lan(availability=online)}
    play(Gossip("ring", folder=tmp_path), quadratic_app(), 4, 5, grid=grid)
    activity, graph = drawn(tmp_path)
    assert {node for one in graph.pictures for edge in one.edges for node in edge} == {0, 1, 2}
    assert activity.cells[ABSENT].sum(axis=1).tolist() == [0, 0, 0, 5]


@pytest.mark.usefixtures("equal_lines", "no_charts")
@pytest.mark.slow
def test_an_exact_average_in_parts_joins_all_nodes(tmp_path):
    project = Project(4, 4, initial=[np.linspace(-1, 1, 40_000)], over_peers=True)
    result = project.start(serverless(FedAvg(), folder=tmp_path))
    _, graph = drawn(tmp_path)
    assert [len(one.edges) for one in graph.pictures] == [6]
    assert graph.total == result.traffic.bytes_between_clients
    assert JUMP not in page(read_all([tmp_path]))


@pytest.mark.parametrize(
    ("plan", "pictures"),
    [
        (
            gossip("one-peer-exponential", 4, 9),
            {"Rounds 1, 3, 5 and 2 more": 4, "Rounds 2, 4, 6 and 1 more": 2},
        ),
        (gossip("ring", 5).with_live(3, range(4)), {"Rounds 1 to 2": 5, "Round 3": 4}),
        (replace(gossip("ring", 40), average_every=3), {"Rounds 1 to 2": 40, "Round 3": 496}),
    ],
)
def test_a_changing_topology_is_drawn_round_by_round(plan, pictures, tmp_path):
    figure = page_of(write(tmp_path / "run", plan)).all("figure")[0]
    counts = [svg.inside[0].attributes["d"].count("M") for svg in figure.all("svg")]
    assert dict(zip((one.words() for one in figure.all("small")), counts, strict=True)) == pictures


def test_the_caption_says_what_the_pictures_leave_out(tmp_path):
    rows = [missing(t, *pair) for t in range(1, 11) for pair in ((t, t - 1), (t - 1, t))]
    rows.append(EndRow(10, 1.0, "finished", missing_left_out=1))
    words = page_of(write(tmp_path / "run", gossip("ring", 12, 10), rows)).words()
    assert "The rounds after 8 are not drawn" in words and "may have carried nothing" in words


def test_a_link_that_lost_all_models_is_not_drawn(tmp_path):
    rows = [missing(round, *pair) for round in (1, 2, 3) for pair in ((0, 1), (1, 0))]
    working = {"node_seconds": dict.fromkeys(range(4), 1.0)}
    activity, graph = drawn(write(tmp_path / "run", gossip("ring"), rows, segment=working))
    assert [one.edges for one in graph.pictures] == [[(0, 3), (1, 2), (2, 3)]]
    assert activity.cells[TRAINED].all()


def test_a_run_without_traffic_has_no_edges(tmp_path):
    run = write(tmp_path / "run", gossip("ring"), total=0)
    assert [one.edges for one in drawn(run)[1].pictures] == [[]]
    assert "No traffic between the nodes is recorded." in page_of(run).words()


def test_relayed_pairs_have_their_measured_bytes(tmp_path):
    relayed = {"relayed": [(0, 1, 100), (1, 0, 200), (0, 2, 300)]}
    run = write(tmp_path / "run", gossip("chain", 3), total=1000, segment=relayed)
    (table,) = (one for one in page_of(run).all("table") if one.words().startswith("pair"))
    assert dict(rows_of(table)) == {"node 0 and node 1": "300 B", "node 0 and node 2": "300 B"}


def test_nodes_that_join_later_or_sit_out_have_not_trained(tmp_path):
    plan = gossip("ring").with_newcomers([3]).with_live(3, range(5))
    rows = [missing(2, 0, 1, "failed", SITS_OUT)]
    activity, graph = drawn(write(tmp_path / "run", plan, rows))
    states = activity.cells.argmax(axis=0).tolist()
    assert (states[0], states[4]) == ([TRAINED, IDLE, TRAINED], [ABSENT, ABSENT, TRAINED])
    assert (3, 4) in by_round(graph)[3] - by_round(graph)[1]


def test_an_unfinished_run_is_drawn_as_far_as_its_plan_holds(tmp_path):
    absence = EventRow(Event(kind="absence", round=3, nodes=(1,), began=1.0))
    rows = [SegmentRow(1, 2, 1.0, 4, bytes_between_clients=800), absence]
    activity, graph = drawn(write(tmp_path / "a", gossip("ring", rounds=6), rows, status="running"))
    assert (activity.last, graph.total) == (2, 800)
    chosen = Plan(from_spec("complete", 2), Chosen(4, 2), 3)
    tree = page_of(write(tmp_path / "b", chosen, status="running"))
    assert not tree.all("figure") and "shown when the run has ended" in tree.words()


def test_names_of_sites_are_text(tmp_path):
    names = ("peer-name 'Oslo'", f"peer-name {HOSTILE!r}", "peer-name 'Bern'", "peer-name 'Graz'")
    tree = page_of(write(tmp_path / "run", gossip("ring"), nodes=names))
    texts = [one.text for one in tree.all("figure")[0].all("text")]
    assert "Oslo" in texts
    assert any("<script>" in text for text in texts)
    assert not tree.all("script")


@pytest.mark.usefixtures("no_charts")
def test_of_many_runs_two_are_open_and_those_with_a_server_have_no_graph(tmp_path):
    runs = [write(tmp_path / str(size), gossip("ring", size)) for size in range(4, 8)]
    tree = page_of(*runs, write_fedavg(tmp_path / "fedavg", 0.8))
    shown = ["open" in one.attributes for one in tree.all("details") if one.all("figure")]
    assert shown == [True, True, False, False]


@pytest.mark.parametrize(
    "plan",
    [
        gossip("one-peer-exponential", 1000, 1000),
        gossip("torus:25x40", 1000, 1000),
        Plan(from_spec("ring", 8), Teleport(1000, 8), 1000),
    ],
    ids=["exponential", "torus", "Teleportation"],
)
@pytest.mark.slow
def test_a_thousand_nodes_and_rounds_make_a_small_page(plan, tmp_path):
    run = write(tmp_path / "run", plan)
    activity, graph = drawn(run)
    assert activity.cells.shape == (4, 32, 100)
    assert activity.cells[TRAINED].sum() == plan.num_slots * 1000
    assert graph.total == pytest.approx(24_000)
    assert len(page(read_all([run]))) < 130_000


@pytest.mark.usefixtures("no_charts")
@pytest.mark.parametrize(
    ("kind", "arguments", "options", "jumps"),
    [
        (Gossip, ["ring"], {}, True),
        (Gossip, ["ring"], {"final_average": False}, False),
        (Gossip, ["ring"], {"evaluate_every": 9}, False),  # a single point
        (Gossip, ["complete"], {}, False),
        (Teleportation, [2, "ring"], {}, True),
        (TeleportationSearch, [], {"metric": "first", "maximize": False}, True),
    ],
)
@pytest.mark.slow
def test_the_jump_is_explained_if_there_is_one(kind, arguments, options, jumps, tmp_path):
    strategy = kind(*arguments, folder=tmp_path / "run", **{"evaluate_every": 2} | options)
    play(strategy, quadratic_app(), 5, 4)
    captions = [p.words() for p in page_of(tmp_path / "run").all("form")[0].all("p")]
    assert (JUMP in captions[0]) == jumps
