"""Each node's epsilon over all its rounds, and the maximum at which it stops to train."""

from __future__ import annotations

import logging
import sys
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cache
from math import exp, log, sqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr import serverapp
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.clientapp.typing import ClientAppCallable, Mod
from scipy.stats import norm

from flwr_gossip.addons.privacy.client import budget as privacy
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.outcomes import Noise
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, TeleportationSearch
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.report import page, read_all
from support.apps import Calls, initial, local_update, over_grpc, play, quadratic_app, to_vector
from support.reference import dense

pytestmark = pytest.mark.usefixtures("running_clock", "no_charts")

NODES, DELTA = 4, 1e-5
OPACUS = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}


@pytest.fixture
def flower_counts() -> None:
    """Skip the test unless Flower's accountant is installed."""
    pytest.importorskip("dp_accounting")
    if not hasattr(serverapp, "RdpAccountant"):
        pytest.skip("this release of Flower has no accountant")


flower = pytest.mark.usefixtures("flower_counts")


def local_dp(epsilon: float = 1.0, sensitivity: float = 2.0) -> LocalDpMod:
    return LocalDpMod(1.0, sensitivity, epsilon, DELTA)


def reports(metrics: Callable[[int], Mapping[str, Any]]) -> Mod:
    """Return a mod with which node i reports the train metrics ``metrics(i)``."""

    def mod(msg: Message, ctxt: Context, call_next: ClientAppCallable) -> Message:
        reply = call_next(msg, ctxt)
        more = metrics(int(ctxt.node_config["partition-id"]))
        reply.content["metrics"] = MetricRecord({**reply.content["metrics"], **more})
        return reply

    return mod


def noisy(*mods: Mod, calls: Calls | None = None) -> ClientApp:
    return quadratic_app(calls, train_mods=list(mods))


def exact_delta(epsilon: float, rounds: int) -> float:
    """Return the delta of so many rounds for a total epsilon, as ``budget.py`` has it."""
    mu = sqrt(rounds / (2 * log(1.25 / DELTA)))
    tail = exp(epsilon) * float(norm.cdf(-mu / 2 - epsilon / mu))
    return float(norm.cdf(mu / 2 - epsilon / mu)) - tail


def num_trained(calls: Calls) -> dict[int, int]:
    return dict(sorted(Counter(node for node, _ in calls.trained).items()))


@cache
def opacus_epsilon(steps: int, noise: float = 1.0) -> float:
    accountants = pytest.importorskip("opacus.accountants")
    accountant = accountants.RDPAccountant()
    for _ in range(steps):
        accountant.step(noise_multiplier=noise, sample_rate=0.05)
    return float(accountant.get_epsilon(DELTA))


# ----- counting


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [(Gossip("ring", evaluate_every=5), NODES), (Teleportation(2, "ring", evaluate_every=5), 1)],
)
@flower
@pytest.mark.slow
def test_each_round_in_which_a_node_trains_counts(strategy: Decentralized, workers: int) -> None:
    calls = Calls()
    result = play(
        strategy, noisy(local_dp(), calls=calls), NODES, 10, grid={"max_workers": workers}
    )
    assert not result.failures
    assert result.epsilon.keys() == {"LocalDpMod"}
    assert result.epsilon["LocalDpMod"].keys() == num_trained(calls).keys()
    for node, rounds in num_trained(calls).items():
        epsilon = result.epsilon["LocalDpMod"][node]
        rho = rounds / (4 * log(1.25 / DELTA))
        # Between the exact value and the simplest upper bound (Bun and Steinke 2016).
        assert exact_delta(epsilon, rounds) < DELTA < exact_delta(0.85 * epsilon, rounds)
        assert epsilon < rho + 2 * sqrt(rho * log(1 / DELTA))


@pytest.mark.slow
@flower
def test_it_is_that_of_flowers_accountant() -> None:
    deviation = 1.0 * sqrt(2 * log(1.25 / DELTA)) / 0.5
    accountant = serverapp.RdpAccountant(
        serverapp.PrivacyConfig(
            DELTA,
            1,
            serverapp.NeighboringRelation.ADD_OR_REMOVE_ONE,
            serverapp.SamplingMethod.NO_AMPLIFICATION,
        )
    )
    # Two updates that are clipped to a norm of 1 can be 2 apart, whatever the mod is told.
    accountant.compose(serverapp.GaussianPrivacyEvent(deviation / 2, 1, 1), 6)
    app = noisy(local_dp(epsilon=0.5, sensitivity=1.0))
    result = play(Gossip("ring"), app, 2, 6)
    assert result.epsilon["LocalDpMod"] == pytest.approx(
        dict.fromkeys(range(2), accountant.get_epsilon(DELTA))
    )


@pytest.mark.slow
@flower
def test_a_mod_of_the_whole_app_counts_too() -> None:
    app = quadratic_app(mods=[gossip_mod, local_dp()])
    result = play(Gossip("ring", fraction_evaluate=0.0), app, NODES, 2)
    assert len(result.epsilon["LocalDpMod"]) == NODES


@pytest.mark.slow
def test_opacus_has_its_own_epsilon() -> None:
    expected = opacus_epsilon(3 * 20)
    result = play(Gossip("ring"), noisy(reports(lambda _: OPACUS)), NODES, 3)
    assert result.epsilon == {"Opacus": pytest.approx(dict.fromkeys(range(NODES), expected))}
    assert result.privacy[0].delta == {"Opacus": DELTA}


@pytest.mark.slow
@flower
def test_both_are_told_and_never_added() -> None:
    expected = opacus_epsilon(3 * 20)
    app = noisy(local_dp(), reports(lambda _: OPACUS))
    both = play(Gossip("ring"), app, 2, 3).epsilon
    alone = play(Gossip("ring"), noisy(local_dp()), 2, 3).epsilon
    assert both["Opacus"][0] == pytest.approx(expected)
    assert both["LocalDpMod"] == alone["LocalDpMod"]


@pytest.mark.slow
def test_without_noise_there_is_none(tmp_path: Path) -> None:
    strategy = Gossip("ring", folder=tmp_path / "run")
    result = play(strategy, noisy(local_dp(sensitivity=0.0)), NODES, 3)
    assert (result.epsilon, result.privacy) == ({}, {})
    assert "epsilon" not in repr(result)
    shown = page(read_all([tmp_path / "run"]))
    assert "largest epsilon" not in shown and "epsilon (" not in shown


@flower
@pytest.mark.slow
def test_a_round_counts_as_often_as_it_is_trained_around_a_death(tmp_path: Path) -> None:
    calls = Calls()

    def die(round: int, _: Any) -> None:
        if round == 6:
            raise KeyboardInterrupt

    options: dict[str, Any] = {"rounds_per_message": 3, "evaluate_every": 3, "max_epsilon": 9.0}
    with ExitStack() as stack:
        hosts = [
            stack.enter_context(PeerHost(store=Store(tmp_path / str(node)))) for node in range(2)
        ]
        grid = over_grpc(hosts)
        app = noisy(local_dp(), calls=calls)
        with pytest.raises(KeyboardInterrupt):
            strategy = Gossip("ring", checkpoint=tmp_path / "saved", **options)
            play(strategy, app, 2, 7, grid=grid, evaluate_fn=die)
        strategy = Gossip("ring", resume=tmp_path / "saved", **options)
        result = play(strategy, app, 2, 7, grid=grid)
    assert num_trained(calls) == {0: 7 + 3, 1: 7 + 3}
    unbroken = play(Gossip("ring", fraction_evaluate=0.0), noisy(local_dp()), 2, 7 + 3)
    assert result.epsilon == unbroken.epsilon


@pytest.mark.slow
def test_a_resumed_run_warns_if_a_count_was_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def die(round: int, _: Any) -> None:
        if round == 6:
            raise KeyboardInterrupt

    app, options = noisy(reports(lambda _: OPACUS)), {"evaluate_every": 3, "folder": ""}
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost()) for _ in range(3)]
        grid = over_grpc(hosts)
        with pytest.raises(KeyboardInterrupt):
            strategy = Gossip("ring", checkpoint=tmp_path, **options)
            play(strategy, app, 3, 7, grid=grid, evaluate_fn=die)
        hosts[1] = stack.enter_context(PeerHost())
        result = play(Gossip("ring", resume=tmp_path, **options), app, 3, 7, grid=grid)
    assert [node for node, value in result.epsilon["Opacus"].items() if value == np.inf] == [1]
    lost = [line for line in caplog.messages if "has lost count of its privacy budget" in line]
    assert [line.split(":")[0] for line in lost] == ["node 1"]


def test_a_peer_that_has_lost_the_count_gets_it_back() -> None:
    class ForgetfulPeer:
        context = RunContext("t", b"k" * 32, 0, "s", ("a",))

        def publish(self, *_: Any) -> None: ...

        def fetch(self, ids: list[ModelId], _: FetchTimeouts) -> list[Missing]:
            return [Missing(ids[0], "dropped", "it is alive, and has no such model")]

    state, noise = RecordDict(), privacy.local_noise(local_dp())
    assert noise is not None
    for _ in range(3):
        link: Any = ForgetfulPeer()
        budget = privacy.PrivacyBudget(link, FetchTimeouts(), state, None, local_dp())
        assert budget.charge({}, Noise(is_perturbed=True))
    assert budget.spent == {"LocalDpMod": {noise: 3}}


# ----- the maximum


@flower
@pytest.mark.parametrize("workers", [1, NODES], ids=["one by one", "concurrent"])
@pytest.mark.slow
def test_the_run_ends_when_all_have_used_it_up(
    workers: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    calls = Calls()
    app = noisy(local_dp(), calls=calls)
    unlimited = play(Gossip("ring", fraction_evaluate=0.0), noisy(local_dp()), NODES, 4)
    limit = unlimited.epsilon["LocalDpMod"][0] + 1e-6
    options: dict[str, Any] = {"max_epsilon": limit, "rounds_per_message": 10}
    strategy = Gossip("ring", checkpoint=tmp_path / "saved", **options)
    with caplog.at_level(logging.INFO):
        result = play(strategy, app, NODES, 40, grid={"max_workers": workers})
    assert num_trained(calls) == dict.fromkeys(range(NODES), 4)
    assert result.epsilon == unlimited.epsilon
    assert result.without_budget == set(range(NODES))
    assert list(result.train_metrics_clientapp) == list(range(1, 5))
    assert result.served_round == max(result.evaluate_metrics_clientapp) == 4
    assert not result.failures and not result.missing_models
    said = [record.getMessage() for record in caplog.records]
    assert sum("another round would exceed" in line for line in said) == 1
    again = play(Gossip("ring", resume=tmp_path / "saved", **options), app, NODES, 40)
    assert again.epsilon == result.epsilon
    assert len(calls.trained) == 4 * NODES
    with pytest.raises(CheckpointError, match="max_epsilon"):
        play(Gossip("ring", resume=tmp_path / "saved", max_epsilon=50.0), app, NODES, 40)


@pytest.mark.parametrize("deployed", [False, True], ids=["one by one", "deployed"])
@pytest.mark.slow
def test_the_others_go_on(deployed: bool, tmp_path: Path) -> None:
    """Node 1 uses less noise, and stops after 4 rounds; three quarters of the nodes are left."""
    rounds, noise = {1: 4}, {1: 0.8}
    limit = max(opacus_epsilon(20 * rounds[node], noise[node]) for node in rounds)
    allowed = {
        node: bisect(range(1, 30), limit, key=lambda t: opacus_epsilon(20 * t, noise[node]))
        for node in noise
    }
    calls = Calls()
    app = noisy(
        reports(lambda node: OPACUS | {"dp-noise-multiplier": noise.get(node, 2.0)}), calls=calls
    )
    strategy = Gossip("ring", max_epsilon=limit, rounds_per_message=5, evaluate_every=11)
    with ExitStack() as stack:
        grid: dict[str, Any] = {}
        if deployed:
            hosts = [
                stack.enter_context(PeerHost(save_models=str(tmp_path / str(node))))
                for node in range(NODES)
            ]
            grid = over_grpc(hosts)
        result = play(strategy, app, NODES, 11, initial("float64"), grid=grid)
    assert not result.failures and not result.missing_models
    assert result.without_budget == set(allowed)
    assert num_trained(calls) == {0: 11, 2: 11, 3: 11} | allowed
    assert max(result.epsilon["Opacus"].values()) <= limit
    assert result.plan is not None
    assert result.plan.live_in(11) == (0, 2, 3)

    def train(z: np.ndarray, node: int, round: int) -> np.ndarray:
        return z if round > allowed.get(node, 11) else local_update(z, node, round)

    expected = dense(result.plan, to_vector(initial("float64")), train, 11)[[0, 2, 3]].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, rtol=1e-9)
    for node in range(NODES):  # those that have stopped get the final model too
        np.testing.assert_allclose(calls.evaluated[node, 11], expected, rtol=1e-9)
        assert not deployed or any((tmp_path / str(node)).iterdir())


@flower
@pytest.mark.slow
def test_each_training_has_its_own_budget() -> None:
    """An app may train twice, and each node may train alone afterwards."""
    calls = Calls()
    options: dict[str, Any] = {"max_epsilon": 2.5, "folder": ""}
    with InProcessGrid(noisy(local_dp(), calls=calls), 2) as grid:
        for more in ({}, {"compare": "alone"}):
            Gossip("ring", **options, **more).start(grid, initial(), 40)
    assert num_trained(calls) == dict.fromkeys(range(2), 3 * 7)


@flower
def test_in_teleportation_only_active_rounds_count() -> None:
    calls = Calls()
    result = play(
        Teleportation(2, "ring", max_epsilon=2.0), noisy(local_dp(), calls=calls), NODES, 60
    )
    assert max(num_trained(calls).values()) == 5
    assert result.without_budget == {node for node, n in num_trained(calls).items() if n == 5}
    assert len(result.without_budget) in (2, 3)  # two nodes train in the last round
    assert not result.failures
    assert max(result.epsilon["LocalDpMod"].values()) <= 2.0


@flower
def test_a_model_that_is_too_expensive_is_not_published() -> None:
    calls = Calls()
    result = play(Gossip("ring", max_epsilon=0.1), noisy(local_dp(), calls=calls), NODES, 9)
    assert result.epsilon == {}
    assert result.without_budget == set(range(NODES))
    assert result.train_metrics_clientapp == {}
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(initial()), rtol=1e-6)


def test_a_maximum_needs_noise() -> None:
    with pytest.raises(NoNodesLeft, match=r"max_epsilon is 3, but .* no noise .*LocalDpMod"):
        play(Gossip("ring", max_epsilon=3.0), quadratic_app(), NODES, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "mod", "advice"),
    [
        ("flwr.serverapp", local_dp(), r'pip install "flwr\[dp\]>=1.39"'),
        ("opacus.accountants", reports(lambda _: OPACUS), "pip install opacus"),
    ],
)
def test_a_missing_accountant_matters_only_with_a_maximum(
    module: str, mod: Mod, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    privacy._cost_of_a_step.cache_clear()
    monkeypatch.setitem(sys.modules, module, None)
    result = play(Gossip("ring"), noisy(mod), NODES, 2)
    assert (result.epsilon, result.failures) == ({}, {})
    with pytest.raises(NoNodesLeft, match=advice):
        play(Gossip("ring", max_epsilon=3.0), noisy(mod), NODES, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"dp-sample-rate": 2.0}, "dp-sample-rate must be between 1e-15 and 1, got 2.0"),
        ({"dp-noise-multiplier": 0.0}, "dp-noise-multiplier must be .*, got 0.0"),
        ({"dp-steps": [1, 2]}, "dp-steps must be"),
    ],
)
def test_wrong_metrics_are_named(wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(NoNodesLeft, match=said):
        play(Gossip("ring"), noisy(reports(lambda _: OPACUS | wrong)), NODES, 2)


def test_a_search_has_no_maximum() -> None:
    with pytest.raises(PlanError, match="leave max_epsilon out"):
        TeleportationSearch(max_epsilon=3.0)


@flower
@pytest.mark.slow
def test_the_folder_of_a_run_has_it(tmp_path: Path) -> None:
    result: GossipResult = play(
        Gossip("ring", folder=tmp_path / "run"), noisy(local_dp()), NODES, 4
    )
    (reading,) = read_all([tmp_path / "run"])
    assert reading.epsilon == result.epsilon
    shown, epsilon = page([reading]), f"{result.epsilon['LocalDpMod'][0]:.3g}"
    assert f'title="largest epsilon" class="number">{epsilon} (LocalDpMod)</td>' in shown
    assert shown.count(f'<td class="number">{epsilon}</td>') == NODES


@pytest.mark.parametrize("workers", [1, 8], ids=["one by one", "concurrent"])
@pytest.mark.slow
def test_idle_nodes_without_a_budget_still_count_in_the_metrics(workers: int) -> None:
    seen: set[int] = set()

    def check(round: int, result: GossipResult) -> None:
        assert result.without_budget <= result.node_evaluations.keys()
        if not result.served_round:
            seen.update(result.without_budget)

    limit = opacus_epsilon(110)  # enough for five rounds
    strategy = Teleportation(
        2, "one-peer-exponential", max_epsilon=limit, evaluate_every=50, rounds_per_message=3
    )
    app = noisy(reports(lambda node: OPACUS))
    play(strategy, app, 12, 100, on_round=check, grid={"max_workers": workers})
    assert len(seen) > 2
