"""Without options, Gossip and Teleportation have FedAvg's objective and FedAvg's metrics."""

import logging
import math
import os
import random
from dataclasses import dataclass, replace

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Round, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import ModError, NoNodesLeft, PlanError
from flwr_gossip.server_free.plans import VACANT, Plan, auto_period
from flwr_gossip.server_free.schedules import Teleport
from own_rules_kit import Bent
from support.apps import peers

SEEDS = range(int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", "24")))
SIZES = (2000, 12, 300, 12, 75, 40)


@dataclass
class Federation:
    """Sites whose local update adds one to their own entry of the model's row for that round.

    So the final model has each site's share of each round.
    """

    sizes: tuple = SIZES
    num_rounds: int = 12
    dtypes: tuple = (("float64", "float64"),)
    """For each array, the dtype of the initial model and that of the replies."""
    diverges: tuple = ()
    """The site and the round of a loss that is NaN."""
    num_early: int | None = None
    late_after: int = 0
    """The other sites connect after this round."""
    last_trained: int = 0

    def app(self):
        app = ClientApp(mods=[gossip_mod])

        def reply(message, site, size, arrays=None):
            round = message.content["config"]["server-round"]
            own_share = float(message.content["arrays"]["0"].numpy()[:, site].sum())
            metrics = {"own": own_share, "loss": 1.0 + site, "per-class": [1.0 * site, 2.0]}
            if (site, round) == self.diverges:
                metrics["loss"] = math.nan
            metrics |= {} if size is None else {"num-examples": size}
            content = RecordDict({"metrics": MetricRecord(metrics)})
            if arrays:
                content["arrays"] = ArrayRecord(arrays)
            return Message(content, reply_to=message)

        @app.train()
        def train(message, context):
            site = context.node_config["partition-id"]
            self.last_trained = round = message.content["config"]["server-round"]
            arrays = message.content["arrays"].to_numpy_ndarrays()
            for index, (_, dtype) in enumerate(self.dtypes):
                if dtype != "int64":
                    arrays[index] = arrays[index].astype(dtype)
                arrays[index] = arrays[index].copy()
                arrays[index][round - 1, site] += 1
            return reply(message, site, self.sizes[site], arrays)

        @app.evaluate()
        def evaluate(message, context):
            site = context.node_config["partition-id"]
            return reply(message, site, self.sizes[-1 - site])  # the test sets have other sizes

        return app

    def run(self, strategy, hosts=None, **start):
        federation, self.last_trained = self, 0

        class Grid(InProcessGrid):
            def get_node_ids(self):
                are_all_there = federation.last_trained >= federation.late_after
                ids = list(super().get_node_ids())
                return ids if are_all_there else ids[: federation.num_early]

        options = {"node_config": lambda node: {"num-partitions": -1}} if self.num_early else {}
        if hosts:
            options["max_workers"] = len(hosts)
            options["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
        shape = (self.num_rounds, len(self.sizes))
        initial = ArrayRecord([np.zeros(shape, dtype) for dtype, _ in self.dtypes])
        with Grid(self.app(), len(self.sizes), **options) as grid:
            return strategy.start(grid, initial, **{"num_rounds": self.num_rounds, **start})

    def shares(self, strategy, **start):
        return self.run(strategy, **start).arrays["0"].numpy()

    @property
    def by_examples(self):
        return np.tile(np.divide(self.sizes, sum(self.sizes)), (self.num_rounds, 1))


class SameNodes(FedAvg):
    """Flower's FedAvg on the nodes of a plan."""

    def __init__(self, plan):
        super().__init__()
        self.plan = plan

    def configure_train(self, server_round, arrays, config, grid):
        messages = super().configure_train(server_round, arrays, config, grid)
        return self._only(self.plan.active(server_round), messages, grid)

    def configure_evaluate(self, server_round, arrays, config, grid):
        messages = super().configure_evaluate(server_round, arrays, config, grid)
        live = self.plan.live_in(server_round) or range(self.plan.num_nodes)
        return self._only(live, messages, grid)

    def _only(self, nodes, messages, grid):
        ids = list(grid.get_node_ids())
        chosen = {ids[node] for node in nodes if node != VACANT}
        return [message for message in messages if message.metadata.dst_node_id in chosen]


def draw(seed):
    rng = random.Random(seed)
    num_sites, num_rounds = rng.randint(4, 11), rng.choice([3, 12, 23])
    others = [("float32", "float32"), ("int64", "int64"), ("float16", "float32")]
    federation = Federation(
        sizes=tuple(int(rng.lognormvariate(4, 1.5)) + 1 for _ in range(num_sites)),
        num_rounds=num_rounds,
        dtypes=(("float64", "float64"), *rng.sample(others, rng.randint(0, 3))),
        diverges=(rng.randrange(num_sites), rng.choice([1, num_rounds])),
    )
    if rng.random() < 0.5:
        # Between two global averages, a new site would start from its neighbour's model.
        federation.num_early, federation.late_after = rng.randint(3, 4), auto_period(num_rounds)
    options = {"strategy": FedAvg()} if seed % 2 else {}
    return federation, Teleportation(3, **options) if seed % 4 > 1 else Gossip(**options)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed > 3)) for seed in SEEDS]
)
def test_shares_and_metrics_are_those_of_fedavg(seed):
    federation, strategy = draw(seed)
    result = federation.run(strategy)
    assert result.plan.num_nodes == len(federation.sizes)
    assert result.plan.live_in(federation.late_after + 1) in (
        None,
        tuple(range(result.plan.num_nodes)),
    )
    right = replace(federation, num_early=None).run(SameNodes(result.plan))
    for name, array in right.arrays.items():
        np.testing.assert_allclose(result.arrays[name].numpy(), array.numpy(), atol=1e-6)

    assert result.train_metrics_clientapp.keys() == right.train_metrics_clientapp.keys()
    for round, metrics in right.train_metrics_clientapp.items():
        for name in ("loss", "per-class"):  # in gossip, a node trains from a model of its own
            np.testing.assert_allclose(result.train_metrics_clientapp[round][name], metrics[name])
    assert len(result.evaluate_metrics_clientapp) >= min(federation.num_rounds, 6)
    for round, metrics in result.evaluate_metrics_clientapp.items():
        for name, value in right.evaluate_metrics_clientapp[round].items():
            np.testing.assert_allclose(metrics[name], value, err_msg=f"{name} in round {round}")


class Selecting(Gossip):
    def configure_round(self, server_round, planned, nodes):
        active = [VACANT if (slot + server_round) % 3 else slot for slot in range(len(nodes))]
        return Round(active, planned.weights)


class Halving(Teleportation):
    def configure_round(self, server_round, planned, nodes):
        return Round(planned.active[: 2 + server_round % 2], planned.weights)


class OwnPlan(Gossip):
    def plan(self, num_nodes, num_rounds):
        return super().plan(num_nodes, num_rounds)


PAIRS, ONE_PEER = "base-graph:1", "one-peer-exponential"
LINES = [
    (lambda: Gossip(), "examples", PAIRS, 3),
    (lambda: Gossip(strategy=FedAvg()), "examples", PAIRS, 3),
    (lambda: Gossip(strategy=SameNodes(None)), "examples", "complete", 3),
    (lambda: Gossip(momentum=0.6, codec="bf16"), "examples", PAIRS, 3),
    (lambda: Gossip(average_every=5), "examples", PAIRS, 5),
    (lambda: Gossip(average_every=None), "examples", "complete", None),
    (lambda: Gossip(weighting="equal"), "equal", PAIRS, 3),
    (lambda: Gossip(weighting="equal", average_every=None), "equal", ONE_PEER, None),
    (lambda: Gossip(secure=True), "examples", "complete", None),
    (lambda: Gossip(codec="update:int8"), "examples", "complete", None),
    (lambda: Gossip(codec="choco:bf16"), "examples", "ring", None),
    (lambda: Gossip(overlap=True), "examples", "complete", None),
    (lambda: Gossip(travelling=["optimizer"]), "examples", "complete", None),
    (lambda: Gossip(robust=1), "equal", "random-regular:4", None),
    (lambda: Gossip(mixer=Bent(0.5)), "equal", ONE_PEER, None),
    (lambda: Gossip(algorithm="exact-diffusion"), "equal", "ring", None),
    (lambda: Gossip(algorithm="gradient-tracking"), "equal", ONE_PEER, None),
    (lambda: Selecting(), "examples", "complete", None),
    (lambda: OwnPlan(), "equal", ONE_PEER, None),
    (lambda: Gossip("ring"), "equal", "ring", None),
    (lambda: Gossip("ring", strategy=FedAvg()), "examples", "ring", None),
    (lambda: Gossip(ONE_PEER, strategy=FedAvg()), "equal", ONE_PEER, None),
    (lambda: Gossip(f"lazy:{ONE_PEER}", strategy=FedAvg()), "equal", ONE_PEER, None),
    (
        lambda: Gossip(topologies.directed_ring(12), strategy=FedAvg()),
        "equal",
        "directed-ring",
        None,
    ),
    (lambda: Teleportation(4), "examples", "complete", 1),
    (lambda: Teleportation(4, strategy=FedAvg()), "examples", "complete", 1),
    (lambda: Teleportation(4, "ring"), "equal", "ring", None),
    (lambda: Teleportation(4, "ring", strategy=FedAvg()), "equal", "ring", None),
    (lambda: Teleportation(4, "complete", strategy=FedAvg()), "examples", "complete", None),
    (lambda: Teleportation.for_devices(4, strategy=FedAvg()), "equal", ONE_PEER, None),
]


@pytest.mark.parametrize(("make", "weighting", "topology", "average_every"), LINES)
def test_each_line_gets_its_weights_graph_and_averages(make, weighting, topology, average_every):
    from flwr_gossip.addons.bridge.strategy_info import Setting

    strategy = make()
    if hasattr(strategy, "_new_run"):
        strategy = strategy._new_run(Setting())
    plan = strategy._whole_plan(12, 30)
    assert strategy.settings.weighting == weighting
    assert plan.topology.spec.removeprefix("lazy:").startswith(topology)
    assert plan.average_every == average_every


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (Gossip, "defaults follow FedAvg: nodes count by their examples, and evaluate the global"),
        (
            lambda: Gossip("ring"),
            "algorithm: nodes have equal weight, and evaluate their own models",
        ),
        (
            lambda: Gossip("ring", strategy=FedAvg()),
            "is named: nodes count by their examples, and evaluate the global model",
        ),
    ],
)
def test_the_log_says_which_case_applies(make, says, caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        Federation(num_rounds=2).run(make())
    assert sum(says in message for message in caplog.messages[:12]) == 1


@pytest.mark.parametrize(
    ("make", "count"),
    [
        (Gossip, 0),
        (lambda: Gossip("ring"), 1),
        (lambda: Gossip("ring", weighting="equal"), 0),
        (lambda: Gossip(ONE_PEER, strategy=FedAvg()), 1),
        (lambda: Gossip(mixer=Bent(0.5)), 1),
    ],
)
def test_the_log_says_once_if_sites_of_different_sizes_have_equal_weight(make, count, caplog):
    Federation(num_rounds=3).run(make())
    assert caplog.text.count("from 12 to 2,000 examples, but their models have equal") == count


@pytest.mark.parametrize("make", [Selecting, lambda: Halving(4)])
def test_nodes_that_a_rule_selects_count_as_in_fedavg(make):
    federation = Federation(num_rounds=6)
    result = federation.run(make())
    right = federation.shares(SameNodes(result.plan))
    np.testing.assert_allclose(result.arrays["0"].numpy(), right, atol=1e-12)


def test_an_evaluation_between_two_averages_is_of_the_global_model_and_changes_nothing():
    federation = Federation(num_rounds=21)
    result, right = federation.run(Gossip(evaluate_every=2)), federation.run(FedAvg())
    assert list(result.evaluate_metrics_clientapp) == [*range(2, 21, 2), 21]
    for round, metrics in result.evaluate_metrics_clientapp.items():
        assert metrics["own"] == pytest.approx(right.evaluate_metrics_clientapp[round]["own"])
    assert result.digest == federation.run(Gossip()).digest


def test_on_a_named_graph_the_plain_metric_leaves_out_idle_nodes():
    federation = Federation(num_rounds=8)
    result = federation.run(Teleportation(2, "ring", evaluate_every=6))
    active = np.array(result.plan.active(7))
    test_sizes = np.array(SIZES[::-1])[active]
    metrics = result.evaluate_metrics_clientapp[6]
    assert metrics["loss"] == pytest.approx(np.average(1.0 + active, weights=test_sizes))
    assert metrics["loss-all"] != pytest.approx(metrics["loss"])


# ----- clients and strategies without numbers of examples


def test_sites_that_report_no_examples_have_equal_weight():
    shares = Federation(sizes=(None,) * 4).shares(Gossip())
    np.testing.assert_allclose(shares, 0.25)


@pytest.mark.parametrize(
    ("secure", "says"), [(False, "'num-examples' is missing at node 2"), (True, "only some nodes")]
)
def test_the_run_stops_if_only_some_sites_report_examples(secure, says):
    with pytest.raises(ModError, match=says):
        Federation(sizes=(5, 5, None, 5)).run(Gossip(secure=secure))


@pytest.mark.parametrize("make", [Gossip, lambda: Teleportation(2)])
def test_the_run_stops_if_no_site_has_examples(make):
    with pytest.raises(NoNodesLeft, match="'num-examples' is 0 at all nodes"):
        Federation(sizes=(0,) * 4, num_rounds=3).run(make())


def test_a_rule_with_its_own_weights_replaces_those_by_examples():
    class Directed(Gossip):
        def configure_round(self, server_round, planned, nodes):
            return Round(planned.active, {n: {n: 0.5, (n + 1) % len(nodes): 0.5} for n in nodes})

    np.testing.assert_allclose(Federation().shares(Directed()), 1 / len(SIZES))


def test_weights_that_the_user_has_asked_for_need_the_examples():
    with pytest.raises(NoNodesLeft, match="'num-examples' must be a number"):
        Federation(sizes=(None,) * 4).run(Gossip(weighting="examples"))


class PlainMean(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        for reply in replies:
            reply.content["metrics"]["num-examples"] = 1
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("is_deployed", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("num_rounds", [3, 12])
@pytest.mark.parametrize("make", [Gossip, lambda **options: Teleportation(6, **options)])
def test_a_strategy_that_takes_a_plain_mean_gets_equal_weights(make, num_rounds, is_deployed):
    with peers(len(SIZES) * is_deployed) as hosts:
        shares = Federation(num_rounds=num_rounds).shares(make(strategy=PlainMean()), hosts=hosts)
    np.testing.assert_allclose(shares, 1 / len(SIZES))


def test_a_resumed_run_keeps_the_equal_weights_of_its_strategy(tmp_path):
    def die(round, arrays):
        if round == 5:
            raise InterruptedError

    federation = Federation()
    with pytest.raises(InterruptedError):
        federation.run(Gossip(strategy=PlainMean(), checkpoint=tmp_path), evaluate_fn=die)
    shares = federation.shares(Gossip(strategy=PlainMean(), resume=tmp_path))
    np.testing.assert_allclose(shares, 1 / len(SIZES))


def plain_in(*rounds):
    """Return a strategy that takes a plain mean in these rounds, and else weights by examples."""

    class Changing(PlainMean):
        def aggregate_train(self, server_round, replies):
            kind = PlainMean if server_round in rounds else FedAvg
            return kind.aggregate_train(self, server_round, replies)

    return Changing()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "first", "is_deployed"),
    [
        (Gossip, 1, False),
        (Gossip, 2, False),
        (Gossip, 3, False),
        (Gossip, 2, True),
        (Gossip, 3, True),
        (lambda **options: Teleportation(6, **options), 2, True),
    ],
)
def test_a_plain_mean_may_begin_in_any_round_if_all_are_exact(make, first, is_deployed):
    federation, rounds = Federation(num_rounds=3), range(first, 4)
    with peers(len(SIZES) * is_deployed) as hosts:
        result = federation.run(make(strategy=plain_in(*rounds)), hosts=hosts)
    expected = federation.run(plain_in(*rounds))
    np.testing.assert_allclose(result.arrays["0"].numpy(), expected.arrays["0"].numpy())
    for round, metrics in expected.evaluate_metrics_clientapp.items():
        assert result.evaluate_metrics_clientapp[round]["own"] == pytest.approx(metrics["own"])
    assert not str(result.verdict)


@pytest.mark.slow
@pytest.mark.parametrize("dies_in", [3, 4])
def test_a_resumed_run_has_the_weights_of_each_round(dies_in, tmp_path):
    def die(round, arrays):
        if round == dies_in:
            raise InterruptedError

    federation, rounds = Federation(num_rounds=5), (3, 4, 5)
    with pytest.raises(InterruptedError):
        federation.run(Gossip(strategy=plain_in(*rounds), checkpoint=tmp_path), evaluate_fn=die)
    result = federation.run(Gossip(strategy=plain_in(*rounds), resume=tmp_path))
    np.testing.assert_allclose(result.arrays["0"].numpy(), federation.shares(plain_in(*rounds)))
    assert not str(result.verdict)


@pytest.mark.parametrize("first", [1, 3])
@pytest.mark.parametrize("returns_plain", [False, True])
def test_a_weighted_mean_never_turns_into_the_plain_one(first, returns_plain):
    class Both(PlainMean):
        def aggregate_train(self, server_round, replies):
            replies = list(replies)
            weighted = FedAvg.aggregate_train(self, server_round, replies)
            if server_round < first:
                return weighted
            plain = super().aggregate_train(server_round, replies)
            return plain if returns_plain else weighted

    federation = Federation(num_rounds=first)
    if returns_plain:
        shares = federation.shares(Gossip(strategy=Both()))
        np.testing.assert_allclose(shares, federation.shares(Both()))
    else:
        with pytest.raises(PlanError, match="only one kind of mean"):
            federation.run(Gossip(strategy=Both()))


@pytest.mark.parametrize(
    ("federation", "rounds", "says"),
    [
        (Federation(), [2], r"takes a plain mean .* write weighting='equal'"),
        (Federation(sizes=(9, 5, 0)), [1], r"takes a plain mean .* write weighting='equal'"),
        (Federation(num_rounds=3), [1], "later changes the weights of the replies in round 2"),
    ],
)
def test_a_plain_mean_that_the_nodes_cannot_follow_stops_the_run(federation, rounds, says):
    with pytest.raises(PlanError, match=says):
        federation.run(Gossip(strategy=plain_in(*rounds)))


# ----- the project's server code


@pytest.mark.parametrize(("every", "rounds"), [(None, [*range(26)]), (10, [0, 10, 20, 25])])
@pytest.mark.parametrize("make", [Gossip, Teleportation])
def test_only_evaluate_every_skips_the_code_of_the_server(make, every, rounds):
    seen = []
    strategy = make(strategy=FedAvg(fraction_evaluate=0), evaluate_every=every)
    Federation(num_rounds=25).run(strategy, evaluate_fn=lambda round, _: seen.append(round))
    assert seen == rounds


def test_a_strategy_that_discards_a_round_stops_the_run():
    class Guarded(FedAvg):
        def aggregate_train(self, server_round, replies):
            aggregated = super().aggregate_train(server_round, replies)
            return (None, None) if server_round == 2 else aggregated

    with pytest.raises(
        PlanError, match=r"Guarded discards the trained models in round 2\..* serve"
    ):
        Federation().run(Gossip(strategy=Guarded()))


def test_a_subclass_that_returns_other_arrays_stops_the_run():
    class Clipping(Gossip):
        def aggregate_train(self, server_round, replies):
            _, metrics = super().aggregate_train(server_round, replies)
            return ArrayRecord({"0": Array(np.ones((12, 6)))}), metrics

    with pytest.raises(PlanError, match=r"Clipping\.aggregate_train changes the arrays"):
        Federation().run(Clipping())


# ----- several calls of start


def turns_of(strategies, initial=None):
    """Start each strategy for two rounds on one grid, and return the active nodes of all rounds."""
    federation = Federation(sizes=(10,) * 12, num_rounds=2)
    arrays, turns = ArrayRecord([np.zeros((2, 12))]), []
    with InProcessGrid(federation.app(), 12) as grid:
        for strategy in strategies:
            result = strategy.start(grid, initial or arrays, num_rounds=2)
            plan = Plan.from_json(result.plan.to_json())
            arrays, turns = result.arrays, [*turns, plan.active(1), plan.active(2)]
    return turns


@pytest.mark.parametrize(
    "make",
    [
        lambda: [Teleportation(3)] * 3,
        lambda: [Teleportation(3, "ring", strategy=FedAvg())] * 3,
        lambda: [Teleportation.for_devices(3)] * 3,
        lambda: [Teleportation(3) for _ in range(3)],
    ],
)
def test_a_further_start_continues_the_draws(make, caplog):
    caplog.set_level("INFO", "flwr")
    assert turns_of(make()) == [Teleport(12, 3).active(round) for round in range(1, 7)]
    assert "Random draws continue after the 4 rounds of earlier runs" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: Teleportation(3, secure=True),
        lambda: serverless(FedAvg(fraction_train=0.25), secure=True),
    ],
)
def test_a_further_start_gives_the_other_batches_their_turn(make):
    assert set().union(*turns_of([make()] * 2)) == set(range(12))


def test_a_seed_or_a_comparison_from_the_same_model_repeats_the_draws():
    first_turns = [Teleport(12, 3).active(round) for round in (1, 2)]
    assert turns_of([Teleportation(3, seed=0)] * 2) == first_turns * 2
    initial = ArrayRecord([np.zeros((2, 12))])
    assert turns_of([Teleportation(3), Teleportation(3, "ring")], initial) == first_turns * 2
