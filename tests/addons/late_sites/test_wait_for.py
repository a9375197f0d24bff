"""With ``wait_for``, a round closes without its slow nodes, and their newest updates stand in."""

import logging
import random
import re
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from flwr_gossip.addons.late_sites.client import stored_updates
from flwr_gossip.addons.late_sites.early_cutoff import ReadyCount
from flwr_gossip.addons.late_sites.server import late_sites
from flwr_gossip.addons.late_sites.server.late_orders import LateOrder, LateOrders
from flwr_gossip.addons.serverless.server import directed_steps as ordered_steps
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.arrays import trees
from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages.requests import SegmentRequest
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.lateness import Lateness
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.sections.early_cutoff import EarlyCutoff, StillWorking
from flwr_gossip.server_free.simulation import InProcessGrid, LogNormal, Network, OnOff
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.strategies.results import lateness
from flwr_gossip.tools.report.page import page
from flwr_gossip.tools.report.run_data import read_all
from support.apps import Crash, CrashingApp, by_flower, over_grpc, peers
from support.flower_projects import INITIAL, SIZES, Project, assert_close
from support.reference import late_mean
from support.stateful_sites import Killed, mortal

pytestmark = pytest.mark.usefixtures(
    "running_clock", "patient_probes", "early_parts", "equal_lines"
)

SMALL, LARGE = 5, 30_000  # numbers of a model that is averaged whole, and in parts
WAIT_S = 120.0


def first_model(size):
    """Weights, two tied copies, a frozen array, and BatchNorm's variance and counter."""
    tied = np.cos(np.arange(size // 4 + 1.0))
    return {
        "w": np.linspace(-1.0, 1.0, size),
        "in.weight": tied,
        "out.weight": tied.copy(),
        "frozen": np.arange(20.0),
        "bn.running_var": np.ones(3),
        "bn.num_batches_tracked": np.array(0.0),
    }


def step(model, node, round):
    new = {name: one + 0.3 * (np.sin(one + round) + node - one) for name, one in model.items()}
    new["frozen"] = model["frozen"]
    new["bn.running_var"] = 0.1 * model["bn.running_var"] + 0.01 * (node + 1)
    new["bn.num_batches_tracked"] = model["bn.num_batches_tracked"] + node + 1
    return new


def flat(model):
    return np.concatenate([np.ravel(one) for one in model.values()])


@dataclass
class Sites:
    """An app that notes each training. ``before`` gets the kind, the node and the round."""

    num_nodes: int = 4
    size: int = SMALL
    slow: object = None
    before: object = lambda kind, node, round: None
    given: dict = field(default_factory=dict)
    evaluated: list = field(default_factory=list)

    def run(self, strategy, rounds, *, network=None, hosts=None, **start):
        options = over_grpc(hosts) if hosts else {"network": network, "max_workers": 1}
        initial = ArrayRecord({n: Array(one) for n, one in first_model(self.size).items()})
        timing = self.slow.only_late_node() if self.slow else ExitStack()
        with InProcessGrid(self.app(), self.num_nodes, **options) as grid, timing:
            return strategy.start(grid, initial, rounds, **start)

    def app(self):
        app = CrashingApp(mods=[gossip_mod])

        def read(kind, message, context):
            node = context.node_config["partition-id"]
            round = message.content["config"]["server-round"]
            if self.slow:
                self.slow(kind, node, round)
            self.before(kind, node, round)
            return dict(from_record(message.content["arrays"])), node, round

        @app.train()
        def train(message, context):
            model, node, round = read("train", message, context)
            self.given[node, round] = flat(model)
            trained = {n: Array(np.asarray(one)) for n, one in step(model, node, round).items()}
            metrics = MetricRecord({"num-examples": SIZES[node % 6], "node": node})
            content = RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics})
            return Message(content, reply_to=message)

        @app.evaluate()
        def evaluate(message, context):
            _, node, round = read("evaluate", message, context)
            self.evaluated.append((node, round))
            metrics = MetricRecord({"num-examples": 1, "node": node})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)

        return app

    def check(self, result, rounds, *, equal=False, gone=lambda node, round: False):
        """Recompute the run from its result, and compare each model that was trained too."""
        like, nodes = first_model(self.size), range(self.num_nodes)
        is_statistic = flat({n: np.full(a.shape, n.startswith("bn.")) for n, a in like.items()})
        ends = np.cumsum([one.size for one in like.values()])[:-1]
        late = {(one.node, one.round): one for one in result.late_updates}
        missing = {(one.holder, one.round) for one in result.missing_models}
        z = {1: flat(like)}
        for t in range(1, rounds + 1):
            began, ages = [t] * len(nodes), [0.0] * len(nodes)
            for node in nodes:
                one = late.get((node, t))
                if one and one.trained:
                    began[node], ages[node] = one.trained, t - one.arrived
                is_idle = node not in result.plan.active(t)
                if (one and not one.trained) or (node, t) in missing or is_idle or gone(node, t):
                    ages[node] = np.inf
            models = [dict(zip(like, np.split(z[round], ends), strict=True)) for round in began]
            trained = np.array([flat(step(models[n], n, began[n])) for n in nodes])
            sizes = [1 if equal else SIZES[node % 6] for node in nodes]
            starts = np.array([z[round] for round in began])
            took = t - np.add(began, ages) + 1
            z[t + 1] = late_mean(z[t], trained, starts, ages, sizes, is_statistic, durations=took)
        for (_, round), given in self.given.items():
            np.testing.assert_allclose(given, z[round], rtol=1e-9, atol=1e-12)
        final = from_record(result.arrays)
        np.testing.assert_allclose(flat(final), z[rounds + 1], rtol=1e-9, atol=1e-12)
        assert (final["frozen"] == like["frozen"]).all()
        assert (final["in.weight"] == final["out.weight"]).all()


def uses(result, node):
    """Return round -> the round of the update that stood in for a node."""
    return {one.round: one.trained for one in result.late_updates if one.node == node}


def without_server(share=0.75, **options):
    return serverless(FedAvg(**options), wait_for=share)


# ----- the rule


def test_an_order_closes_a_quarter_after_its_share_is_ready():
    count = ReadyCount(0.8, range(8), (), started_at=10.0)
    for node in range(5):
        count.add(node, True, 12.0)
    assert count.closes_at == np.inf
    count.add(5, True, 14.0)
    assert count.closes_at == 15.0
    count.add(6, True, 14.5)
    assert count.closes_at == 15.0
    count.add(7, True, 14.7)
    assert count.closes_at == 14.7


def test_nodes_at_earlier_orders_count_but_get_no_grace_and_cannot_close_a_round_alone():
    count = ReadyCount(0.25, [0], [1, 2, 3], started_at=0.0)
    count.add(1, True, 1.0)
    assert count.closes_at == np.inf
    count.add(0, True, 2.0)
    assert count.closes_at == 2.0


def test_failed_nodes_are_not_ready():
    count = ReadyCount(0.5, range(6), (), started_at=0.0)
    for node in range(4):
        count.add(node, False, 1.0)
    assert count.closes_at == np.inf
    count.add(4, True, 4.0)
    assert count.closes_at == 5.0


# ----- on the clock

ONE_SLOW = Network(compute_s=[1.0, 1.0, 1.0, 4.5])
SMALL_SLOW = (30, 30, 30, 10)  # sizes with which its update is added in full


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "equal"),
    [
        (without_server, False),
        (lambda: Gossip("complete", wait_for=0.75), True),
        (lambda: Gossip(wait_for=0.75), False),
    ],
)
def test_a_slow_nodes_newest_update_stands_in_for_it(strategy, equal):
    sites = Sites()
    result = sites.run(strategy(), 11, network=ONE_SLOW)
    sites.check(result, 11, equal=equal)
    assert uses(result, 3) == {t: None if t < 5 else 1 if t < 10 else 6 for t in range(1, 12)}
    assert [round for node, round in sites.given if node == 3] == [1, 6, 11]
    assert result.simulated_seconds == pytest.approx(11 + 3 * 0.25)
    assert not (result.failures or result.missing_models)
    # Its metrics count where its reply arrives, and only the last evaluation waits for it.
    means = {t: one["node"] for t, one in result.train_metrics_clientapp.items()}
    assert means[5] == means[10] > means[1] == means[4] == means[6]
    assert (3, 11) in sites.evaluated
    assert not {round for node, round in sites.evaluated if node == 3} - {5, 10, 11}


@pytest.mark.slow
def test_if_all_are_on_time_it_is_fedavg():
    network = Network(compute_s=[1.0, 1.0, 1.1, 1.2])
    result = Project(simulated={"network": network}).start(without_server(0.5))
    assert_close(result.arrays, Project().start(FedAvg()).arrays)
    assert result.late_updates == []


@pytest.mark.slow
def test_the_old_api_waits_as_little():
    def final(strategy):
        return Project(rounds=7, simulated={"network": ONE_SLOW}).serve(strategy)[0]

    # A late node is no failure.
    rounds = {"on_fit_config_fn": lambda round: {"round": round}, "accept_failures": False}
    project = Project(rounds=7, simulated={"network": ONE_SLOW})
    assert_close(
        final(serverless(old.FedAvg(**rounds), wait_for=0.75)),
        project.start(without_server()).arrays,
    )


@pytest.mark.slow
def test_an_update_is_reused_for_twenty_rounds_after_its_arrival():
    sites = Sites(num_nodes=2)
    result = sites.run(
        without_server(0.5, fraction_evaluate=0), 48, network=Network(compute_s=[1.0, 24.0])
    )
    sites.check(result, 48)
    used = uses(result, 1)
    assert [round for round in used if used[round] == 1] == list(range(24, 45))
    assert [used[round] for round in (45, 47, 48)] == [None, None, 25]


@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.slow
def test_any_times_outages_and_losses_give_the_reference(seed):
    network = Network(
        compute_s=LogNormal(1.0, 0.8),
        compute_jitter=LogNormal(1.0, 0.4),
        latency_s=0.01,
        availability=OnOff(60.0, 15.0) if seed % 2 else None,
        loss_probability=0.03 * (seed // 2),
        seed=seed,
    )
    sites, asked = Sites(num_nodes=6), {}

    class Noting(FedAvg):
        def aggregate_train(self, server_round, replies):
            good = (one for one in replies if not one.has_error())
            asked[server_round] = {one.content["metrics"]["node"] for one in good}
            return super().aggregate_train(server_round, replies)

    result = sites.run(serverless(Noting(), wait_for=0.6), 12, network=network)
    late = {(one.node, one.round) for one in result.late_updates}
    sites.check(result, 12, gone=lambda node, t: node not in asked[t] and (node, t) not in late)
    assert any(one.trained for one in result.late_updates)


@pytest.mark.slow
def test_with_sampling_late_nodes_are_left_out(caplog):
    random.seed(1)
    sites = Sites(num_nodes=6)
    network = Network(compute_s=[1.0] * 5 + [3.0])
    result = sites.run(without_server(0.5, fraction_train=0.7), 8, network=network)
    sites.check(result, 8)
    assert {(one.node, one.trained) for one in result.late_updates} == {(5, None)}
    assert result.verdict.left_out == (5,)
    assert sum("a late training is discarded" in one for one in caplog.messages) == 1


@pytest.mark.slow
def test_the_update_of_a_dropped_reply_is_not_reused():
    class Dropping(FedAvg):
        def aggregate_train(self, server_round, replies):
            kept = [r for r in replies if server_round < 10 or r.content["metrics"]["node"] < 3]
            return super().aggregate_train(server_round, kept)

    sites = Sites()
    result = sites.run(
        serverless(Dropping(fraction_evaluate=0), wait_for=0.75), 12, network=ONE_SLOW
    )
    sites.check(result, 12)
    assert [uses(result, 3)[round] for round in (9, 10, 11, 12)] == [1, None, None, None]


def test_a_node_that_misses_the_timeout_fails_and_is_asked_again():
    sites = Sites()
    result = sites.run(without_server(), 6, network=ONE_SLOW, timeout=3)
    assert [round for node, round in sites.given if node == 3] == [1, 4]
    assert result.failures == {3: ["no reply within timeout=3 simulated seconds"] * 2}
    sites.check(result, 6, gone=lambda node, round: node == 3)


@pytest.mark.slow
def test_the_verdict_counts_the_updates_that_stood_in():
    result = Sites().run(Gossip("complete", wait_for=0.75), 8, network=ONE_SLOW)
    assert "ode 3 has 12.5 % of the training instead of 25.0 %" in str(result.verdict)


def train(strategy, first, step, rounds, sizes=(10, 10, 10, 10), network=ONE_SLOW):
    """Run an app whose training is ``step(arrays, node)``."""
    app = CrashingApp(mods=[gossip_mod])

    @app.train()
    def _(message, context):
        node = context.node_config["partition-id"]
        trained = step(dict(from_record(message.content["arrays"])), node)
        metrics = MetricRecord({"num-examples": sizes[node]})
        return Message(
            RecordDict({"arrays": to_record(trained), "metrics": metrics}), reply_to=message
        )

    with InProcessGrid(app, len(sizes), network=network, max_workers=1) as grid:
        return strategy.start(grid, to_record(first), rounds)


def toward_own_number(z, node):
    return {"w": z["w"] + np.array([0.7, 1.0]) * (node - 1.5 - z["w"])}


def lost(caplog):
    return re.findall(r"wait_for has lost (.+) of the weight: it has left out (.+?),", caplog.text)


@pytest.mark.parametrize(
    ("sizes", "slow_s", "rounds"),
    [((1, 1, 1, 8), 5.0, 70), ((0, 1, 1, 100), 10.0, 70), ((1, 1, 1, 0), 30.0, 25)],
)
@pytest.mark.slow
def test_a_slow_site_of_any_size_ends_at_the_model_of_fedavg(sizes, slow_s, rounds, caplog):
    strategy, network = without_server(fraction_evaluate=0), Network(compute_s=[1, 1, 1, slow_s])
    result = train(strategy, {"w": -np.ones(2)}, toward_own_number, rounds, sizes, network)
    expected = np.average(np.arange(4) - 1.5, weights=sizes)
    np.testing.assert_allclose(from_record(result.arrays)["w"], expected, atol=0.01)
    assert not lost(caplog)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "weighting", "share"),
    [(3, "examples", "70 %"), (3, "equal", "25 %"), (25, "examples", "70 %")],
)
def test_a_warning_names_the_share_of_a_site_that_is_too_slow(rounds, weighting, share, caplog):
    strategy = Gossip(wait_for=0.75, weighting=weighting, fraction_evaluate=0)
    network = Network(compute_s=[1.0, 1.0, 1.0, 24.0])
    train(strategy, {"w": -np.ones(2)}, toward_own_number, rounds, (1, 1, 1, 7), network)
    assert lost(caplog) == [(share, "node 3")]
    assert "If the cause is slow training, let all sites end their local update" in caplog.text


@pytest.mark.slow
def test_an_update_that_was_stored_without_its_model_is_scaled_down(monkeypatch):
    monkeypatch.setattr(stored_updates, "with_metadata", without_the_model_mark)
    strategy = without_server(fraction_evaluate=0)
    result = train(strategy, {"w": np.zeros(3)}, lambda z, node: {"w": z["w"] - (node == 3)}, 7)
    assert from_record(result.arrays)["w"].tolist() == [-3 * 0.5 / 4] * 3  # c is 0.5


def without_the_model_mark(model, **texts):
    del texts["has-model"]
    return with_metadata(model, **texts)


@pytest.mark.slow
def test_nodes_without_examples_do_not_close_a_round():
    strategy = without_server(0.5, fraction_evaluate=0)
    network, sizes = Network(compute_s=[0.1, 0.1, 1.0, 1.0]), (0, 0, 10, 10)
    result = train(strategy, {"w": np.zeros(3)}, lambda z, _: {"w": z["w"] + 1}, 4, sizes, network)
    assert from_record(result.arrays)["w"].tolist() == [4.0] * 3


@pytest.mark.slow
def test_an_old_update_keeps_a_variance_of_any_name_positive_and_the_log_says_so(caplog):
    seen = []

    def shrink(z, node):
        seen.append(z["sigma2"].min())
        return {"sigma2": 0.5 * z["sigma2"] + 0.005}

    train(without_server(fraction_evaluate=0), {"sigma2": np.ones(16)}, shrink, 9, SMALL_SLOW)
    assert min(seen) > 0
    assert sum("no negative number so far: sigma2" in one for one in caplog.messages) == 1


@pytest.mark.slow
def test_an_array_that_only_the_late_node_makes_negative_is_no_variance(caplog):
    def own_head(z, node):
        return {"head": z["head"] - (node == 3)}

    result = train(
        without_server(fraction_evaluate=0), {"head": np.zeros(16)}, own_head, 7, SMALL_SLOW
    )
    assert from_record(result.arrays)["head"].tolist() == pytest.approx(
        [-0.3] * 16
    )  # in rounds 5 to 7
    assert "no negative number" not in caplog.text


def test_coarse_statistics_change_although_a_late_node_has_most_of_the_weight():
    strategy = Gossip(wait_for=0.75, weighting="examples", fraction_evaluate=0)
    first = {
        "w": np.zeros(3),
        "table": np.zeros(4, np.int64),
        "bn.running_mean": np.full(4, 1024, np.float16),
    }
    result = train(
        strategy, first, lambda z, node: {n: a + 3 for n, a in z.items()}, 7, (10, 10, 10, 3000)
    )
    final = from_record(result.arrays)
    assert final["table"].tolist() == pytest.approx([21] * 4, rel=1e-14)
    assert final["bn.running_mean"].tolist() == [1045] * 4


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_log_and_the_report_say_how_old_the_updates_were(tmp_path, caplog):
    with caplog.at_level(logging.INFO, logger="flwr"):
        Sites().run(Gossip(wait_for=0.75, folder=tmp_path / "run"), 11, network=ONE_SLOW)
    # The update of round 1 stands in for rounds 5 to 9, and that of round 6 for 10 and 11.
    ages = [4, 5, 6, 7, 8, 4, 5]
    assert read_run(tmp_path / "run").late == {3: Lateness(len(ages), 4, sum(ages), 8)}
    assert (
        "Node 3 came too late for a round 11 times. Earlier updates stood in 7 times, and were up "
        "to 8 rounds old."
    ) in caplog.messages
    assert sum("Round 1 goes on without node 3" in one for one in caplog.messages) == 1
    assert sum("evaluation after round 2 lacks node 3" in one for one in caplog.messages) == 1
    table = page(read_all([tmp_path / "run"])).partition("Late updates")[2].partition("</table>")[0]
    assert re.findall(r'"number">([\d.]+)</td>', table) == ["11", "4", "5.6", "8"]


# ----- refusals


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: serverless(FedAdam(), wait_for=0.8), "wait_for is 0.8, but the momentum of FedAd"),
        (lambda: serverless(FedAvgM(server_momentum=0.9), wait_for=0.8), "momentum of FedAvgM"),
        (lambda: serverless(FedAvg(), topology="ring", wait_for=0.8), "the topology 'ring'"),
        (lambda: serverless(FedAvg(), codec="bf16", wait_for=0.8), "are not compressed"),
        (lambda: Gossip("ring", wait_for=0.8), "needs one exact average"),
        (lambda: Teleportation(2, wait_for=0.8), "has to wait for it"),
        (lambda: Gossip(wait_for=0), "wait_for must be a number above 0 and at most 1, got 0"),
        (lambda: serverless(FedAvg(), wait_for=80), "wait_for must be .*, got 80"),
    ],
)
def test_what_is_unstable_or_undefined_is_refused(make, text):
    with pytest.raises(PlanError, match=text):
        make()


def test_a_strategy_with_weights_of_its_own_is_stopped():
    class Equal(FedAvg):
        def aggregate_train(self, server_round, replies):
            for reply in replies:
                reply.content["metrics"]["num-examples"] = 1
            return super().aggregate_train(server_round, replies)

    with pytest.raises(PlanError, match="other weights than their examples in round 1"):
        Sites().run(serverless(Equal(), wait_for=0.75), 2, network=ONE_SLOW)


@pytest.mark.slow
def test_a_strategy_that_changes_the_mean_is_stopped_but_one_that_reads_it_is_not():
    class Scaling(FedAvg):
        factor = 1.0

        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return to_record({n: self.factor * a for n, a in from_record(mean).items()}), metrics

    sites, strategy = Sites(), Scaling(fraction_evaluate=0)
    sites.check(sites.run(serverless(strategy, wait_for=0.75), 6, network=ONE_SLOW), 6)
    strategy.factor = 2.0
    with pytest.raises(PlanError, match="changes or replaces the averaged model in round 2"):
        Sites().run(serverless(strategy, wait_for=0.75), 6, network=ONE_SLOW)


def test_a_strategy_with_a_model_for_each_node_is_stopped():
    class Personal(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            first, *others = super().configure_train(server_round, arrays, config, grid)
            own = {**first.content, "arrays": ArrayRecord([2 * one for one in INITIAL])}
            return [Message(RecordDict(own), first.metadata.dst_node_id, "train"), *others]

    with pytest.raises(PlanError, match="sends different models"):
        Project(simulated={"network": ONE_SLOW}).start(serverless(Personal(), wait_for=0.75))


# ----- over real peers


class Slow:
    """Keeps ``node`` in some of its calls until another one has begun to train a later round."""

    def __init__(self, node, until):
        self.node, self.until = node, until  # kind and round -> that later round
        self.reached, self.wanted, self.changed = 0, 0, threading.Condition()

    def only_late_node(self):
        """Keep each order open while a node is merely slowed down by a busy machine."""
        is_closed = LateOrders.is_closed.fget

        def patiently(wait):
            trains = wait.early_cutoff.earlier is not None
            at_work = {n for n, one in wait.orders.items() if trains or not one.is_training}
            held = {self.node} if self.reached < self.wanted else set()
            return is_closed(wait) and at_work | wait._unsent.keys() <= held

        return patch.object(LateOrders, "is_closed", property(patiently))

    def __call__(self, kind, node, round):
        with self.changed:
            if kind == "train":
                self.reached = max(self.reached, round)
                self.changed.notify_all()
            wanted = self.until(kind, round) if node == self.node else 0
            self.wanted = max(self.wanted, wanted)
            assert self.changed.wait_for(lambda: self.reached >= wanted, WAIT_S)


@contextmanager
def small_cells():
    with patch.object(trees, "MAX_SUBGROUP_SIZE", 3):
        trees.tree.cache_clear()
        yield
    trees.tree.cache_clear()


def every_third(last):
    return lambda kind, round: min(round + 2, last) if kind == "train" else 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_nodes", "carrier"),
    [(4, by_flower), (5, small_cells)],
    ids=["parts by messages", "levels"],
)
def test_real_peers_compute_the_reference(num_nodes, carrier):
    sites = Sites(num_nodes, LARGE, Slow(1, every_third(5)))
    share = (num_nodes - 1) / num_nodes
    with peers(num_nodes) as hosts, carrier():
        result = sites.run(without_server(share), 5, hosts=hosts)
    sites.check(result, 5)
    assert not (result.failures or result.missing_models)
    assert any(one.trained and one.arrived < one.round for one in result.late_updates)
    # No node has fallen back to whole models, and the last evaluation is of all.
    model_bytes = flat(first_model(LARGE)).nbytes
    assert result.traffic.bytes_between_clients < 5 * num_nodes * 2 * model_bytes
    assert {node for node, round in sites.evaluated if round == 5} == set(range(num_nodes))


@pytest.mark.slow
def test_a_slow_evaluation_is_left_behind_and_its_node_trains_again():
    sites = Sites(
        3, LARGE, Slow(2, lambda kind, round: 4 if (kind, round) == ("evaluate", 2) else 0)
    )
    with peers(3) as hosts:
        result = sites.run(without_server(0.7), 5, hosts=hosts)
    sites.check(result, 5)
    assert not result.failures
    assert (2, 3) not in sites.given
    assert any(node == 2 and round > 3 for node, round in sites.given)


@pytest.mark.slow
def test_an_update_is_cut_anew_when_a_node_has_gone():
    def until(kind, round):
        return 0 if kind != "train" else 3 if round == 1 else 7

    class WithoutTheLast(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = super().configure_train(server_round, arrays, config, grid)
            gone = max(grid.get_node_ids()) if server_round >= 5 else None
            return [one for one in messages if one.metadata.dst_node_id != gone]

    sites = Sites(4, LARGE, Slow(1, until))
    with peers(4) as hosts:
        result = sites.run(
            serverless(WithoutTheLast(fraction_evaluate=0), wait_for=0.75), 7, hosts=hosts
        )
    sites.check(result, 7)
    assert 3 not in result.plan.active(5)
    assert uses(result, 1)[5] == uses(result, 1)[6] == 1
    assert not result.missing_models


@pytest.mark.slow
@pytest.mark.parametrize("begins", [1, 2], ids=["it never arrives", "it becomes too old"])
def test_real_peers_name_the_lost_share(begins, monkeypatch, caplog):
    slow = Slow(3, lambda kind, round: 5 if (kind, round) == ("train", begins) else 0)

    def release(kind, node, round):
        if (kind, round) == ("evaluate", 4):
            slow("train", 0, 5)

    monkeypatch.setattr(late_sites, "MAX_AGE", 2)
    with peers(4) as hosts:
        Sites(slow=slow, before=release).run(without_server(), 4, hosts=hosts)
    assert lost(caplog) == [(f"{100 * SIZES[3] / sum(SIZES[:4]):.3g} %", "node 3")]


def late_once(rounds=3):
    return Slow(3, lambda kind, round: rounds if (kind, round) == ("train", 1) else 0)


def fail_late(kind, node, round):
    if (kind, node, round) == ("train", 3, 1):
        raise RuntimeError("out of memory")


@pytest.mark.slow
@pytest.mark.parametrize("is_sampled", [False, True], ids=["it fails", "it was given up"])
def test_nobody_waits_for_a_late_training_that_ends_without_an_update(is_sampled):
    sites = Sites(slow=late_once()) if is_sampled else Sites(slow=late_once(), before=fail_late)
    sampling = {"fraction_train": 0.9, "min_train_nodes": 4} if is_sampled else {}
    with peers(4) as hosts:
        result = sites.run(without_server(**sampling), 5, hosts=hosts)
    sites.check(result, 5)
    assert uses(result, 3) == {1: None, 2: None, 3: None}
    assert list(result.failures) == ([] if is_sampled else [3])
    assert not [one for one in result.missing_models if one.round > 1]


@pytest.mark.slow
@pytest.mark.parametrize("is_sampled", [False, True], ids=["after the rounds", "given up"])
def test_a_client_that_dies_in_a_training_which_no_round_collects_has_failed(is_sampled):
    slow = late_once(3 if is_sampled else 5)

    def die_late(kind, node, round):
        if (kind, round) == ("evaluate", 4):
            slow("train", 0, 5)
        if (kind, node, round) == ("train", 3, 1):
            raise Crash("killed")

    sites = Sites(slow=slow, before=die_late)
    sampling = {"fraction_train": 0.9, "min_train_nodes": 4} if is_sampled else {}
    with peers(4) as hosts:
        result = sites.run(without_server(**sampling), 4, hosts=hosts)
    sites.check(result, 4)
    assert list(result.failures) == [3]
    assert "killed" in result.failures[3][0]
    assert (3, 4) in sites.evaluated
    assert result.verdict.without_final_model == ()


@pytest.mark.slow
def test_the_verdict_names_a_stuck_site_that_lacks_the_final_model(tmp_path, monkeypatch, caplog):
    slow, has_ended = Slow(3, lambda kind, round: 9 if round == 2 else 0), threading.Event()
    sites, fetch = Sites(slow=slow), ordered_steps.DirectedSteps.serve

    def serve(*arguments):
        has_ended.set()
        fetch(*arguments)

    def release(round, result):
        slow("train", 0, 9 if round == 3 else 0)  # so that the grid can be closed

    monkeypatch.setattr(ordered_steps.DirectedSteps, "serve", serve)
    monkeypatch.setattr(LateOrder, "is_overdue", property(lambda _: has_ended.is_set()))
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(save_models=f"{tmp_path}/{n}")) for n in range(4)]
        result = sites.run(without_server(fraction_evaluate=0), 3, hosts=hosts, on_round=release)
    sites.check(result, 3)
    assert uses(result, 3) == {2: 1, 3: 1}
    assert [len(list_models(tmp_path / str(node))) for node in range(3)] == [1, 1, 1]
    assert result.failures == {3: ["it is still at its late work, and has missed the timeout"]}
    assert "Node 3 did not get the final model." in caplog.messages


@pytest.mark.slow
def test_a_training_that_begins_when_its_model_is_gone_gives_no_update(monkeypatch):
    slow = Slow(3, lambda kind, round: 6 if (kind, round) == ("begin", 2) else 0)
    sites, mix = Sites(slow=slow), Exchange.mix

    def mix_late(self, slot, round, **options):
        slow("begin", self.peer_client.context.node, round + 1)
        return mix(self, slot, round, **options)

    monkeypatch.setattr(Exchange, "mix", mix_late)
    with peers(4) as hosts, by_flower():
        result = sites.run(without_server(fraction_evaluate=0), 8, hosts=hosts)
    del sites.given[3, 2]
    sites.check(result, 8)
    assert uses(result, 3) == {2: 1, 3: 1, 4: 1, 5: 1, 6: None}
    assert "round 2: it began so late" in result.failures[3][0]
    assert not result.missing_models


def test_an_evaluation_does_not_call_a_training_overdue_whose_reply_it_has_not_read():
    message = SimpleNamespace(metadata=SimpleNamespace(dst_node_id=7))
    roster = SimpleNamespace(grid=None, members=[SimpleNamespace(node_id=7)], live={0})
    training = LateOrder(Mock(SegmentRequest, node=0), message, Mock(now=lambda: 9.0), 5.0, True)
    late = LateOrders(roster, {0: training})
    wait = late.wait(EarlyCutoff(0.5), Mock(), 5.0)
    wait.begin([])
    assert wait.end(()) == (StillWorking(training=frozenset({0})), set())
    assert late.orders == {0: training}


@pytest.mark.slow
def test_a_resumed_run_has_the_mean_and_the_updates_of_its_checkpoint(tmp_path):
    def make(**options):
        return Gossip(wait_for=0.7, weighting="examples", **options)

    slow = Slow(1, lambda kind, round: {1: 3}.get(round, 7) if kind == "train" else 0)
    sites = Sites(3, LARGE, slow)

    def interrupt(round, arrays):
        if round == 6:
            slow("train", 0, 7)  # its training must end, so that the grid can be closed
            raise KeyboardInterrupt

    with peers(3) as hosts:
        with pytest.raises(KeyboardInterrupt):
            sites.run(make(checkpoint=tmp_path), 8, hosts=hosts, evaluate_fn=interrupt)
        sites = Sites(3, LARGE, Slow(1, every_third(8)))
        result = sites.run(
            make(resume=tmp_path, folder=tmp_path / "resumed"),
            8,
            hosts=hosts,
            evaluate_fn=lambda *_: None,
        )
    sites.check(result, 8)
    assert uses(result, 1)[5] == uses(result, 1)[6] == 1
    assert read_run(tmp_path / "resumed").late == lateness(result.late_updates)
    assert not result.missing_models


def test_the_update_of_a_repeated_round_stands_in_after_all_have_restarted(tmp_path):
    def run(sites, **options):
        with ExitStack() as stack:
            hosts = [stack.enter_context(PeerHost(store=Store(tmp_path / n))) for n in "abc"]
            return sites.run(Gossip(wait_for=0.7, **options), 4, hosts=hosts)

    slow = Slow(1, lambda kind, round: 4 if (kind, round) == ("train", 3) else 0)
    with mortal(lambda step: step == "before line segment 2"), pytest.raises(Killed):
        run(Sites(3, slow=slow), checkpoint=tmp_path / "run")
    sites = Sites(3, slow=slow)
    result = run(sites, resume=tmp_path / "run")
    sites.check(result, 4)
    assert min(round for _, round in sites.given) == 2
    assert uses(result, 1) == {3: 2, 4: 3}
    assert not (result.failures or result.missing_models)
