"""A run that is resumed after its ServerApp died gets the numbers of an uninterrupted one."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord

from flwr_gossip.addons.resume.server import saved_run
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, TeleportationSearch
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import Calls, Crash, initial, local_update, play, quadratic_app, to_vector
from support.reference import dense

pytestmark = pytest.mark.usefixtures("running_clock")

NODES, ROUNDS = 4, 7
CLOSE = {"rtol": 1e-12, "atol": 1e-12}
Make = Callable[..., Decentralized]


class Death(Exception):
    """The ServerApp dies."""


COMMON: dict[str, Any] = {"seed": 3, "evaluate_every": 3, "rounds_per_message": 3}


def gossip(**options: Any) -> Gossip:
    return Gossip("ring", **COMMON, **options)


def coded(**options: Any) -> Gossip:
    return Gossip("ring", codec="choco:block-int8", **COMMON, **options)


def teleportation(**options: Any) -> Teleportation:
    return Teleportation(2, "ring", **COMMON, **options)


def with_momentum(**options: Any) -> Teleportation:
    return Teleportation(2, "ring", momentum=0.9, **COMMON, **options)


def single(**options: Any) -> Teleportation:
    return Teleportation(1, "alone", algorithm="gradient-tracking", **COMMON, **options)


def diffusing(**options: Any) -> Gossip:
    return Gossip("ring", algorithm="exact-diffusion", **COMMON, **options)


def pushing(**options: Any) -> Gossip:
    return Gossip("chain", algorithm="push-sum", **COMMON, **options)


def dying(at: int | None) -> Callable[[int, ArrayRecord], MetricRecord]:
    """Return an evaluate_fn that dies when it is called after round ``at``."""

    def evaluate_fn(round: int, arrays: ArrayRecord) -> MetricRecord:
        if round == at:
            raise Death
        return MetricRecord({"first": float(to_vector(arrays)[0])})

    return evaluate_fn


def run(
    strategy: Decentralized,
    *,
    dies: int | None = None,
    evaluate_fn: Any = None,
    app: Any = None,
    arrays: ArrayRecord | None = None,
    nodes: int = NODES,
    rounds: int = ROUNDS,
    **grid: Any,
) -> GossipResult:
    """Run, by default with one thread per node."""
    grid = {"max_workers": nodes, **grid}
    app = quadratic_app() if app is None else app
    arrays = initial("float64") if arrays is None else arrays
    evaluate_fn = evaluate_fn or dying(dies)
    return play(strategy, app, nodes, rounds, arrays, grid=grid, evaluate_fn=evaluate_fn)


@cache
def unbroken_run(make: Make) -> GossipResult:
    """Return the result of a run that does not die. Tests share it, and must not change it."""
    return run(make())


@contextmanager
def peers(*stores: Path) -> Iterator[dict[str, Any]]:
    """Run a gRPC peer a node, and give what tells a grid's nodes of them."""
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(store=Store(folder))) for folder in stores]
        yield {"node_config": lambda node: {"gossip-peer": hosts[node].local_address}}


def check_same(result: GossipResult, unbroken: GossipResult, rounds: int = ROUNDS) -> None:
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(unbroken.arrays), **CLOSE)
    for name in (
        "train_metrics_clientapp",
        "evaluate_metrics_clientapp",
        "evaluate_metrics_serverapp",
    ):
        got, expected = getattr(result, name), getattr(unbroken, name)
        assert list(got) == list(expected), name
        for round, metrics in expected.items():
            assert dict(got[round]) == pytest.approx(dict(metrics), rel=1e-12), (name, round)
    assert result.consensus_distance == pytest.approx(unbroken.consensus_distance)
    assert not result.missing_models
    assert not result.failures
    assert (result.served_slots, result.served_round) == (unbroken.served_slots, rounds)
    assert result.plan is not None and unbroken.plan is not None
    assert result.plan.to_json() == unbroken.plan.to_json()


@pytest.mark.parametrize(
    ("make", "workers"),
    [
        (gossip, 1),
        (coded, 1),
        (teleportation, NODES),
        (with_momentum, 1),
        (single, 1),
        (diffusing, NODES),
        (pushing, NODES),
    ],
)
@pytest.mark.slow
def test_in_this_process(make: Make, workers: int, tmp_path: Path) -> None:
    with pytest.raises(Death):
        run(make(checkpoint=tmp_path), dies=6, max_workers=workers)
    calls = Calls()
    result = run(make(resume=tmp_path), app=quadratic_app(calls), max_workers=workers)
    check_same(result, unbroken_run(make))
    done = 5 if workers == 1 else 3  # one by one, a message carries a round
    assert min(round for _, round in calls.trained) == done + 1


@pytest.mark.slow
def test_a_large_graph_is_written_once(tmp_path: Path) -> None:
    graph = topologies.from_matrix(np.full((20, 20), 1 / 20))
    with pytest.raises(Death):
        run(
            Gossip(graph, checkpoint=tmp_path, fraction_evaluate=0),
            nodes=20,
            rounds=3,
            dies=3,
            max_workers=1,
        )
    assert (tmp_path / "run.jsonl").read_text().count("phases") == 1
    result = run(
        Gossip(graph, resume=tmp_path, fraction_evaluate=0), nodes=20, rounds=3, max_workers=1
    )
    assert result.plan is not None
    assert result.plan.topology.payload == graph.payload


@pytest.mark.slow
def test_one_death_after_another(tmp_path: Path) -> None:
    strategy, resumed = gossip(checkpoint=tmp_path), gossip(resume=tmp_path)
    for number, dies in enumerate((3, 9, 9)):
        with pytest.raises(Death):
            run(resumed if number else strategy, dies=dies, rounds=9)
    check_same(run(resumed, rounds=9), run(gossip(), rounds=9), 9)


@pytest.mark.parametrize(("make", "restarted"), [(coded, True), (with_momentum, False)])
@pytest.mark.slow
def test_with_a_peer_a_node(make: Make, restarted: bool, tmp_path: Path) -> None:
    unbroken = unbroken_run(make)
    folder, stores = tmp_path / "run", [tmp_path / str(node) for node in range(NODES)]
    with ExitStack() as stack:
        nodes = stack.enter_context(peers(*stores))
        with pytest.raises(Death):
            run(make(checkpoint=folder), dies=6, **nodes)
        if restarted:
            stack.close()
            nodes = stack.enter_context(peers(*stores))
        result = run(make(resume=str(folder)), **nodes)
    check_same(result, unbroken)


@pytest.mark.slow
def test_failures_in_rounds_that_are_repeated_do_not_count(tmp_path: Path) -> None:
    """A node failed in the last segment; the new run repeats those rounds."""
    folder, stores = tmp_path / "run", [tmp_path / str(node) for node in range(2)]
    options = {"fraction_evaluate": 0.0, "evaluate_every": 3, "rounds_per_message": 3}

    def before_train(node: int, round: int) -> None:
        if (node, round) == (1, 5):
            raise RuntimeError("no room")

    with peers(*stores) as nodes:
        with pytest.raises(Death):
            app = quadratic_app(before_train=before_train)
            run(Gossip("ring", checkpoint=folder, **options), dies=6, app=app, nodes=2, **nodes)
        result = run(Gossip("ring", resume=folder, **options), nodes=2, **nodes)
    check_same(result, run(Gossip("ring", **options), nodes=2))


@pytest.mark.slow
def test_losses_that_were_told_are_not_told_again(tmp_path: Path) -> None:
    """They are passed on with the mixed model, which the new run reads again."""

    def before_train(node: int, round: int) -> None:
        if (node, round) == (2, 2):
            raise RuntimeError("no room")

    folder, stores = tmp_path / "run", [tmp_path / str(node) for node in range(NODES)]
    app = quadratic_app(before_train=before_train)
    with peers(*stores) as nodes:
        with pytest.raises(Death):
            run(gossip(checkpoint=folder), dies=6, app=app, **nodes)
        missing = run(gossip(resume=folder), app=app, **nodes).missing_models
    assert sorted(one.reader for one in missing if one.round == 2) == [1, 2, 3]


@pytest.mark.slow
def test_a_peer_that_lost_its_models_is_a_loss_like_any_other(tmp_path: Path) -> None:
    folder, stores = tmp_path / "run", [tmp_path / str(node) for node in range(NODES)]
    with peers(*stores) as nodes, pytest.raises(Death):
        run(teleportation(checkpoint=folder), dies=6, **nodes)
    plan = teleportation().plan(NODES, ROUNDS)
    holder = plan.active(3)[0]
    stores[holder] = tmp_path / "empty"
    with peers(*stores) as nodes:
        result = run(teleportation(resume=folder), **nodes)
    assert not result.failures
    assert {(one.round, one.slot, one.holder, one.kind) for one in result.missing_models} == {
        (3, 0, holder, "dropped")
    }
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    expected = dense(plan, to_vector(initial("float64")), local_update, ROUNDS, missing)
    np.testing.assert_allclose(to_vector(result.arrays), expected.mean(axis=0), **CLOSE)


@pytest.mark.slow
def test_without_any_model_left_it_does_not_begin_again(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    with peers(*(tmp_path / str(node) for node in range(2))) as nodes, pytest.raises(Death):
        run(gossip(checkpoint=folder), dies=6, nodes=2, **nodes)
    with peers(*(tmp_path / f"new-{node}" for node in range(2))) as nodes:
        for _ in range(2):
            with pytest.raises(CheckpointError, match=r"no model of round 3 at .* 100 % of the"):
                run(gossip(resume=folder), nodes=2, **nodes)
    with peers(*(tmp_path / str(node) for node in range(2))) as nodes:
        check_same(run(gossip(resume=folder), nodes=2, **nodes), run(gossip(), nodes=2))


@pytest.mark.slow
def test_an_older_run_that_is_still_alive_does_no_harm(tmp_path: Path) -> None:
    """Some peers meet only the new run, because their nodes were not active in the older one."""
    folder, copy = tmp_path / "run", tmp_path / "copy"
    size = {"nodes": 5, "rounds": 12}

    def overtaken(round: int, arrays: ArrayRecord) -> MetricRecord:
        if round == 6:
            shutil.copytree(folder, copy)
            with pytest.raises(Death):
                run(single(resume=copy, fraction_evaluate=0.0), dies=12, **size, **nodes)
        return dying(None)(round, arrays)

    with peers(*(tmp_path / str(node) for node in range(5))) as nodes:
        older = single(checkpoint=folder, fraction_evaluate=0.0)
        with pytest.raises(NoNodesLeft, match="another run has taken up"):
            run(older, evaluate_fn=overtaken, **size, **nodes)
        result = run(single(resume=copy, fraction_evaluate=0.0), **size, **nodes)
    check_same(result, run(single(fraction_evaluate=0.0), **size), 12)


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock", "patient_fetches")
def test_nodes_that_do_not_come_back_are_absent(tmp_path: Path) -> None:
    """The nodes have names. Only two of them and their peers are still running."""
    folder, stores = tmp_path / "run", [tmp_path / str(node) for node in range(3)]

    def named(hosts: dict[str, Any], *names: str) -> dict[str, Any]:
        config = hosts["node_config"]
        numbers = {"ada": 0, "bob": 1, "cy": 2}
        return {
            "node_config": lambda node: {
                **config(numbers[names[node]]),
                "peer-name": names[node],
                "num-partitions": -1,
            }
        }

    options = {"evaluate_every": 2, "fraction_evaluate": 0.0, "peer_timeout": 5.0}
    with peers(*stores) as hosts:
        with pytest.raises(Death):
            three = named(hosts, "bob", "ada", "cy")
            app = partitioned({0: 1, 1: 0, 2: 2})
            run(Gossip("ring", checkpoint=folder, **options), dies=4, app=app, nodes=3, **three)
        two = named(hosts, "cy", "ada")
        strategy = Gossip("ring", resume=folder, join_timeout=5.0, **options)
        result = run(strategy, nodes=2, rounds=6, app=partitioned({0: 2, 1: 0}), **two)
    assert result.plan is not None
    assert result.plan.live == ((1, (0, 1, 2)), (3, (0, 2)))
    assert list(result.failures) == [1]
    assert result.failures[1][0] == "not ready when the run was resumed after round 2"
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 6, missing(result))
    served = expected[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), served, **CLOSE)


@pytest.mark.slow
def test_a_resume_does_not_wait_for_a_node_that_was_gone(tmp_path: Path, monkeypatch) -> None:
    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise Crash

    app = quadratic_app(before_train=crash)
    run(gossip(checkpoint=tmp_path), app=app, rounds=2, max_workers=1)
    reassemble = Mock(wraps=saved_run.reassemble)
    monkeypatch.setattr(saved_run, "reassemble", reassemble)
    result = run(gossip(resume=tmp_path), max_workers=1)
    _, _, awaited, *_ = reassemble.call_args.args
    assert awaited == {0, 2, 3}
    assert 1 in result.served_slots  # it is there after all, and returns


def missing(result: GossipResult) -> set[tuple[int, int, int]]:
    return {(one.reader_slot, one.round, one.slot) for one in result.missing_models}


def partitioned(node_of: dict[int, int]) -> Any:
    """Return an app whose data partition i is that of node ``node_of[i]``."""
    return quadratic_app(update=lambda z, i, t: local_update(z, node_of[i], t))


@pytest.mark.slow
def test_a_finished_run_gives_its_result_without_any_node(tmp_path: Path) -> None:
    unbroken = run(gossip(checkpoint=tmp_path))
    calls = Calls()
    result = run(gossip(resume=tmp_path), app=quadratic_app(calls))
    check_same(result, unbroken)
    assert not calls.trained
    assert result.traffic == unbroken.traffic


@pytest.mark.slow
def test_a_finished_run_may_go_on_for_more_rounds(tmp_path: Path) -> None:
    # Without the mean, which replaces the evaluation of what would be the last round.
    run(gossip(checkpoint=tmp_path, final_average=False), rounds=6)
    resumed = run(gossip(resume=tmp_path, final_average=False))
    check_same(resumed, run(gossip(final_average=False)))


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the checkpoint of a run that died after round 7."""
    folder = tmp_path_factory.mktemp("interrupted")
    with pytest.raises(Death):
        run(gossip(checkpoint=folder), dies=7)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"strategy": Gossip("complete", seed=3)}, r"topology is 'complete', .* run with 'ring'"),
        ({"strategy": Gossip("ring", seed=4)}, r"seed is 4, .* run with 3\. Resume it"),
        ({"strategy": Gossip("ring", seed=3, codec="fp16")}, "codec is 'fp16', .*'none'"),
        ({"strategy": Gossip("ring", seed=3, travelling=["m"])}, r"travelling is \['m'\], .*\[\]"),
        ({"strategy": Teleportation(2, "ring", seed=3)}, "strategy is 'Teleportation', .*'Gossip'"),
        ({"nodes": 3}, r"num-partitions of partition-id 0 is 3, .* run with 4, of 4 nodes"),
        ({"rounds": 5}, "num_rounds is 5, .* a run that has completed 6"),
        ({"arrays": initial("float32")}, "expected shape .* and dtype float64.*Resume it"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_a_changed_setting_is_refused_and_named(
    changed: dict[str, Any], says: str, interrupted: Path, tmp_path: Path
) -> None:
    shutil.copytree(interrupted, tmp_path, dirs_exist_ok=True)
    before = (tmp_path / "run.jsonl").read_bytes()
    options = {"strategy": gossip(), **changed}
    options["strategy"].settings = Gossip(
        resume=tmp_path,
        seed=options["strategy"].settings.seed,
        codec=options["strategy"].settings.codec,
        travelling=options["strategy"].settings.travelling,
    ).settings
    with pytest.raises(CheckpointError, match=says):
        run(**options)
    assert (tmp_path / "run.jsonl").read_bytes() == before


@pytest.mark.slow
def test_a_new_run_does_not_write_over_an_earlier_one(tmp_path: Path) -> None:
    run(gossip(checkpoint=tmp_path), rounds=2)
    with pytest.raises(CheckpointError, match=r"has a run up to round 2\. Continue it with"):
        run(gossip(checkpoint=tmp_path), rounds=2)


@pytest.mark.slow
def test_resuming_a_run_folder_names_its_checkpoint(tmp_path: Path) -> None:
    run(gossip(checkpoint=True, folder=tmp_path / "run"), rounds=1)
    with pytest.raises(CheckpointError, match=r"earlier run, .*/run/checkpoints\.$"):
        run(gossip(resume=tmp_path / "run"))


def test_folders_that_are_no_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=r"resume is '.*/none', which has no checkpoint"):
        run(gossip(resume=tmp_path / "none"))
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match=r"checkpoint is '.*/file', which cannot be used"):
        run(gossip(checkpoint=tmp_path / "file"))
    with pytest.raises(PlanError, match="leave checkpoint out"):
        gossip(resume=tmp_path, checkpoint=tmp_path / "other")
    with pytest.raises(PlanError, match="a search writes no checkpoints"):
        TeleportationSearch(checkpoint=tmp_path)
    assert gossip(resume="").settings.resume == ""


@pytest.mark.slow
def test_a_record_that_was_cut_off_costs_its_segment(tmp_path: Path) -> None:
    """Died while the second record was written: the peer has the models of round 3 still."""
    with pytest.raises(Death):
        run(gossip(checkpoint=tmp_path), dies=6)
    journal = tmp_path / "run.jsonl"
    content = journal.read_bytes()
    head, *_, third, _ = content.splitlines(keepends=True)  # each segment begins with its order
    journal.write_bytes(content + third.replace(b'"last":3', b'"last":6')[:-30])
    check_same(run(gossip(resume=tmp_path)), unbroken_run(gossip))
    journal.write_bytes(head.replace(b'"ring', b'"king') + third)
    with pytest.raises(CheckpointError, match="damaged at line 1: its CRC-32 differs"):
        run(gossip(resume=tmp_path))


KILLED = """
import os, signal, sys
from support.apps import initial, play, quadratic_app
from flwr_gossip.strategies import Gossip

def evaluate_fn(round, arrays):
    if round == 6:
        os.kill(os.getpid(), signal.SIGKILL)

strategy = Gossip("ring", seed=3, evaluate_every=3, rounds_per_message=3, checkpoint=sys.argv[1])
play(strategy, quadratic_app(), 4, 7, initial("float64"), grid={"max_workers": 4},
     evaluate_fn=evaluate_fn)
"""


@pytest.mark.slow
def test_a_process_that_is_killed(tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", KILLED, str(tmp_path)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=250)
    assert done.returncode == -9, done.stderr
    result, unbroken = run(gossip(resume=tmp_path)), run(gossip())
    for round in (0, 3):  # the killed run's evaluate_fn gave no metrics
        del unbroken.evaluate_metrics_serverapp[round]
    check_same(result, unbroken)
