"""A reported epsilon covers all that has left a node, and no node's budget takes over the model."""

from __future__ import annotations

import logging
import secrets
import subprocess
import sys
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr import serverapp
from flwr.app import Context, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import LocalDpMod as LegacyLocalDpMod
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod

from flwr_gossip.addons.privacy.client.budget import Release, total_epsilon
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import GossipError, NoNodesLeft
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, TeleportationSearch
from flwr_gossip.tools.report import page, read_all
from support.apps import over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("running_clock", "no_charts")

counted = pytest.mark.skipif(
    not hasattr(serverapp, "RdpAccountant"), reason="Flower counts privacy from 1.39 on"
)
OPACUS = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
Arrays = dict[str, Any]
Train = Callable[[Arrays, int, int], Arrays]


def local_dp() -> LocalDpMod:
    return LocalDpMod(1.0, 2.0, 1.0, 1e-5)


def step(model: Arrays, node: int, round: int) -> Arrays:
    return {name: array + 0.1 for name, array in model.items()}


def app_of(
    train: Train = step,
    mods: Sequence[Any] = (),
    metrics: Callable[[int, int], dict[str, Any]] = lambda node, round: {},
) -> ClientApp:
    app = ClientApp(mods=[gossip_mod])

    @app.train(mods=list(mods))
    def _train(msg: Message, ctxt: Context) -> Message:
        where = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        arrays = to_record(train(from_record(msg.content["arrays"]), *where))
        reported = MetricRecord({"num-examples": 1, **metrics(*where)})
        return Message(RecordDict({"arrays": arrays, "metrics": reported}), reply_to=msg)

    @app.evaluate()
    def _evaluate(msg: Message, ctxt: Context) -> Message:
        reported = MetricRecord({"num-examples": 1, "loss": 1.0})
        return Message(RecordDict({"metrics": reported}), reply_to=msg)

    return app


def legacy_app(train: Train, names: Sequence[str], *parameters: float) -> ClientApp:
    class Client(NumPyClient):
        def fit(self, parameters: Any, config: Any) -> Any:
            trained = train(dict(zip(names, parameters, strict=True)), 0, 0)
            return [np.asarray(array) for array in trained.values()], 1, {}

    mods = [gossip_mod, LegacyLocalDpMod(*parameters)]
    return ClientApp(lambda context: Client().to_client(), mods=mods)


def run(app: ClientApp, rounds: int, nodes: int = 2, **options: Any) -> GossipResult:
    return play(Gossip(**options), app, nodes, rounds, to_record({"w": np.zeros(nodes)}))


def once(
    train: Train, model: Arrays, legacy: bool, epsilon: float, norm: float = 1.0, **options: Any
) -> Arrays:
    """Return what a single node publishes after one round with ``LocalDpMod``."""
    mod = norm, 2 * norm, epsilon, 1e-5
    app = legacy_app(train, list(model), *mod) if legacy else app_of(train, [LocalDpMod(*mod)])
    result = play(Gossip(fraction_evaluate=0, **options), app, 1, 1, to_record(model))
    assert not result.failures
    return from_record(result.arrays)


class Lossy(InProcessGrid):
    """Loses the replies with the metric "lost", as if the client was killed after publishing."""

    def pull_messages(self, message_ids: Any) -> list[Message]:
        replies = list(super().pull_messages(message_ids))
        for place, reply in enumerate(replies):
            if reply.has_content() and reply.content.get("metrics", {}).get("lost") == [1]:
                replies[place] = Message(Error(0, "killed"), metadata=reply.metadata)
        return replies


def opacus_epsilon(rounds: int, rate: float = 0.05, steps: int = 20) -> float:
    pytest.importorskip("opacus")
    return total_epsilon("Opacus", {Release(1.0, rate, steps, 1e-5): rounds})


both_apis = pytest.mark.parametrize("legacy", [False, True], ids=["messages", "NumPyClient"])


# ----- LocalDpMod


@pytest.mark.slow
@both_apis
def test_a_seed_in_the_train_function_does_not_repeat_the_noise(legacy: bool) -> None:
    def train(model: Arrays, node: int, round: int) -> Arrays:
        np.random.seed(42)  # noqa: NPY002
        return step(model, node, round)

    one, other = (once(train, {"w": np.zeros(5000)}, legacy, 1.0)["w"] for _ in range(2))
    assert np.std(one - other) == pytest.approx(9.69 * 2**0.5, rel=0.1)


@both_apis
@pytest.mark.parametrize(
    ("start", "change"),
    [(np.zeros(()), 1e3), (np.zeros(1, "complex64"), 1e3j), (np.zeros((1, 1), "float16"), 1e3)],
    ids=["scalar", "imaginary part", "half precision"],
)
@pytest.mark.filterwarnings("ignore:overflow encountered")  # in Flower's own clipping
@pytest.mark.slow
def test_every_number_is_clipped_and_gets_noise(
    start: np.ndarray, change: complex, legacy: bool
) -> None:
    def train(model: Arrays, node: int, round: int) -> Arrays:
        return {name: array + change for name, array in model.items()}

    model = {f"x{i}": start for i in range(100)}
    published = once(train, model, legacy, epsilon=1000.0)
    assert {(a.shape, a.dtype) for a in published.values()} == {(start.shape, start.dtype)}
    values = (np.array(list(published.values()), complex) * 1e3 / change).real
    assert values.mean() == pytest.approx(0.1, abs=0.01)  # together they have the norm 1
    assert values.std() == pytest.approx(0.00969, rel=0.5)


@both_apis
def test_arrays_that_take_no_noise_do_not_carry_the_training(
    legacy: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def train(model: Arrays, node: int, round: int) -> Arrays:
        return {"w": model["w"] + 1e-3, "n": 7, "seen": [1, 0], "own": model["own"] + 1}

    model = {"w": np.zeros(2), "n": 0, "seen": np.zeros(2, int), "own": np.zeros(1, int)}
    published = once(train, model, legacy, 1.0, 100.0, private=["own"])
    assert published["n"] == 0 and not published["seen"].any()
    (warning,) = (line for line in caplog.messages if "cannot add noise" in line)
    assert ("to 1, 2, so" if legacy else "to n, seen, so") in warning


@pytest.mark.slow
@counted
def test_the_mod_of_a_numpy_client_is_counted_like_the_other() -> None:
    options: dict[str, Any] = {"max_epsilon": 2.0, "fraction_evaluate": 0}
    result = run(legacy_app(step, ["w"], 1.0, 2.0, 1.0, 1e-5), 9, **options)
    assert result.served_round == 5
    assert result.epsilon == run(app_of(mods=[local_dp()]), 9, **options).epsilon


@pytest.mark.slow
@counted
def test_a_subclass_that_leaves_out_a_round_has_no_finite_epsilon() -> None:
    class WarmUp(LocalDpMod):
        def __call__(self, msg: Message, ctxt: Context, call_next: Any) -> Message:
            if msg.content["config"]["server-round"] == 1:
                return call_next(msg, ctxt)
            return super().__call__(msg, ctxt, call_next)

    assert run(app_of(mods=[WarmUp(1, 2, 1, 1e-5)]), 2).epsilon == {"LocalDpMod": {0: inf, 1: inf}}


def test_a_travelling_record_is_refused_by_the_name_of_the_option() -> None:
    def with_optimizer(msg: Message, ctxt: Context, call_next: Any) -> Message:
        reply = call_next(msg, ctxt)
        reply.content["adam"] = to_record({"m": np.ones(2)})
        return reply

    with pytest.raises(GossipError, match="travelling has 'adam', but LocalDpMod"):
        run(app_of(mods=[local_dp(), with_optimizer]), 2, travelling=["adam"])


# ----- rounds that no count covers


@pytest.mark.parametrize(
    ("plain", "workers"), [({1}, 1), ({3}, 3), ({4}, 1), ({1, 2, 3, 4}, 3)], ids=str
)
@pytest.mark.slow
def test_a_round_without_noise_leaves_no_finite_epsilon(
    plain: set[int], workers: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    expected = {"Opacus": pytest.approx({0: opacus_epsilon(4), 1: inf, 2: opacus_epsilon(4)})}
    app = app_of(metrics=lambda node, round: {} if node == 1 and round in plain else OPACUS)
    strategy = Gossip(folder=tmp_path / "run", rounds_per_message=4)
    result = play(strategy, app, 3, 4, to_record({"w": np.zeros(2)}), grid={"max_workers": workers})
    assert result.epsilon == expected
    assert read_all([tmp_path / "run"])[0].epsilon == expected
    assert sum("node 1: no finite epsilon" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("plain", [1, 3], ids=["before the first count", "after it"])
@pytest.mark.slow
def test_a_resumed_run_remembers_rounds_without_noise(plain: int, tmp_path: Path) -> None:
    pytest.importorskip("opacus")
    app = app_of(metrics=lambda node, round: {} if round == plain else OPACUS)
    run(app, plain, checkpoint=tmp_path)
    assert run(app, 5, resume=tmp_path).epsilon == {"Opacus": {0: inf, 1: inf}}


@pytest.mark.parametrize(("returns", "limit"), [(False, None), (False, 50.0), (True, None)])
@pytest.mark.slow
def test_a_node_that_does_not_report_may_have_trained(returns: bool, limit: float | None) -> None:
    whole, trained = opacus_epsilon(10), []

    def metrics(node: int, round: int) -> dict[str, Any]:
        trained.append(node)
        return OPACUS | {"lost": int((node, round) == (1, 2 if returns else 10))}

    app = app_of(metrics=metrics)
    with Lossy(app, 2, progress=False) as grid:
        result = Gossip(max_epsilon=limit).start(grid, to_record({"w": np.zeros(2)}), 10)
    expected = opacus_epsilon(trained.count(1)) if returns else limit or inf
    assert list(result.failures) == [1]
    assert result.epsilon == {"Opacus": pytest.approx({0: whole, 1: expected})}


@pytest.mark.parametrize("plain", [1, 2], ids=["before the first count", "after it"])
@pytest.mark.parametrize("mechanism", ["Opacus", pytest.param("LocalDpMod", marks=counted)])
@pytest.mark.slow
def test_a_round_without_noise_is_known_without_its_report(mechanism: str, plain: int) -> None:
    pytest.importorskip("opacus")

    class Skips(LocalDpMod):
        def __call__(self, msg: Message, ctxt: Context, call_next: Any) -> Message:
            where = ctxt.node_config["partition-id"], msg.content["config"]["server-round"]
            if where == (1, plain):
                return call_next(msg, ctxt)
            return super().__call__(msg, ctxt, call_next)

    noise, mods = (OPACUS, []) if mechanism == "Opacus" else ({}, [Skips(1, 2, 1, 1e-5)])
    app = app_of(step, mods, lambda *where: {"lost": 1} if where == (1, plain) else noise)
    with Lossy(app, 2, progress=False) as grid:
        result = Gossip().start(grid, to_record({"w": np.zeros(2)}), 10)
    assert result.privacy[1].rounds and not result.privacy[1].is_silent  # it has come back
    assert result.epsilon[mechanism][0] < result.epsilon[mechanism][1] == inf


@pytest.mark.slow
def test_a_silent_node_gets_its_epsilon_back_in_a_resumed_run(tmp_path: Path) -> None:
    pytest.importorskip("opacus")
    trained, start = [], to_record({"w": np.zeros(2)})

    def metrics(node: int, round: int) -> dict[str, Any]:
        trained.append(node)
        return OPACUS | {"lost": int((node, round) == (1, 2))}

    app = app_of(metrics=metrics)
    with Lossy(app, 2, progress=False) as grid:
        assert Gossip(checkpoint=tmp_path).start(grid, start, 2).epsilon["Opacus"][1] == inf
    epsilon = run(app, 4, resume=tmp_path).epsilon["Opacus"][1]
    assert epsilon == pytest.approx(opacus_epsilon(trained.count(1)))


@pytest.mark.slow
@pytest.mark.parametrize("empty", [1, 2])
def test_a_round_without_examples_publishes_nothing(empty: int) -> None:
    expected = {0: opacus_epsilon(3), 1: opacus_epsilon(2)}
    app = app_of(metrics=lambda *where: {"num-examples": 0} if where == (1, empty) else OPACUS)
    assert run(app, 3, weighting="examples").epsilon == {"Opacus": pytest.approx(expected)}


@pytest.mark.slow
def test_a_cross_site_comparison_is_counted(tmp_path: Path) -> None:
    app = app_of(metrics=lambda *_: OPACUS)
    expected = 2 * opacus_epsilon(3)
    result = run(app, 3, compare="cross-site", folder=tmp_path / "run")
    assert result.epsilon == {"Opacus": pytest.approx({0: expected, 1: expected})}
    assert result.privacy[0].delta == {"Opacus": 2e-5}
    assert "inf (Opacus)" in page(read_all([tmp_path / "run"]))


@pytest.mark.slow
def test_nothing_leaves_a_node_that_trains_alone() -> None:
    """Node 1 has less budget than the others, and ends its own training first."""
    app = app_of(metrics=lambda node, _: OPACUS | {"dp-steps": 40 if node == 1 else 20})
    result = run(app, 6, nodes=4, compare="alone", max_epsilon=opacus_epsilon(6) + 1e-6)
    assert result.alone is not None
    assert result.consensus_distance and not result.alone.consensus_distance
    assert result.alone.traffic.bytes_between_clients == 0
    assert result.epsilon["Opacus"] == pytest.approx(dict.fromkeys(range(4), opacus_epsilon(6)))


@pytest.mark.slow
def test_the_folder_of_a_search_has_no_finite_epsilon(tmp_path: Path) -> None:
    pytest.importorskip("opacus")
    search = TeleportationSearch(folder=tmp_path / "run")
    result = play(search, app_of(metrics=lambda *_: OPACUS), 2, 2, to_record({"w": np.zeros(2)}))
    assert result.epsilon == {}
    readings = read_all([tmp_path / "run"])
    assert {value for one in readings for value in one.epsilon["Opacus"].values()} == {inf}


# ----- Opacus


@pytest.mark.slow
@pytest.mark.parametrize("where", ["before the run", "in the train function"])
def test_the_noise_of_opacus_is_fresh_or_not_counted(where: str) -> None:
    expected, drawn = opacus_epsilon(2), []
    import torch

    def train(model: Arrays, node: int, round: int) -> Arrays:
        if where == "in the train function":
            torch.manual_seed(round)
        drawn.append(float(torch.randn(())))
        return model

    for _ in range(2):
        torch.manual_seed(0)
        epsilon = run(app_of(train, metrics=lambda *_: OPACUS), 2).epsilon["Opacus"]
    if where == "before the run":
        assert drawn[1:4] != drawn[5:]
        assert epsilon == pytest.approx({0: expected, 1: expected})
    else:
        assert epsilon == {0: inf, 1: inf}


@pytest.mark.parametrize(
    ("function", "is_renewed", "is_initialized"),
    [
        ("manual_seed", False, False),
        ("manual_seed", True, True),
        ("manual_seed_all", False, True),
        ("manual_seed_all", True, False),
    ],
)
@pytest.mark.slow
def test_a_seed_of_cuda_alone_is_noticed(
    function: str, is_renewed: bool, is_initialized: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = opacus_epsilon(2)
    import torch

    gpu = torch.Generator()  # stands in for that of a GPU
    torch.seed()
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: is_initialized)
    monkeypatch.setattr(torch.cuda, "default_generators", (gpu,))
    monkeypatch.setattr(torch.cuda.random, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda.random, "device_count", lambda: 1)

    def train(model: Arrays, node: int, round: int) -> Arrays:
        getattr(torch.cuda, function)(42)
        if is_renewed:
            torch.seed()
        torch.randn((), generator=gpu)
        return model

    value = expected if is_renewed else inf
    epsilon = run(app_of(train, metrics=lambda *_: OPACUS), 2).epsilon
    assert epsilon == {"Opacus": pytest.approx({0: value, 1: value})}


@pytest.mark.parametrize("seed", ["small", "default", "large", "global", "fresh"])
@pytest.mark.slow
def test_seeded_opacus_has_no_epsilon_and_cannot_keep_a_maximum(
    seed: str, caplog: pytest.LogCaptureFixture
) -> None:
    expected, large = opacus_epsilon(2), secrets.randbits(62) + 2**32
    import torch
    from opacus.optimizers import DPOptimizer

    def train(model: Arrays, node: int, round: int) -> Arrays:
        generator = torch.Generator()
        if seed == "global":
            generator = torch.manual_seed(0)
        elif seed == "fresh":
            generator.seed()
        elif seed != "default":
            generator.manual_seed(large if seed == "large" else 10 * round + node)
        weights: Any = torch.nn.Parameter(torch.tensor(model["w"]))
        weights.grad_sample = torch.ones(1, 2, dtype=weights.dtype)
        DPOptimizer(
            torch.optim.SGD([weights], lr=0.1),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
            expected_batch_size=1,
            generator=None if seed == "global" else generator,
        ).step()
        return {"w": weights.detach().numpy()}

    app = app_of(train, metrics=lambda *_: OPACUS)
    value = expected if seed == "fresh" else inf
    assert run(app, 2).epsilon == {"Opacus": pytest.approx({0: value, 1: value})}
    assert caplog.text.count("has a fixed seed") == (seed != "fresh")
    if seed == "fresh":
        assert not run(app, 2, max_epsilon=50.0).failures
    else:
        with pytest.raises(NoNodesLeft, match=r"max_epsilon is 50, but .* fixed seed"):
            run(app, 2, max_epsilon=50.0)


@pytest.mark.parametrize("metrics", [OPACUS, {}], ids=["counted", "uncounted"])
@pytest.mark.slow
def test_a_real_site_publishes_no_model_with_seeded_noise(metrics: dict[str, Any]) -> None:
    import torch
    from opacus.optimizers import DPOptimizer

    def train(model: Arrays, node: int, round: int) -> Arrays:
        weights: Any = torch.nn.Parameter(torch.tensor(model["w"]))
        weights.grad_sample = torch.ones(1, 2, dtype=weights.dtype)
        DPOptimizer(
            torch.optim.SGD([weights], lr=0.1),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
            expected_batch_size=1,
            generator=torch.Generator().manual_seed(node),
        ).step()
        return {"w": weights.detach().numpy()}

    app, arrays = app_of(train, metrics=lambda *_: metrics), to_record({"w": np.zeros(2)})
    with peers(2) as hosts, pytest.raises(NoNodesLeft, match=r"not published, .* fixed seed"):
        play(Gossip(), app, 2, 2, arrays, grid=over_grpc(hosts))


def draws_of_opacus(seed: int, has_generator: bool = False) -> tuple[list[int], list[float]]:
    """Return the first batch and the first noise, each drawn right after a seed."""
    import torch
    from opacus.optimizers import DPOptimizer
    from opacus.utils.uniform_sampler import UniformWithReplacementSampler

    own = torch.Generator() if has_generator else None
    weights: Any = torch.nn.Parameter(torch.zeros(4))
    weights.grad_sample = torch.zeros(1, 4)
    sampler = UniformWithReplacementSampler(num_samples=99, sample_rate=0.5, generator=own)
    sgd = torch.optim.SGD([weights], lr=1.0)
    optimizer = DPOptimizer(
        sgd, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=1, generator=own
    )
    (own or torch).manual_seed(seed)
    batch = next(iter(sampler))
    (own or torch).manual_seed(seed)
    optimizer.step()
    return batch, weights.tolist()


def check_that_no_seed_repeats_opacus(has_generator: bool) -> None:
    drawn = {}

    def train(model: Arrays, node: int, round: int) -> Arrays:
        import torch

        seed = torch.seed()
        drawn[seed % 2**32] = draws_of_opacus(seed, has_generator)
        return model

    epsilon = run(app_of(train, metrics=lambda *_: OPACUS), 2).epsilon["Opacus"]
    assert epsilon == pytest.approx(dict.fromkeys(range(2), opacus_epsilon(2)))
    for seed, (batch, noise) in drawn.items():
        guess = draws_of_opacus(seed, has_generator)
        assert guess == draws_of_opacus(seed, has_generator)
        assert batch != guess[0] and noise != guess[1]
    sys.modules["torch"].seed()


@pytest.mark.slow
@pytest.mark.parametrize("has_generator", [False, True])
def test_32_bits_give_neither_the_noise_nor_the_batches(has_generator: bool) -> None:
    pytest.importorskip("opacus")
    check_that_no_seed_repeats_opacus(has_generator)


@pytest.mark.slow
def test_the_training_that_imports_opacus_has_secret_noise_too() -> None:
    pytest.importorskip("opacus")
    program = f"""
import runpy, sys
sys.path[:] = {sys.path!r}
check = runpy.run_path({__file__!r})["check_that_no_seed_repeats_opacus"]
assert "opacus" not in sys.modules
check(False)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(("drop_last", "steps"), [(False, 2), (True, 3), (False, 4)])
@pytest.mark.slow
def test_batch_size_by_examples_is_at_least_the_rate_of_opacus(
    drop_last: bool, steps: int, caplog: pytest.LogCaptureFixture
) -> None:
    opacus = pytest.importorskip("opacus.data_loader")
    from torch.utils.data import DataLoader

    loader = DataLoader([(0.0,)] * 250, batch_size=64, drop_last=drop_last)
    rate = opacus.DPDataLoader.from_data_loader(loader).sample_rate
    metrics = OPACUS | {"dp-sample-rate": 64 / 250, "dp-steps": steps}
    epsilon = run(app_of(metrics=lambda *_: metrics), 2).epsilon["Opacus"][0]
    assert epsilon == opacus_epsilon(2, 1 / 3, steps) >= opacus_epsilon(2, rate, steps)
    assert sum("1 / len(loader)" in line for line in caplog.messages) == 1


# ----- the end of a run


def towards_own_data(model: Arrays, node: int, round: int) -> Arrays:
    """Entry i of the model is the share of node i's data in it."""
    return {"w": model["w"] - 0.3 * (model["w"] - np.eye(len(model["w"]))[node])}


@pytest.mark.parametrize(("large", "workers"), [({3}, 1), ({2, 3}, 4)], ids=str)
@pytest.mark.slow
def test_the_nodes_with_the_larger_budgets_do_not_take_over(
    large: set[int], workers: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    options: dict[str, Any] = {"max_epsilon": opacus_epsilon(12) + 1e-6, "rounds_per_message": 50}
    app = app_of(
        towards_own_data, metrics=lambda node, _: OPACUS | {"dp-steps": 5 if node in large else 20}
    )
    for how in ("checkpoint", "resume"):
        strategy = Gossip(**options, **{how: tmp_path})
        with caplog.at_level(logging.INFO):
            start = to_record({"w": np.zeros(4)})
            result = play(strategy, app, 4, 100, start, grid={"max_workers": workers})
        assert result.served_round == 12
        np.testing.assert_allclose(result.arrays["w"].numpy(), 0.25, atol=0.01)
    assert caplog.text.count("only while 75 % of the nodes have a budget") == 1
    assert "forgets" not in caplog.text


@pytest.mark.slow
def test_a_node_that_stops_before_the_others_is_named(caplog: pytest.LogCaptureFixture) -> None:
    app = app_of(metrics=lambda node, _: OPACUS | {"dp-steps": 20 if node == 1 else 5})
    result = run(app, 6, nodes=4, max_epsilon=opacus_epsilon(3) + 1e-6)
    assert (result.served_round, result.without_budget) == (6, {1})
    (warning,) = (line for line in caplog.messages if "forgets" in line)
    assert warning.startswith("node 1: no privacy budget left")


@pytest.mark.parametrize("ends_with_first", [False, True])
@pytest.mark.slow
def test_the_shares_if_one_budget_ends_early(ends_with_first: bool) -> None:
    app = app_of(towards_own_data, metrics=lambda node, _: OPACUS | {"dp-steps": 5 if node else 20})
    strategy = Gossip(max_epsilon=opacus_epsilon(10) + 1e-6, rounds_per_message=1)
    stop = (lambda _, result: bool(result.without_budget)) if ends_with_first else None
    result = play(strategy, app, 4, 100, to_record({"w": np.zeros(4)}), should_stop=stop)
    shares = [1 / 4] * 4 if ends_with_first else [0, 1 / 3, 1 / 3, 1 / 3]
    np.testing.assert_allclose(result.arrays["w"].numpy(), shares, atol=0.01)


@pytest.mark.slow
def test_teleportation_ends_within_a_long_segment() -> None:
    strategy = Teleportation(1, max_epsilon=opacus_epsilon(3) + 1e-6, rounds_per_message=50)
    app = app_of(metrics=lambda *_: OPACUS)
    result = play(strategy, app, 8, 100, to_record({"w": np.zeros(2)}), grid={"max_workers": 8})
    assert len(result.without_budget) == 3


@pytest.mark.slow
def test_a_budget_below_one_round_is_named(caplog: pytest.LogCaptureFixture) -> None:
    cost = opacus_epsilon(1)
    run(app_of(metrics=lambda *_: OPACUS), 3, max_epsilon=0.5)
    assert caplog.text.count(f"one round costs epsilon {cost:.3g} and max_epsilon is 0.5") == 1


@pytest.mark.parametrize("sensitivity", [0.0, 1e-9])
def test_flowers_mod_clips_a_model_that_has_integers_and_bools(sensitivity: float) -> None:
    def train(model: Arrays, node: int, round: int) -> Arrays:
        assert (model["mask"].tolist(), model["ids"].tolist()) == ([True, False], [3, 4])
        return model | {"w": model["w"] + 5, "bn.num_batches_tracked": np.array(7 + round)}

    others = {"mask": np.array([True, False]), "ids": np.array([3, 4])}
    start = to_record({"w": np.zeros(1), "bn.num_batches_tracked": np.array(7), **others})
    with InProcessGrid(app_of(train, [LocalDpMod(1.0, sensitivity, 1.0, 1e-5)]), 2) as grid:
        result = Gossip().start(grid, start, 2)
    model = from_record(result.arrays)
    assert not result.failures and model["w"] == pytest.approx([2.0], abs=1e-6)
    assert model["bn.num_batches_tracked"] == (7 if sensitivity else 9)
    assert all(np.array_equal(model[name], array) for name, array in others.items())


def test_a_subclass_that_changes_a_record_in_place_keeps_that_change() -> None:
    class Zeroes(LocalDpMod):
        def __call__(self, msg: Message, ctxt: Context, call_next: Any) -> Message:
            reply = call_next(msg, ctxt)
            reply.content["arrays"]["w"] = to_record({"w": np.zeros(1)})["w"]
            return reply

    app = app_of(lambda model, *_: model | {"w": model["w"] + 5}, [Zeroes(1.0, 2.0, 1.0, 1e-5)])
    with InProcessGrid(app, 2) as grid:
        result = Gossip().start(grid, to_record({"w": np.ones(1), "ids": np.array([3])}), 1)
    assert [array.tolist() for array in from_record(result.arrays).values()] == [[0.0], [3]]
