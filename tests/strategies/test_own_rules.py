"""What users see of their own rules: statuses, metrics, mistakes, refusals and unusual graphs."""

import logging
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

import networkx as nx
import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg, FedMedian
from safetensors.numpy import load_file

from flwr_gossip import Gossip, Mixer, NodeStatus, Round, Teleportation, serverless
from flwr_gossip.server_free import theory, topologies
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.schedules import AllActive, Chosen
from flwr_gossip.server_free.simulation import Network, OnlineTrace
from flwr_gossip.server_free.simulation.vectorized.planners import plan_of
from own_rules_kit import Bent, RandomSchedule, with_schedule
from support.apps import Calls, initial, over_grpc, peers, play, quadratic_app, to_vector
from support.apps import local_update as update
from support.reference import dense
from support.simulated_apps import run_command

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES = 4
CALLS = count()
X0 = to_vector(initial("float64"))


def train(strategy, rounds=4, calls=None, nodes=NODES, **arguments):
    return play(strategy, quadratic_app(calls), nodes, rounds, initial("float64"), **arguments)


def deciding(decide, base=Gossip):
    class Deciding(base):
        def configure_round(self, server_round, planned, nodes):
            return decide(server_round, planned, nodes)

    return Deciding


def as_planned(round, planned, nodes):
    return planned


def failing(fails):
    def before_train(node, round):
        if fails(node, round):
            raise ValueError("no data")

    return before_train


def warnings(caplog, text):
    return [one.message for one in caplog.records if text in one.message and one.levelno >= 30]


# ----- configure_round


@pytest.mark.slow
@pytest.mark.parametrize(("base", "line"), [(Gossip, ["ring"]), (Teleportation, [2, "ring"])])
def test_a_copy_of_the_plan_changes_no_bit(base, line):
    def copied(round, planned, nodes):
        return Round(list(planned.active), {s: dict(row) for s, row in planned.weights.items()})

    result = train(deciding(copied, base)(*line))
    assert result.digest == train(base(*line)).digest
    assert result.plan.decided == ()


def test_the_statuses_have_what_the_nodes_have_reported():
    seen = {}

    def note(round, planned, nodes):
        seen[round] = dict(nodes)
        return Round([-1, 1, 2, 3] if round == 3 else planned.active, planned.weights)

    network = Network(compute_s=[1.0, 2.0, 3.0, 4.0], upload_bytes_per_s=5000)
    grid = {"network": network, "node_config": lambda node: {"peer-name": f"site-{node}"}}
    train(deciding(note)("ring", mixer=Bent(0.5)), grid=grid)
    assert seen[1] == {node: NodeStatus(f"site-{node}") for node in range(NODES)}
    metrics = {"models": 3.0, "loss": 2.0, "num-examples": 1}
    assert seen[4][0] == NodeStatus("site-0", 2, metrics, 1.0, 5000)
    assert (seen[4][3].last_round, seen[4][3].seconds) == (3, 4.0)


@pytest.mark.slow
@pytest.mark.parametrize("has_outages", [False, True])
def test_the_clock_takes_as_long_for_the_plan_as_for_any_order_in_each_round(
    has_outages, tmp_path, monkeypatch
):
    # Under configure_round, each node gets the initial model, since a slot may rest for long.
    spares = "flwr_gossip.strategies.planning.initial_model.may_do_without"
    monkeypatch.setattr(spares, lambda *_: False)

    class ByRound(Teleportation):
        def configure_train(self, *arguments):
            return super().configure_train(*arguments)

    network = Network.mobile(seed=3) if has_outages else Network.home(server_bytes_per_s=1e6)
    results = [
        train(
            kind(4, "one-peer-exponential", folder=tmp_path / kind.__name__),
            12,
            nodes=10,
            grid={"network": network},
        )
        for kind in (ByRound, deciding(as_planned, Teleportation))
    ]
    assert (results[0].digest, results[0].traffic) == (results[1].digest, results[1].traffic)
    assert results[0].simulated_seconds == pytest.approx(results[1].simulated_seconds)
    first, second = (read_run(folder).devices for folder in tmp_path.iterdir())
    assert first.shares.keys() == second.shares.keys()
    for state, shares in first.shares.items():
        np.testing.assert_allclose(shares, second.shares[state], atol=1e-3)


@pytest.fixture(scope="module")
def digest_of_two_rounds():
    return train(Gossip("ring"), 2).digest


WRONG = [
    (lambda p: None, "must return a Round, got None"),
    (
        lambda p: Round([0, 1, 2, 7], p.weights),
        r"active must contain nodes between 0 and 3.*, got 7",
    ),
    (lambda p: Round([0, 1, 1, 3], p.weights), "active has node 1 twice"),
    (lambda p: Round([1, 3], p.weights), "node 1 in slot 0, but in Gossip .* Write -1"),
    (lambda p: Round([], p.weights), "active has no node"),
    (lambda p: Round(p.active, {**p.weights, 2: {2: 0.9}}), "slot 2 has weights that sum to 0.9"),
    (lambda p: Round(p.active, {**p.weights, 2: {2: np.nan}}), "slot 2 has the weight nan"),
    (lambda p: Round(p.active, {**p.weights, 2: {1: 2, 2: -1}}), "the weight -1 for slot 2"),
    (lambda p: Round(p.active, {**p.weights, 2: {9: 1.0}}), "a weight for 9, which is no slot"),
    (lambda p: Round(p.active, {0: {0: 1.0}}), "slot 1 has weights that sum to 0"),
    (lambda p: Round(p.active, np.eye(4)), "must be a dict of slot to dict"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("wrong", "says"), WRONG, ids=[says[:20] for _, says in WRONG])
def test_a_wrong_round_stops_the_run_and_keeps_the_model(
    wrong, says, digest_of_two_rounds, tmp_path
):
    kind = deciding(lambda round, planned, nodes: wrong(planned) if round == 3 else planned)
    with pytest.raises(PlanError, match=f"(?s)^configure_round in round 3.*{says}"):
        train(kind("ring", folder=tmp_path / "run"))
    (info,) = list_models(tmp_path / "run").values()
    assert (info.round, info.digest) == (2, digest_of_two_rounds)


@pytest.mark.slow
def test_a_run_that_a_mistake_has_ended_resumes(tmp_path):
    def divide(round, planned, nodes):
        return 1 / (3 - round) and planned

    with pytest.raises(ZeroDivisionError):
        train(deciding(divide)("ring", checkpoint=tmp_path))
    assert (
        train(deciding(as_planned)("ring", resume=tmp_path)).digest == train(Gossip("ring")).digest
    )


class Counting(Teleportation):
    calls = 0

    def configure_round(self, server_round, planned, nodes):
        self.calls += 1
        oldest = sorted(nodes, key=lambda node: nodes[node].last_round or 0)
        return Round([oldest[self.calls % 2], oldest[2]], planned.weights)


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [False, True])
def test_a_resume_restores_the_statuses_and_the_attributes(is_kept, tmp_path):
    def make(**options):
        return Counting(2, strategy=FedAvg(min_available_nodes=4) if is_kept else None, **options)

    train(make(checkpoint=tmp_path), 3)
    resumed, whole = train(make(resume=tmp_path), 5), train(make(), 5)
    assert (resumed.digest, resumed.plan.decided) == (whole.digest, whole.plan.decided)


def test_weights_by_examples_allow_a_choice_of_nodes_but_not_of_weights():
    assert not train(Counting(2, weighting="examples")).failures
    lonely = deciding(lambda _, planned, nodes: Round([0], {0: {0: 1.0}}), Teleportation)
    with pytest.raises(PlanError, match="weights by examples allow that only in Gossip"):
        train(lonely(2, weighting="examples"))


def test_a_status_has_the_last_failure():
    seen = {}

    def note(round, planned, nodes):
        seen[round] = nodes[0].last_round, nodes[0].last_failure
        return planned

    app = quadratic_app(before_train=failing(lambda *turn: turn == (0, 2)))
    play(deciding(note)("ring"), app, NODES, 4, initial("float64"))
    assert seen == {1: (None, None), 2: (1, None), 3: (1, 2), 4: (3, 2)}


@pytest.mark.slow
@pytest.mark.parametrize("final_average", [True, False])
def test_a_final_mean_over_groups_that_were_kept_apart_is_announced(final_average, caplog):
    pairs = {slot: {slot: 0.5, slot ^ 1: 0.5} for slot in range(NODES)}
    apart = deciding(lambda round, planned, nodes: Round(planned.active, pairs))
    calls = Calls()
    train(apart("alone", final_average=final_average), calls=calls)
    assert len({calls.evaluated[node, 4][0] for node in range(NODES)}) == 2 - final_average
    assert len(warnings(caplog, "has kept 2 groups apart since round 3")) == final_average


def test_a_resting_slot_cannot_keep_its_model_and_the_run_says_so(caplog):
    alone = {slot: {slot: 1.0} for slot in range(NODES)}
    train(deciding(lambda round, planned, nodes: Round([-1, 1, 2, 3], alone))("ring"))
    assert len(warnings(caplog, "round 1: slot 0 rests")) == 1


def test_the_plan_of_a_run_with_rules_is_not_replayed_without_them():
    plan = train(Gossip("ring", mixer=Bent(0.5))).plan
    replay = type("Replay", (Gossip,), {"plan": lambda self, num_nodes, num_rounds: plan})
    with pytest.raises(PlanError, match="the rules of another run"):
        train(replay())


def test_unequal_shares_get_one_warning(caplog):
    star = deciding(lambda _, planned, nodes: Round(planned.active, {s: {0: 1.0} for s in nodes}))
    train(star("ring"))
    assert len(warnings(caplog, "do not have equal weight in the final model")) == 1


REFUSED = [
    {"secure": True},
    {"wait_for": 0.5},
    {"overlap": True},
    {"robust": 1},
    {"max_staleness": 1},
    {"max_epsilon": 1.0},
    {"algorithm": "gradient-tracking"},
    {"algorithm": "push-sum"},
    {"codec": "choco:bf16"},
    {"codec": "update:int8"},
]


@pytest.mark.parametrize("options", REFUSED, ids=str)
def test_options_that_rely_on_the_plan_are_refused_before_round_1(options):
    calls, (name,) = Calls(), options
    with pytest.raises(PlanError, match=f"^configure_round is .*configure_round and {name} "):
        train(deciding(as_planned)("complete", **options), calls=calls)
    with pytest.raises(PlanError, match=rf"^mixer is Bent\(power=1\) and {name} "):
        Gossip("complete", mixer=Bent(1), **options)
    assert not calls.trained


def test_further_refusals():
    with pytest.raises(PlanError, match=r"give the mixer shares = \('num-examples',\)"):
        Gossip(mixer=Bent(1), weighting="examples")
    with pytest.raises(PlanError, match=r"^mixer is .* a search"):
        Teleportation("auto", mixer=Bent(1))
    with pytest.raises(PlanError, match=r"^configure_round is .* a search"):
        train(deciding(as_planned, Teleportation)("auto"))
    with pytest.raises(PlanError, match=r"^schedule is RandomSchedule and secure"):
        train(with_schedule(RandomSchedule(4, 4), "complete", secure=True))


# ----- schedules and topologies


def test_chosen_means_what_it_says():
    calls = Calls()
    train(with_schedule(Chosen(4, 2, ((1, (0, 1)), (3, (3, 2))))), calls=calls)
    assert sorted(calls.trained) == [(0, 1), (0, 2), (1, 1), (1, 2), (2, 3), (2, 4), (3, 3), (3, 4)]


@dataclass(frozen=True)
class Naming:
    nodes: object
    num_nodes: int = 4
    num_slots: int = 2

    def active(self, round, live=None):
        return self.nodes(round)


@pytest.mark.parametrize(
    ("nodes", "says"),
    [
        (lambda round: (0, round), r"the schedule in round 4: active must contain .*, got 4"),
        (lambda round: (1, 1), "the schedule in round 1: active has node 1 twice"),
        (lambda round: (), "no node in round 1"),
        (lambda round: () if round == 4 else (0, 1), "no node in round 4"),
        (lambda round: (next(CALLS) % 3, 3), "other nodes in each call"),
    ],
)
def test_a_wrong_schedule_is_refused_before_round_1(nodes, says):
    calls = Calls()
    with pytest.raises(PlanError, match=says):
        train(with_schedule(Naming(nodes)), calls=calls)
    assert not calls.trained


def test_a_live_node_steps_in_if_a_schedule_names_only_lost_ones(caplog):
    calls = Calls()
    strategy = with_schedule(Naming(lambda round: (0,) if round > 5 else (1, 2)))
    gone = OnlineTrace({node: [(0, 1e6 if node else 2)] for node in range(NODES)})
    network = Network(compute_s=1, availability=gone, server_bytes_per_s=1e9)
    result = train(strategy, 8, calls, grid={"network": network})
    assert [result.plan.active(round) for round in (6, 7, 8)] == [(1, -1), (2, -1), (3, -1)]
    np.testing.assert_allclose(calls.given[3, 8], update(calls.given[2, 7], 2, 7))
    assert len(warnings(caplog, "Your schedule goes on without")) == 1


@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"robust": 1}, {}])
def test_a_plan_that_drops_an_option_gets_a_warning(options, caplog):
    class Bare(Gossip):
        def plan(self, num_nodes, num_rounds):
            return Plan(topologies.complete(num_nodes), AllActive(num_nodes), num_rounds)

    train(Bare(**options), 1)
    assert len(warnings(caplog, "Your plan() lacks")) == len(options)


@pytest.mark.slow
def test_a_resume_needs_the_same_schedule(tmp_path):
    train(with_schedule(RandomSchedule(4, 3), checkpoint=tmp_path), 3)
    with pytest.raises(CheckpointError, match="the schedule in round 1 is"):
        train(with_schedule(RandomSchedule(4, 3, seed=1), resume=tmp_path), 6)
    resumed = train(with_schedule(RandomSchedule(4, 3), resume=tmp_path), 6)
    assert resumed.digest == train(with_schedule(RandomSchedule(4, 3)), 6).digest


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "period"), [("<pairs>", 3), ("ring", None)])
def test_a_topology_of_a_function(spec, period):
    def row(node, phase):
        return {node: 0.5, (1 + 2 * phase - node) % NODES: 0.5}

    strategy = Gossip(topologies.Topology(spec, NODES, period, row, None, 1, True))
    wanted = dense(strategy.plan(NODES, 4), X0, update, 4).mean(axis=0)
    np.testing.assert_allclose(to_vector(train(strategy).arrays), wanted)


def chain_of_plain_means():
    links = nx.to_numpy_array(nx.path_graph(NODES)) + np.eye(NODES)
    return links / links.sum(axis=1, keepdims=True)


def starts_of(strategy, rounds=4):
    calls = Calls()
    result = train(strategy, rounds, calls)
    assert not (result.failures or str(result.verdict))
    return np.array([calls.given[node, rounds] for node in range(NODES)])


def trained(z, round):
    return np.array([update(z[node], node, round) for node in range(NODES)])


def test_the_vectorized_simulation_checks_the_rows_of_a_function():
    doubled = topologies.Topology("f", 4, 1, lambda n, _: {n: 1, (n + 1) % 4: 1}, None, 1, False)
    with pytest.raises(
        PlanError, match="topology 'f' in round 1: slot 0 has weights that sum to 2"
    ):
        plan_of(Gossip(doubled), NODES, 3)


def test_a_matrix_of_which_only_the_rows_sum_to_1(caplog):
    w, z = chain_of_plain_means(), np.tile(X0, (NODES, 1))
    for round in (1, 2, 3):
        z = w @ trained(z, round)
    np.testing.assert_allclose(starts_of(Gossip(topologies.from_matrix(w), weighting="equal")), z)
    (warning,) = [one.message for one in caplog.records if one.levelno >= logging.WARNING]
    assert "node 0 has 20.2 % of the training, and node 1 has 29.8 %" in warning
    with pytest.raises(PlanError, match="the theory needs a doubly stochastic W"):
        theory.spectral_gap(topologies.from_matrix(w))
    with pytest.raises(PlanError, match="corrections need nodes of equal weight"):
        train(Gossip(topologies.from_matrix(w), algorithm="gradient-tracking"))


def test_push_sum_takes_a_matrix_of_which_only_the_columns_sum_to_1():
    p = np.array([[0.5, 0, 0, 0.9], [0.3, 0.2, 0, 0], [0.2, 0.8, 0.6, 0], [0, 0, 0.4, 0.1]])
    x, mass = np.tile(X0, (NODES, 1)), np.ones((NODES, 1))
    for round in (1, 2, 3):
        x, mass = p @ (x + trained(x / mass, round) - x / mass), p @ mass
    graph = topologies.from_matrix(p)
    np.testing.assert_allclose(starts_of(Gossip(graph, algorithm="push-sum")), x / mass)
    with pytest.raises(PlanError, match=r"only the columns .* needs algorithm='push-sum'"):
        train(Gossip(graph))


def test_islands_keep_their_own_models_and_a_simulation_saves_them(caplog, tmp_path):
    graph = topologies.from_networkx(nx.disjoint_union(nx.path_graph(3), nx.empty_graph(1)))
    strategy = Gossip(graph, final_average=False, folder=tmp_path / "run")
    train(strategy)
    assert len(warnings(caplog, "It has 2 parts that do not all reach each other")) == 1
    for node, wanted in enumerate(dense(strategy.plan(NODES, 4), X0, update, 4)):
        (file,) = (tmp_path / "run" / "models").glob(f"*-node-{node}.safetensors")
        arrays = load_file(file)
        np.testing.assert_allclose(arrays["w"].ravel(), wanted[:6])


# ----- mixers


@dataclass(frozen=True)
class Remembering(Mixer):
    def mix(self, own, others, context):
        memory = context.state.setdefault("mixer", ConfigRecord({"calls": 0}))
        memory["calls"] += 1
        mixed = {name: one + memory["calls"] for name, one in others[0].arrays.items()}
        return mixed, {"calls": memory["calls"]}


@pytest.mark.slow
def test_a_mixers_memory_counts_once_for_each_training(tmp_path):
    plain = train(Gossip("ring", mixer=Remembering(), folder=tmp_path / "run"))
    assert plain.mixer_metrics == {t: {n: {"calls": t - 1} for n in range(4)} for t in (2, 3, 4)}
    paused = train(Gossip("ring", mixer=Remembering()), evaluate_fn=lambda round, arrays: None)
    kept = train(serverless(FedAvg(), topology="ring", mixer=Remembering()))
    train(Gossip("ring", mixer=Remembering(), checkpoint=tmp_path / "saved"), 2)
    resumed = train(Gossip("ring", mixer=Remembering(), resume=tmp_path / "saved"))
    for other in (paused, kept, resumed):
        assert (other.digest, other.mixer_metrics) == (plain.digest, plain.mixer_metrics)


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_a_mixers_memory_over_real_peers_and_in_the_report(tmp_path):
    strategy = Gossip("ring", mixer=Remembering(), folder=tmp_path / "run")
    with peers(NODES) as hosts:
        result = train(strategy, grid=over_grpc(hosts))
    assert result.digest == train(Gossip("ring", mixer=Remembering())).digest
    run_command(["report", str(tmp_path / "run"), "--out", str(tmp_path / "report.html")])
    assert "Metrics of the mixer" in (tmp_path / "report.html").read_text()


def test_each_node_keeps_its_slots_model():
    calls = Calls()
    result = train(Gossip("ring", mixer=Bent(0.5)), calls=calls)
    final = np.array([calls.evaluated[node, 4] for node in range(NODES)])
    assert len({model.tobytes() for model in final}) == NODES
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0))


@dataclass(frozen=True)
class Faulty(Mixer):
    fault: str
    node: int | None = 1

    def mix(self, own, others, context):
        arrays = dict((own or others[0]).arrays)
        if own is None or own.round != 1 or self.node not in (None, own.node):
            return arrays, {}
        if self.fault == "raises":
            raise ValueError("no rule")
        changed = {"shape": {"w": np.zeros(3)}, "nan": {"w": arrays["w"] * np.nan}}
        if self.fault == "bare":
            return arrays
        return arrays | changed.get(self.fault, {}), {"note": "x"} if self.fault == "text" else {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "says"),
    [
        ("raises", "no rule"),
        ("shape", "'w' of shape (3,)"),
        ("nan", "NaN"),
        ("bare", "must return two dicts"),
        ("text", "got 'note' with 'x'"),
    ],
)
def test_a_mixers_mistake_is_a_failed_training_with_its_line(fault, says):
    calls = Calls()
    result = train(Gossip("ring", mixer=Faulty(fault)), calls=calls)
    ((reason,),) = result.failures.values()
    assert reason.startswith("round 2: the mixer has failed: ")
    assert says in reason and "(test_own_rules.py, line " in reason
    assert [round for node, round in calls.trained if node == 1] == [1, 3, 4]


def test_a_mixer_that_fails_everywhere_ends_the_run_at_once():
    calls = Calls()
    with pytest.raises(NoNodesLeft, match=r"round 2: the mixer has failed: .*no rule"):
        train(Gossip("ring", mixer=Faulty("raises", None)), 9, calls)
    assert {round for _, round in calls.trained} == {1}


def test_a_failure_in_the_last_mixing_is_named_and_costs_no_model():
    result = train(Gossip("ring", mixer=Faulty("raises", None)), 1)
    assert all("the mixer has failed" in result.failures[node][0] for node in range(NODES))
    np.testing.assert_allclose(to_vector(result.arrays), trained([X0] * 4, 1).mean(axis=0))


class Curious(Remembering):
    shares = ("accuracy",)


def test_a_training_without_a_shared_metric_has_failed():
    with pytest.raises(NoNodesLeft, match="the mixer shares 'accuracy', which is None"):
        train(Gossip(mixer=Curious()))


class WithAttribute(Mixer):
    def __init__(self, rate=1):
        self.rate = rate

    def mix(self, own, others, context):
        return {}, {}


@dataclass
class InPlace(Mixer):
    fails_after: tuple[int, ...] = ()
    diverges: bool = False
    shares = ("loss",)

    def mix(self, own, others, context):
        for other in others:
            for name, array in other.arrays.items():
                own.arrays[name] += array
                array.fill(0)
            if own.round in self.fails_after:
                assert self.diverges
                own.arrays["w"] *= np.nan
        return {name: total / (1 + len(others)) for name, total in own.arrays.items()}, {}


def test_a_mixer_may_change_its_inputs():
    found, right = (train(Gossip("ring", mixer=mixer)).arrays for mixer in (InPlace(), None))
    np.testing.assert_allclose(to_vector(found), to_vector(right))


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["process", "network", "peers"])
def test_the_models_stay_while_a_mixer_fails_everywhere(runtime, caplog):
    calls = Calls()
    with peers(NODES if runtime == "peers" else 0) as hosts:
        grid = {"network": Network.lan()} if runtime == "network" else {}
        mixer = InPlace(tuple(range(3, 10)))
        grid = over_grpc(hosts) if hosts else grid
        result = train(Gossip("ring", mixer=mixer), 11, calls, grid=grid)
    assert {round for _, round in calls.trained} == {1, 2, 3, 11}
    assert len(warnings(caplog, "No node has completed round 4. The models stay")) == 1
    ring, models = topologies.ring(NODES).matrix(1), [X0] * NODES
    for round in (1, 2, 3, 11):
        models = ring @ trained(models, round)
    np.testing.assert_allclose(to_vector(result.arrays), models.mean(axis=0))


@pytest.mark.parametrize("kind", [Gossip, partial(Teleportation, 3)])
def test_a_mixer_that_keeps_returning_invalid_models_ends_the_run(kind):
    calls = Calls()
    with pytest.raises(NoNodesLeft, match=r"the mixer has failed: .*NaN"):
        train(kind("ring", mixer=InPlace(tuple(range(3, 30)), diverges=True)), 30, calls)
    assert {round for _, round in calls.trained} == {1, 2, 3}


def test_the_refusal_of_a_median_names_the_mixer():
    with pytest.raises(PlanError, match=r"Gossip\(mixer=\.\.\., strategy=FedAvg"):
        train(Gossip(mixer=InPlace(), strategy=FedMedian()))


@pytest.mark.slow
def test_a_node_that_pauses_is_not_blamed_for_a_missing_metric():
    app = quadratic_app(before_train=failing(lambda node, round: node == 0))
    result = play(Gossip("ring", mixer=Bent(0.5)), app, NODES, 10, initial("float64"))
    assert {one.round for one in result.missing_models} == set(range(1, 11))
    assert not [one for one in result.missing_models if "metric" in one.reason]


def test_a_mixer_that_the_nodes_would_not_get_is_refused():
    class Local(Remembering):
        pass

    for mixer, says in [
        (Remembering, "must be an instance of a subclass"),
        (Local(), "define it at the top level"),
        (WithAttribute(2), r"WithAttribute\.rate is 2, which the nodes would not get"),
        (Bent(np.inf), "finite numbers"),
    ]:
        with pytest.raises(PlanError, match=says):
            Gossip(mixer=mixer)


def test_a_resume_needs_the_same_mixer(tmp_path):
    train(Gossip(mixer=Bent(0.5), checkpoint=tmp_path), 2)
    for mixer in (None, Bent(0.7)):
        with pytest.raises(CheckpointError, match=r"^mixer is"):
            train(Gossip(mixer=mixer, resume=tmp_path))


def test_a_stored_plan_opens_without_the_users_code():
    plan = Gossip(mixer=Bent(0.5)).plan(4, 3)
    text = plan.to_json().replace("own_rules_kit", "gone")
    assert replace(Plan.from_json(text), mixer=plan.mixer) == plan
