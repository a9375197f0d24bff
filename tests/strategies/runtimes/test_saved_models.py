"""Sites save the final model: ``PeerHost(save_models=...)`` and ``flwr-gossip models``.

The clients are threads, and everything between them goes through gRPC peers, as in a deployment.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from safetensors import safe_open
from safetensors.numpy import load_file, save_file
from typer.testing import CliRunner

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.mean import MeanExchange
from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.flower_internals import empty_run
from flwr_gossip.server_free.peers import late_models
from flwr_gossip.server_free.peers.server import store
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.runs import saved_models
from flwr_gossip.server_free.runs.saved_models import ModelInfo, list_models
from flwr_gossip.server_free.simulation import in_process
from flwr_gossip.server_free.support.repeats import MAX_REPEATS
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.cli.app import app as cli
from flwr_gossip.tools.cli.flags import PeerOptions
from support.apps import (
    Crash,
    by_flower,
    initial,
    local_update,
    over_grpc,
    play,
    quadratic_app,
    to_vector,
)
from support.patience import wait_until
from support.reference import dense

pytestmark = pytest.mark.usefixtures("whole_segments", "running_clock", "patient_probes")

ROUNDS = 2
MANY = 10
"""Some of these nodes are idle in a round of ``Teleportation``. Each probes all others, so the
cost of a run grows with the square of this number."""


def train_and_save(
    strategy: Decentralized,
    folder: Path,
    nodes: int = 5,
    app: ClientApp | None = None,
    dtype: str = "float64",
    before_train: Callable[[Sequence[PeerHost], int, int], None] = lambda hosts, node, round: None,
    late: int | None = None,
    rounds: int = ROUNDS,
    **start: Any,
) -> GossipResult:
    """Run with a peer for each node; node i saves its models in ``folder/i``.

    At the end, wait until the node ``late`` has one too.
    """
    with ExitStack() as stack:
        hosts = [
            stack.enter_context(PeerHost(save_models=str(folder / str(node))))
            for node in range(nodes)
        ]
        app = app or quadratic_app(before_train=lambda *at: before_train(hosts, *at))
        result = play(strategy, app, nodes, rounds, initial(dtype), grid=over_grpc(hosts), **start)
        while late is not None and late not in saved(folder):
            time.sleep(0.05)
        return result


def saved(folder: Path) -> dict[int, tuple[Path, ModelInfo]]:
    """Return node -> the only model that it has saved."""
    found = {}
    for own in folder.iterdir():
        if models := list_models(own):
            ((path, info),) = models.items()
            found[int(own.name)] = path, info
    return found


@pytest.mark.slow
@pytest.mark.parametrize("evaluate_fn", [None, lambda *_: None], ids=["unread", "read"])
@pytest.mark.parametrize("codec", ["update:int8", "bf16"])
def test_sites_with_counters_of_their_own_save_the_results(codec, evaluate_fn, tmp_path):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        size = 1 + context.node_config["partition-id"]
        arrays = {name: one.numpy() + size for name, one in message.content["arrays"].items()}
        content = {"arrays": record(arrays), "metrics": MetricRecord({"num-examples": size})}
        return Message(RecordDict(content), reply_to=message)

    def record(arrays):
        return ArrayRecord({name: Array(np.asarray(one)) for name, one in arrays.items()})

    class Logging(FedAvg):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    start = record({"w": np.zeros(100, np.float32), "bn.num_batches_tracked": 0})
    with ExitStack() as stack:
        folders = [tmp_path / str(node) for node in range(3)]
        hosts = [stack.enter_context(PeerHost(save_models=str(one))) for one in folders]
        strategy = serverless(Logging(fraction_evaluate=0.0), codec=codec)
        result = play(strategy, app, 3, 3, start, grid=over_grpc(hosts), evaluate_fn=evaluate_fn)
    assert [info.digest for _, info in saved(tmp_path).values()] == [result.digest] * 3


@pytest.mark.parametrize(
    ("strategy", "nodes", "dtype"),
    [
        (Gossip("ring", fraction_evaluate=0.0), 5, "float16"),
        (Teleportation(3, "ring", fraction_evaluate=0.2, peer_timeout=60.0), MANY, "float32"),
    ],
    ids=["none evaluates", "some evaluate"],
)
@pytest.mark.slow
def test_all_sites_save_the_same_model(
    strategy: Decentralized, nodes: int, dtype: str, tmp_path: Path
) -> None:
    result = train_and_save(strategy, tmp_path, nodes, dtype=dtype)
    assert result.plan is not None
    expected = dense(result.plan, to_vector(initial(dtype)), local_update, ROUNDS).mean(axis=0)
    close = 10 * float(np.finfo(dtype).eps)
    models = saved(tmp_path)
    assert models.keys() == set(range(nodes))
    for path, info in models.values():
        assert (info.digest, info.round) == (result.digest, ROUNDS)
        model = load_file(path)
        assert content_digest(model) == result.digest
        ordered = np.concatenate([model[name].ravel() for name in initial()])
        np.testing.assert_allclose(ordered, expected, rtol=close, atol=close)
    evaluated = sum("first" in info.metrics for _, info in models.values())
    assert evaluated == round(strategy.settings.fraction_evaluate * nodes)


@pytest.mark.slow
@pytest.mark.parametrize("fraction_evaluate", [0.0, 1.0])
def test_all_sites_save_the_bits_of_a_strategys_mean(tmp_path: Path, fraction_evaluate) -> None:
    strategy = serverless(FedAvg(fraction_evaluate=fraction_evaluate))
    result = train_and_save(strategy, tmp_path, 3, evaluate_fn=lambda round, arrays: None)
    digests = {node: info.digest for node, (_, info) in saved(tmp_path).items()}
    assert digests == dict.fromkeys(range(3), result.digest)


@pytest.mark.usefixtures("patient_fetches")
def test_a_dead_node_does_not_keep_it_from_others(tmp_path: Path) -> None:
    def stop(hosts: Sequence[PeerHost], node: int, round: int) -> None:
        if (node, round) == (2, 2):
            hosts[2].stop()

    strategy = Gossip("ring", rounds_per_message=3, peer_timeout=5.0)
    result = train_and_save(strategy, tmp_path, before_train=stop, rounds=3)
    assert list(result.failures) == [2]
    assert {node: info.digest for node, (_, info) in saved(tmp_path).items()} == dict.fromkeys(
        (0, 1, 3, 4), result.digest
    )


@pytest.mark.slow
def test_a_node_that_comes_back_during_the_last_rounds_gets_it(tmp_path: Path) -> None:
    def fail(hosts: Sequence[PeerHost], node: int, round: int) -> None:
        if (node, round) == (2, 1):
            raise Crash("out of memory")

    strategy = Gossip("ring", rounds_per_message=3)
    result = train_and_save(strategy, tmp_path, before_train=fail, rounds=6)
    assert result.plan is not None and 2 not in result.plan.active(6)
    assert saved(tmp_path)[2][1].digest == result.digest


@pytest.mark.slow
def test_a_node_that_is_away_at_the_end_gets_it_from_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(hosts: Sequence[PeerHost], node: int, round: int) -> None:
        if (node, round) == (2, 2):
            monkeypatch.setattr(late_models, "IDLE_S", 0.1)
            raise Crash("out of memory")

    strategy = Gossip("ring", rounds_per_message=3, private=["b"])
    result = train_and_save(strategy, tmp_path, before_train=fail, late=2, rounds=3)
    models = saved(tmp_path)
    assert [info.digest for _, info in models.values()] == [result.digest] * 5
    assert load_file(models[0][0]).keys() - load_file(models[2][0]).keys() == {"b"}
    assert not list(tmp_path.glob(f"*/*{late_models.SUFFIX}"))


@pytest.mark.parametrize(
    ("strategy", "nodes", "carrier"),
    [
        (Gossip("ring", rounds_per_message=2), 7, nullcontext),
        (Teleportation(7, "ring", rounds_per_message=2, peer_timeout=30.0), MANY, by_flower),
    ],
    ids=["gossip", "teleportation"],
)
@pytest.mark.slow
def test_all_live_nodes_save_the_mean_after_failures(
    strategy: Decentralized, nodes: int, carrier: Callable[[], Any], tmp_path: Path
) -> None:
    """One node fails in the first round and returns, and the peer of another one dies."""
    plan = strategy.plan(nodes, 6)
    returns, dies = plan.active(1)[0], plan.active(1)[4]  # they exchange no models then

    def fail(hosts: Sequence[PeerHost], node: int, round: int) -> None:
        if (node, round) == (returns, 1):
            raise Crash("out of memory")
        if (node, round) == (dies, 1):
            hosts[dies].stop()

    with carrier():
        result = train_and_save(strategy, tmp_path, nodes, before_train=fail, rounds=6)
    assert result.failures.keys() == {returns, dies}
    models = saved(tmp_path)
    assert models.keys() == set(range(nodes)) - {dies}
    assert {info.digest for _, info in models.values()} == {result.digest}
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 6, missing)
    mean = expected[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), mean, rtol=1e-12, atol=1e-12)


@pytest.mark.slow
def test_a_node_cannot_pass_on_another_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    offer = MeanExchange.offer_final

    def lie(self: MeanExchange, model: Model, about: Mapping[str, str]) -> None:
        offer(self, {name: array + 1 for name, array in model.items()}, about)

    monkeypatch.setattr(MeanExchange, "offer_final", lie)
    result = train_and_save(Gossip("ring"), tmp_path)
    assert [info.digest for _, info in saved(tmp_path).values()] == [result.digest] * 5
    assert "no global model from node 1: its digest is not" in caplog.text


@pytest.mark.slow
def test_a_full_disk_is_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(saved_models, "write_atomic", full)
    result = train_and_save(Gossip("ring"), tmp_path)
    assert not result.failures
    assert result.evaluate_metrics_clientapp[ROUNDS]
    # These sites share one log, in which the same line is not repeated.
    assert caplog.text.count("gossip: the final model could not be saved: ") == MAX_REPEATS
    for node in range(5):  # in the ServerApp's log
        said = f"(partition-id {node}): the final model could not be saved there: No space left"
        assert caplog.text.count(said) == 1


@pytest.mark.slow
def test_a_disk_that_is_nearly_full_is_a_warning_in_both_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def usage(folder: Path) -> SimpleNamespace:
        return SimpleNamespace(free=900 if folder.name == "1" else 10**9)

    monkeypatch.setattr(saved_models.shutil, "disk_usage", usage)
    train_and_save(Gossip("ring"), tmp_path, 2)
    assert len(saved(tmp_path)) == 2
    said = "the disk for final models has only 900 B left"
    assert caplog.text.count(said) == 2
    assert f"node 1 (partition-id 1): {said}" in caplog.text


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.slow
def test_a_full_store_is_in_the_serverapps_log_once_and_only_while_it_is_full(
    ordered: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def write(path: Path, *arguments: Any, **options: Any) -> None:
        if is_full and path.is_relative_to(tmp_path / "1"):
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(store, "write_atomic", write)
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(store=store.Store(tmp_path / n))) for n in "01"]
        for is_full in (True, False):
            caplog.clear()
            strategy = serverless(FedAvg()) if ordered else Gossip(rounds_per_message=2)
            on_round = (lambda round, result: None) if ordered else None
            play(strategy, quadratic_app(), 2, 6, grid=over_grpc(hosts), on_round=on_round)
            hosts[1].mailbox.trainings.disk.flush()
            lines = [line for line in caplog.messages if "cannot write to its store" in line]
            assert [line.partition(":")[0] for line in lines] == is_full * [
                "node 1 (partition-id 1)"
            ]


def test_with_default_options_each_site_saves_it_where_the_command_looks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", "")
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "flwr")
    options = [*[PeerOptions("127.0.0.1:0")] * 2, PeerOptions("127.0.0.1:0", save_models="own")]
    with ExitStack() as stack:
        peers = [stack.enter_context(one.host()).local_address for one in options]
        grid = {"max_workers": 3, "node_config": lambda node: {"gossip-peer": peers[node]}}
        result = play(Gossip("ring"), quadratic_app(), 3, 2, grid=grid)
    found = list_models(tmp_path / "gossip" / "models")
    assert sorted(path.stem[-6:] for path in found) == ["node-0", "node-1"]
    assert [path.stem[-6:] for path in list_models(tmp_path / "own")] == ["node-2"]
    shown = CliRunner().invoke(cli, ["models"]).output
    for path, info in found.items():
        assert info.digest == result.digest
        assert f"saved the final model, digest {result.digest[:12]}: {path}" in caplog.text
        assert str(path) in shown


@pytest.mark.slow
def test_a_site_saves_its_own_private_layers(tmp_path: Path) -> None:
    result = train_and_save(Gossip("ring", private=["b"]), tmp_path, 3)
    models = saved(tmp_path)
    assert {info.digest for _, info in models.values()} == {result.digest}
    first, *others = (load_file(path) for path, _ in models.values())
    for other in others:
        np.testing.assert_array_equal(first["w"], other["w"])
        assert not np.allclose(first["b"], other["b"])


@pytest.mark.slow
def test_a_peer_does_not_replace_the_file_that_has_the_private_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a client has saved the model without the ServerApp, its peer still awaits it."""
    monkeypatch.setattr("flwr_gossip.clients.last_model.awaited_path", lambda *_: tmp_path / "none")
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(save_models=str(tmp_path / one))) for one in "01"]
        play(Gossip("complete", private=["b"]), quadratic_app(), 2, 2, grid=over_grpc(hosts))
        assert list(tmp_path.glob(f"*/*{late_models.SUFFIX}"))
        monkeypatch.setattr(late_models, "IDLE_S", 0.1)
        wait_until(lambda: not list(tmp_path.glob(f"*/*{late_models.SUFFIX}")))
    assert ["b" in load_file(path) for path in list_models(tmp_path)] == [True, True]


@pytest.mark.slow
def test_an_app_needs_no_evaluate_function(tmp_path: Path) -> None:
    app = ClientApp(mods=[gossip_mod])
    app.train()(lambda msg, ctxt: quadratic_app(mods=[])(msg, ctxt))
    result = train_and_save(Gossip("ring"), tmp_path, 3, app=app)
    assert not result.failures
    assert [info.digest for _, info in saved(tmp_path).values()] == [result.digest] * 3


@pytest.mark.parametrize("final_average", [True, False])
@pytest.mark.slow
def test_a_run_that_stops_early_saves_its_last_model(final_average: bool, tmp_path: Path) -> None:
    strategy = Gossip("chain", final_average=final_average, evaluate_every=2)
    result = train_and_save(
        strategy, tmp_path, 3, rounds=6, should_stop=lambda round, result: round == 4
    )
    infos = [info for _, info in saved(tmp_path).values()]
    assert [info.round for info in infos] == [4] * 3
    assert len({info.digest for info in infos} | {result.digest}) == (1 if final_average else 4)


def test_no_model_of_another_run_and_no_copy_is_deleted(tmp_path: Path) -> None:
    info = ModelInfo("Gossip", "", 1, "")  # all in the same second
    infos = [replace(info, digest=str(number)) for number in range(8)]
    paths = [saved_models.save_model(tmp_path, 3, {"w": np.ones(2)}, one) for one in infos]
    (tmp_path / "kept").mkdir()
    copies = [tmp_path / "best-node-3.safetensors", tmp_path / "kept" / paths[0].name]
    for copy in copies:
        copy.write_bytes(paths[0].read_bytes())
    saved_models.save_model(tmp_path, 3, {"w": np.ones(2)}, infos[0])
    assert all(copy.exists() for copy in copies)
    assert sorted(one.digest for one in list_models(tmp_path).values()) == [*"0001234567"]


def test_a_model_that_is_saved_again_replaces_the_first_file(tmp_path: Path) -> None:
    """A slow evaluation can end after the peer has saved the model for its client."""
    first = ModelInfo("Gossip", "77", 9, "digest", training="a")
    second = replace(first, metrics={"loss": 0.5}, saved=first.saved + timedelta(minutes=6))
    for info in (first, second, replace(first, run="78", training="b")):
        saved_models.save_model(tmp_path, 3, {"w": np.ones(2)}, info)
    found = list_models(tmp_path).values()
    assert {(info.run, *info.metrics) for info in found} == {("77", "loss"), ("78",)}


@pytest.mark.slow
def test_a_resumed_run_replaces_the_model_of_the_killed_one_and_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another training may have the same digest, which leaves out private layers."""

    def kill(round: int, result: GossipResult) -> None:
        if round == 3:
            raise KeyboardInterrupt

    def train(run_id: int, on_round: Any = None, **options: Any) -> set[str]:
        monkeypatch.setattr(in_process, "empty_run", lambda _, config: empty_run(run_id, config))
        with pytest.raises(KeyboardInterrupt) if on_round else nullcontext():
            strategy = Gossip("ring", **options)
            play(strategy, quadratic_app(), 3, 3, grid=over_grpc(hosts), on_round=on_round)
        found = list_models(tmp_path / "0").values()
        assert len({info.digest for info in found}) == 1
        return {info.run for info in found}

    with ExitStack() as stack:
        folders = [str(tmp_path / str(node)) for node in range(3)]
        hosts = [stack.enter_context(PeerHost(save_models=one)) for one in folders]
        assert train(50) == {"50"}
        assert train(77, kill, checkpoint=tmp_path / "checkpoint") == {"50", "77"}
        assert train(78, resume=tmp_path / "checkpoint") == {"50", "78"}


@pytest.mark.slow
def test_the_command_lists_them_beside_those_of_run_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "flwr")
    result = train_and_save(Gossip("ring", folder=tmp_path / "run" / "0"), tmp_path / "sites", 2)
    short = result.digest[:12]
    assert f"The final model has the digest {short}." in caplog.text
    for folder, metrics in (("run", "first-min"), ("sites/0", "first ")):
        shown = CliRunner().invoke(cli, ["models", str(tmp_path / folder)])
        assert shown.exit_code == 0
        assert f"digest {short}  Gossip" in shown.output and f"round {ROUNDS}\n" in shown.output
        assert metrics in shown.output
    (tmp_path / "sites/1/damaged.safetensors").write_bytes(b"\x00" * 20)
    assert len(list_models(tmp_path / "sites" / "1")) == 1
    nothing = CliRunner().invoke(cli, ["models", str(tmp_path)])
    assert nothing.exit_code == 2


def test_the_folder_is_checked_when_the_peer_starts(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match=r"save_models is '.*file', which cannot be used"):
        PeerHost(save_models=str(tmp_path / "file"))


def test_a_file_states_the_format_of_accelerate_and_older_ones_are_listed(tmp_path: Path) -> None:
    model = {"w": np.ones(2)}
    path = saved_models.save_model(tmp_path, 0, model, ModelInfo("Gossip", "1", 1, "new"))
    with safe_open(path, framework="numpy") as file:
        assert file.metadata()["format"] == "pt"
    save_file(model, tmp_path / "a.safetensors", ModelInfo("Gossip", "2", 1, "old").to_metadata())
    assert {info.digest for info in list_models(tmp_path).values()} == {"new", "old"}
