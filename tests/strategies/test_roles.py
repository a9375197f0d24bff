"""Arrays that are no plain weights come through every algorithm and codec as through FedAvg."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.algorithms import Algorithm, State
from flwr_gossip.server_free.algorithms.registry import ALGORITHMS
from flwr_gossip.server_free.arrays.models import same_bits
from flwr_gossip.server_free.arrays.roles import Role, find_roles
from flwr_gossip.server_free.errors import ModelError, NoNodesLeft, PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.planning.codec_choice import _safe_codecs
from support.apps import over_grpc, peers

pytestmark = pytest.mark.usefixtures("early_parts", "equal_lines")

Arrays = dict[str, np.ndarray]
Update = Callable[[Arrays, int, int], Arrays]

NODES = 3  # thirds do not add up exactly
QUIET: dict[str, Any] = {"folder": "", "fraction_evaluate": 0.0}


@dataclass(frozen=True)
class Decaying(Algorithm):
    """An algorithm of a user, which knows nothing of roles."""

    own = ("last",)

    def init(self, model: Any) -> State:
        return State(model, own={"last": model})

    def before_training(self, state: State) -> tuple[Any, Any]:
        return state.model, state.model

    def after_training(self, trained: Any, kept: Any) -> State:
        return State(0.99 * (kept + 1.5 * (trained - kept)), own={"last": trained})


def app_of(update: Update, record: str = "") -> ClientApp:
    """Return an app that trains with ``update``; arrays named ``RECORD/...`` travel beside it."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        model = from_record(msg.content["arrays"])
        if record in msg.content:
            model |= from_record(msg.content[record])
        round = msg.content["config"]["server-round"]
        trained = update(model, int(context.node_config["partition-id"]), round)
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if record:
            beside = [name for name in trained if name.startswith(f"{record}/")]
            content[record] = to_record({name: trained.pop(name) for name in beside})
        content["arrays"] = to_record(trained)
        return Message(content, reply_to=msg)

    return app


@contextmanager
def grid_of(app: ClientApp, deployed: bool) -> Iterator[InProcessGrid]:
    with (
        peers(NODES if deployed else 0) as hosts,
        InProcessGrid(app, NODES, **(over_grpc(hosts) if deployed else {})) as grid,
    ):
        yield grid


def final(
    strategy: Any, update: Update, initial: Arrays, rounds: int, deployed: bool = False
) -> Arrays:
    travelling = getattr(getattr(strategy, "settings", None), "travelling", ())
    with grid_of(app_of(update, *travelling), deployed) as grid:
        return from_record(strategy.start(grid, to_record(initial), rounds).arrays)


def normal(*shape: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=shape).astype("f4")


ZEROS, ONES, MATRIX = np.zeros(4, "f4"), np.ones(4, "f4"), normal(4, 4)
SIGNED = np.array([1, -2, 3, 0.5], "f4")
POSITIVE = np.abs(SIGNED)


@pytest.mark.parametrize(
    ("arrays", "expected"),
    [
        ([MATRIX, SIGNED, ONES, ZEROS, ZEROS, ONES, np.array(0), MATRIX], "wwwwsscw"),  # PyTorch
        ([MATRIX, POSITIVE, SIGNED, POSITIVE, POSITIVE, np.array(8.0)], "wwwssc"),  # after FedAvg
        ([MATRIX, ZEROS, ONES, ZEROS, ZEROS, ONES, MATRIX, ZEROS], "wwwwssww"),  # Keras
        ([ZEROS, ONES, ZEROS, ONES, ZEROS, MATRIX], "sswwww"),  # Flax
        ([*[ZEROS, ZEROS, ONES, ONES] * 2, ZEROS, MATRIX], "wswswswsww"),  # Flax NNX
        ([MATRIX, SIGNED, ONES, ZEROS, ONES, ZEROS, MATRIX], "wwwwwww"),  # two LayerNorms
        ([MATRIX.astype("i1"), np.array([True, False]), np.array([3])], "wcw"),
    ],
)
def test_the_roles_in_a_list(arrays: list[np.ndarray], expected: str) -> None:
    roles = find_roles({str(place): one for place, one in enumerate(arrays)}, {})
    assert "".join(role[0] for role in roles.found.values()) == expected


@pytest.mark.parametrize(
    ("name", "array", "role"),
    [
        ("bn/moving_variance:0", ONES, Role.STATISTICS),
        ("batch_stats/BatchNorm_0/mean", ZEROS, Role.STATISTICS),
        ("scaler.var_", ZEROS, Role.STATISTICS),
        ("observer.min_val", np.array(np.inf, "f4"), Role.STATISTICS),
        ("log_var", ZEROS, Role.WEIGHTS),
        ("fc_var.weight", POSITIVE, Role.WEIGHTS),
        ("fc.weight.exp_avg_sq", ZEROS, Role.OPTIMIZER),
        ("bn.num_batches_tracked", np.array(4.0), Role.COUNTERS),
        ("state_proj.weight", MATRIX.astype("i1"), Role.WEIGHTS),
        ("centroids", MATRIX.astype("i4"), Role.WEIGHTS),
        ("counts", np.arange(4), Role.WEIGHTS),
        ("steps", np.array(4), Role.COUNTERS),
        ("mask", np.array([0, np.finfo("f2").min], "f2"), Role.CONSTANTS),
    ],
)
def test_the_role_of_a_named_array(name: str, array: np.ndarray, role: Role) -> None:
    assert find_roles({name: array}, {}).found == {name: role}


@pytest.mark.parametrize("form", ["bn/{}", "bn/{}/value", "['bn']['{}'].value"])
def test_the_names_of_flax_nnx(form: str) -> None:
    layer = {"bias": ZEROS, "mean": ZEROS, "scale": ONES, "var": ONES}
    roles = find_roles({form.format(name): array for name, array in layer.items()}, {})
    assert "".join(role[0] for role in roles.found.values()) == "wsws"


VARIANCES = np.logspace(-9, 0, 300).astype("f4")
MIXED_BAG = {
    "w": np.zeros(13_000, "f4"),  # large enough to be averaged in parts
    "embedding": normal(300),
    "frozen": normal(300, seed=1) * (normal(300, seed=2) > 0),  # pruned, so that it has -0.0
    "late": normal(300, seed=3),
    "causal": np.triu(np.full((9, 9), -np.inf, "f4"), 1),
    "lowest": np.triu(np.full((9, 9), np.finfo("f4").min, "f4"), 1),
    "bn.running_var": np.ones(300, "f4"),
    "spread": np.ones(300, "f4"),  # a variance that nothing reveals
    "observer.min_val": np.array(np.inf, "f4"),
    "spectrum": np.zeros(300, "c8"),
    "steps": np.array(0),
    "head": normal(300),
}


def train_the_bag(model: Arrays, node: int, round: int) -> Arrays:
    assert min(model["bn.running_var"].min(), model["spread"].min()) > 0
    for name in ("frozen", "causal", "lowest", *["late"] * (round <= 4)):
        assert same_bits(model[name], MIXED_BAG[name]), name
    tied = model["head"] + 0.1 * normal(300, seed=node)
    return model | {
        "w": 0.9 * model["w"] + np.float32(node),
        "embedding": tied,
        "head": tied,
        "late": model["late"] + np.float32(round >= 4),
        "bn.running_var": 0.1 * model["bn.running_var"] + VARIANCES * (1 + node),
        "spread": 0.1 * model["spread"] + VARIANCES * (1 + node),
        "observer.min_val": np.minimum(model["observer.min_val"], np.float32(-1 - node)),
        "spectrum": model["spectrum"] + np.complex64(node * 1j),
        "steps": model["steps"] + 1,
    }


@pytest.mark.parametrize(
    ("options", "deployed"),
    [
        ({}, False),
        ({"codec": "bf16", "weighting": "examples"}, False),
        ({"momentum": 0.9, "codec": "fp16"}, False),
        ({"momentum": 0.9, "codec": "bf16", "num_active": 3}, False),
        ({"algorithm": "exact-diffusion", "codec": "choco:block-int8"}, False),
        ({"algorithm": "gradient-tracking", "codec": "block-int8:lossy"}, False),
        ({"algorithm": Decaying(), "codec": "choco:bf16"}, False),
        ({"codec": "block-int8:lossy", "rounds_per_message": 4}, True),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.slow
def test_each_role_is_respected(options: dict[str, Any], deployed: bool) -> None:
    kind = Teleportation if "num_active" in options else Gossip
    found = final(
        kind(topology="complete", **options, **QUIET), train_the_bag, MIXED_BAG, 6, deployed
    )
    right = MIXED_BAG
    for round in range(1, 7):
        trained = [train_the_bag(right, node, round) for node in range(NODES)]
        changed = ("bn.running_var", "observer.min_val")
        right = right | {name: np.mean([one[name] for one in trained], 0) for name in changed}
        right["late"] = trained[0]["late"]
    for name in ("frozen", "causal", "lowest"):
        assert same_bits(found[name], MIXED_BAG[name])
    for name in changed:
        np.testing.assert_allclose(found[name], right[name], rtol=1e-5)
    assert same_bits(found["embedding"], found["head"])
    assert found["steps"] == 6
    assert found["spread"].min() > 0
    assert (found["late"] - MIXED_BAG["late"]).min() > 2.5
    assert found["spectrum"].imag.min() > 5.5


def test_robust_mixing_measures_models_with_infinities() -> None:
    with InProcessGrid(app_of(train_the_bag), 4) as grid:
        result = Gossip("complete", robust=1, **QUIET).start(grid, to_record(MIXED_BAG), 3)
    found = from_record(result.arrays)
    assert all(same_bits(found[name], MIXED_BAG[name]) for name in ("causal", "lowest", "frozen"))
    assert not result.failures and not result.missing_models
    assert found["w"].min() > 1


@pytest.mark.slow
@pytest.mark.usefixtures("no_small_arrays")
def test_rounding_errors_do_not_add_up_in_an_algorithm() -> None:
    optima = normal(256) + 0.5 * normal(NODES, 256, seed=1)

    def update(model: Arrays, node: int, round: int) -> Arrays:
        return {"w": model["w"] - 0.05 * (model["w"] - optima[node])}

    def error(name: str) -> float:
        strategy = Gossip("ring", algorithm=name, codec="block-int8:lossy", **QUIET)
        found = final(strategy, update, {"w": optima.mean(0)}, 40)
        return float(np.std(found["w"] - optima.mean(0)))

    plain = error("d-sgd")
    for algorithm in ("momentum", "exact-diffusion", "gradient-tracking"):
        assert error(algorithm) < 1.15 * plain, algorithm


@pytest.mark.parametrize("codec", ["fp16", "block-int8:lossy", "choco:block-int8"])
def test_the_state_of_an_optimizer_keeps_its_small_numbers(codec: str) -> None:
    def update(model: Arrays, node: int, round: int) -> Arrays:
        if round > 1:
            np.testing.assert_allclose(model["adam/v"], VARIANCES, rtol=0.2)
            assert model["adam/step"] == pytest.approx(4000 + round, abs=0.01)
        step = np.array(4001 + round, "f4")
        return {"w": model["w"] + 1, "adam/v": VARIANCES, "adam/step": step}

    strategy = Gossip("ring", codec=codec, travelling=["adam"], **QUIET)
    np.testing.assert_allclose(final(strategy, update, {"w": ZEROS}, 3)["w"], 3, rtol=0.01)


@pytest.mark.parametrize("deployed", [False, True])
@pytest.mark.slow
def test_integer_weights_are_averaged(deployed: bool) -> None:
    def update(model: Arrays, node: int, round: int) -> Arrays:
        return model | {"levels": model["levels"] + np.int8(5 * node), "w": model["w"] + 1}

    initial = {"levels": np.zeros((2, 2), "i1"), "w": np.zeros(13_000, "f4")}
    initial["table"] = np.array([2**62 + 1, 3])
    found = final(Gossip("complete", **QUIET), update, initial, 3, deployed)
    np.testing.assert_allclose(found["levels"], 15)
    assert same_bits(found["table"], initial["table"])


def test_the_log_states_the_roles_and_the_user_corrects_them(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def update(model: Arrays, node: int, round: int) -> Arrays:
        return {name: array + 1 for name, array in model.items()}

    caplog.set_level(logging.INFO, "flwr")
    strategy = Gossip(momentum=0.9, roles={"*": "statistics", "*.running_mean": "weights"}, **QUIET)
    found = final(strategy, update, {"a.running_mean": ZEROS, "centre": ZEROS}, 3)
    assert caplog.text.count("Roles of the arrays: 1 array of weights; statistics: centre\n") == 1
    np.testing.assert_allclose(found["centre"], 3, rtol=1e-6)
    assert found["a.running_mean"].min() > 3.1


def test_mistakes_in_the_option() -> None:
    with pytest.raises(
        PlanError, match=r"roles must be a dict that maps names .*, got {'w': 'buffer'}"
    ):
        Gossip(roles={"w": "buffer"})
    with pytest.raises(PlanError, match="roles has 'v', which matches no array"):
        find_roles({"w": ZEROS}, {"v": "weights"})
    with pytest.raises(ModelError, match="infinite values in 'causal'"):
        find_roles(MIXED_BAG, {"*": "weights"})


def test_only_the_infinities_of_the_initial_arrays_are_valid() -> None:
    roles = find_roles(MIXED_BAG, {})
    for name, value in [("causal", np.inf), ("causal", np.nan), ("w", -np.inf)]:
        with pytest.raises(ModelError, match=f"NaN or infinite values in '{name}'"):
            roles.check_values({name: np.array([value])}, "it")


def test_auto_chooses_only_safe_codecs(caplog: pytest.LogCaptureFixture) -> None:
    plan = Gossip().plan(4, 1)
    assert _safe_codecs(Gossip().settings, plan) == ("none", "bf16", "block-int8:lossy")
    assert _safe_codecs(Gossip(momentum=0.9).settings, plan) == ("none", "bf16")
    assert _safe_codecs(Gossip(algorithm=Decaying()).settings, plan) == ("none",)
    final(Gossip(algorithm=Decaying(), codec="bf16", **QUIET), lambda m, *_: m, {"w": ZEROS}, 1)
    assert caplog.text.count("rounding errors may add up in its state") == 1


def head_only(model: Arrays, node: int, round: int) -> Arrays:
    return {"head": model["head"] + node}


def counting(model: Arrays, node: int, round: int) -> Arrays:
    return {"0": model["0"] + node, "1": model["1"].astype(np.int64) + 4}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update", "initial"),
    [
        (head_only, {"backbone": MATRIX, "head": ZEROS}),
        (counting, {"0": ZEROS, "1": np.array(8.0)}),
        (lambda m, *_: {"n": m["n"] + 1.0, "w": m["w"]}, {"w": SIGNED, "n": np.array(0)}),
        (lambda m, node, _: {"f": m["f"] + node * 1j}, {"f": np.zeros(3, "c16")}),
    ],
    ids=["only the trained layer", "a float counter", "a counter returned as float", "complex"],
)
def test_replies_that_fedavg_accepts(update: Update, initial: Arrays) -> None:
    right = initial | final(FedAvg(fraction_evaluate=0.0), update, initial, 3)
    found = final(Gossip("complete", unreturned="keep", fraction_evaluate=0.0), update, initial, 3)
    assert list(found) == list(initial)
    for name, array in found.items():
        assert array.dtype == initial[name].dtype
        np.testing.assert_allclose(array, right[name], rtol=1e-6)


def test_fractions_in_a_step_counter_are_refused_by_name() -> None:
    initial = {"step": np.zeros(1, int)}
    with pytest.raises(NoNodesLeft, match=r"'step' .* give this array as floats in initial_arrays"):
        final(Gossip(**QUIET), lambda m, *_: {"step": m["step"] + 0.5}, initial, 1)


def test_a_list_of_some_arrays_is_matched_by_shapes() -> None:
    class Head(NumPyClient):
        def fit(self, parameters: list[np.ndarray], config: dict[str, Any]) -> Any:
            return [parameters[-1] + 1], 1, {}

    def trained(*arrays: np.ndarray) -> list[np.ndarray]:
        app = ClientApp(lambda context: Head().to_client(), mods=[gossip_mod])
        initial = to_record({str(place): array for place, array in enumerate(arrays)})
        with InProcessGrid(app, NODES) as grid:
            result = Gossip(unreturned="keep", **QUIET).start(grid, initial, 2)
        return list(from_record(result.arrays).values())

    backbone, head = trained(MATRIX, ZEROS)
    assert same_bits(backbone, MATRIX)
    np.testing.assert_allclose(head, 2, rtol=1e-6)
    with pytest.raises(NoNodesLeft, match="returned 1 arrays whose names and shapes do not tell"):
        trained(ONES, ZEROS)


@pytest.mark.parametrize("turned", [np.asarray, np.transpose])
def test_a_private_array_does_not_leave_under_another_name(
    turned: Callable[..., np.ndarray], caplog: pytest.LogCaptureFixture
) -> None:
    def tied(model: Arrays, node: int, round: int) -> Arrays:
        head = model["head"] + np.float32(1 + node)
        return {"embedding": turned(head), "head": head}

    initial = {"embedding": turned(MATRIX), "head": MATRIX}
    with pytest.raises(NoNodesLeft, match="private array 'head' is tied to 'embedding'"):
        final(Gossip(private=["head"], **QUIET), tied, initial, 2)
    assert caplog.text.count("'head' begins as a copy of 'embedding'") == 1
    # Layers that only begin as copies are not tied, and the user can allow a tie.
    final(Gossip(private=["head"], unreturned="keep", **QUIET), head_only, initial, 2)
    found = final(
        Gossip("complete", private=["head"], roles={"embedding": "weights"}, **QUIET),
        tied,
        initial,
        1,
    )
    np.testing.assert_allclose(found["embedding"], turned(MATRIX) + 2, rtol=1e-5)


@pytest.mark.parametrize(("codec", "deployed"), [("none", False), ("bf16", True)])
@pytest.mark.slow
def test_observers_get_their_shapes_in_the_first_training(codec: str, deployed: bool) -> None:
    """As in PyTorch's quantization-aware training with a range for each channel."""

    def update(model: Arrays, node: int, round: int) -> Arrays:
        if (node, round) == (0, 1):
            return model
        limit = POSITIVE * (1 + node)
        observed = [limit / 127, np.zeros(4, "i4"), model["3"], -limit, limit]
        return {str(place): one for place, one in enumerate([model["0"] + 1, *observed])}

    one, empty = np.ones(1, "f4"), np.zeros(0, "f4")
    arrays = [np.zeros(13_000, "f4"), one, np.zeros(1, "i4"), 1e-7 * one, empty, empty]
    initial = {str(place): array for place, array in enumerate(arrays)}
    for rounds, factor in [(1, 2.5), (2, 2.0)]:
        strategy = Gossip("complete", weighting="examples", codec=codec, **QUIET)
        found = final(strategy, update, initial, rounds, deployed)
        assert [array.size for array in found.values()] == [13_000, 4, 4, 1, 4, 4]
        np.testing.assert_allclose(found["5"], factor * POSITIVE, rtol=1e-6)


@pytest.mark.parametrize(
    ("options", "size", "deployed"),
    [
        ({}, 300, False),
        ({"momentum": 0.9, "codec": "block-int8:lossy", "weighting": "examples"}, 300, False),
        ({"momentum": 0.9, "codec": "bf16", "num_active": 3}, 300, False),
        ({"codec": "fp16", "momentum": 0.9}, 13_000, True),
    ],
    ids=str,
)
@pytest.mark.slow
def test_a_layer_that_is_frozen_later_keeps_its_bits(
    options: dict[str, Any], size: int, deployed: bool
) -> None:
    seen: dict[int, set[bytes]] = {}

    def update(model: Arrays, node: int, round: int) -> Arrays:
        seen.setdefault(round, set()).add(model["body"].tobytes())
        head = {"head": model["head"] + 1}
        return head | ({"body": model["body"] + normal(size, seed=node)} if round < 4 else {})

    kind = Teleportation if "num_active" in options else Gossip
    initial = {"body": normal(size), "head": SIGNED}
    strategy = kind(topology="complete", unreturned="keep", **options, **QUIET)
    found = final(strategy, update, initial, 8, deployed)
    assert not seen[3] & seen[4]
    assert all(seen[round] == seen[4] for round in range(5, 9))
    assert found["body"].tobytes() in seen[4]
    if not options:
        right = final(FedAvg(fraction_evaluate=0.0), lambda m, *a: m | update(m, *a), initial, 8)
        np.testing.assert_allclose(found["body"], right["body"], atol=1e-5)


@pytest.mark.parametrize(
    "options",
    [{"momentum": 0.9}, {"algorithm": "gradient-tracking"}, {"codec": "block-int8:lossy"}],
    ids=str,
)
@pytest.mark.slow
def test_a_variance_without_a_name_may_begin_as_zeros(options: dict[str, Any]) -> None:
    def update(model: Arrays, node: int, round: int) -> Arrays:
        assert round == 1 or model["0"].min() > 0
        return {"0": 0.1 * model["0"] + VARIANCES * (1 + node) * (100 if round < 3 else 1)}

    with grid_of(app_of(update), False) as grid:
        result = Gossip("chain", **options, **QUIET).start(
            grid, to_record({"0": 0 * VARIANCES}), 12
        )
    assert not result.failures
    assert from_record(result.arrays)["0"].min() > 0


def test_a_few_zeros_that_may_be_a_variance_are_named(caplog: pytest.LogCaptureFixture) -> None:
    initial = {"fc.bias": ZEROS, "spread": ZEROS}
    for options in ({}, {"momentum": 0.9}, {"momentum": 0.9, "roles": {"spread": "weights"}}):
        final(Gossip(**options, **QUIET), lambda m, *_: m, initial, 1)
    assert caplog.text.count("roles={'spread': 'statistics'}") == 1


def test_robust_refuses_growing_observers_in_the_first_training() -> None:
    initial = {"w": ZEROS, "scale": ONES[:1], "min_val": ONES[:0], "max_val": ONES[:0]}
    app = app_of(lambda model, *_: dict.fromkeys(model, ONES))
    with InProcessGrid(app, 4) as grid, pytest.raises(NoNodesLeft, match="run one batch through"):
        Gossip("complete", robust=1, **QUIET).start(grid, to_record(initial), 3)


@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS.keys() - {"for-devices"}))
def test_no_algorithm_ruins_batch_norm_in_a_list(algorithm, caplog):
    """A variance that shrinks quickly would turn negative if it were treated as a weight."""

    def update(model, node, round):
        return model | {"0": model["0"] + node, "4": 0.1 * model["4"], "5": model["5"] + 1}

    arrays = [MATRIX, ONES, ZEROS, ZEROS, ONES, np.array(0)]
    initial = {str(place): array for place, array in enumerate(arrays)}
    strategy = Gossip("ring", algorithm=algorithm, codec="block-int8:lossy", **QUIET)
    found = final(strategy, update, initial, 4)
    np.testing.assert_allclose(found["4"], 0.1**4, rtol=1e-5)
    assert found["5"] == 4
    assert "roles=" not in " ".join(
        record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING
    )
