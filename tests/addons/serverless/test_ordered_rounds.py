"""The nodes compute, keep and pass on the models that a project's strategy decides on."""

import pickle
import random
import threading
from contextlib import ExitStack
from itertools import count

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedProx, Strategy
from safetensors.numpy import load_file

from flwr_gossip.addons.serverless.client.directed_exchange import DirectedExchange
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.server_free.errors import GossipError, PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.order import SegmentOrder
from support.apps import Crash, by_flower, peers
from support.flower_projects import EVERYWHERE, Project, assert_close

pytestmark = pytest.mark.usefixtures(
    "running_clock", "patient_probes", "early_parts", "equal_lines"
)

LARGE = [np.linspace(-1.0, 1.0, 30_000), np.zeros(2)]
"""Large enough to be averaged in parts."""
LARGE_BYTES = 240_000


def read(round, arrays):
    return MetricRecord({"first": float(arrays["0"].numpy()[0].sum())})


def both(make, over_peers=False, options=None, start=None, **project):
    """Return the results without and with a server, after checking that their models agree."""
    random.seed(5)
    theirs = Project(**project).start(make(), **start or {})
    random.seed(5)
    strategy = serverless(make(), **options or {})
    ours = Project(over_peers=over_peers, **project).start(strategy, **start or {})
    assert_close(ours.arrays, theirs.arrays)
    wanted = {t: pytest.approx(dict(one)) for t, one in theirs.evaluate_metrics_clientapp.items()}
    assert {t: dict(one) for t, one in ours.evaluate_metrics_clientapp.items()} == wanted
    return ours, theirs


class Eventful(FedAvg):
    """Discards round 2, changes the mean of round 3, skips round 4 and reweights round 5."""

    def configure_train(self, server_round, arrays, config, grid):
        messages = super().configure_train(server_round, arrays, config, grid)
        return [] if server_round == 4 else messages

    def aggregate_train(self, server_round, replies):
        for reply in (one for one in replies if server_round == 5 and not one.has_error()):
            reply.content["train-metrics"]["num-examples"] = 1
        arrays, metrics = super().aggregate_train(server_round, replies)
        if server_round == 3:
            arrays["0"] = Array(0.5 * arrays["0"].numpy())
        return (None if server_round == 2 else arrays), metrics


@pytest.mark.parametrize(("fraction_evaluate", "carrier"), [(1.0, ExitStack), (0.0, by_flower)])
@pytest.mark.slow
def test_each_mean_is_computed_once(fraction_evaluate, carrier):
    with carrier():
        ours, _ = both(
            lambda: FedAvg(fraction_evaluate=fraction_evaluate),
            over_peers=True,
            start={"evaluate_fn": read},
            initial=LARGE,
            rounds=3,
        )
    # In parts, each of four nodes fetches 1.5 models in a round.
    assert 3 * 6 <= ours.traffic.bytes_between_clients / LARGE_BYTES < 3 * 6.1
    assert 4 + 3 <= ours.traffic.bytes_through_server / LARGE_BYTES < 4 + 3 + 1


@pytest.mark.parametrize(
    ("reads", "secure", "orders", "sent"),
    [
        ((1, 2, 3, 4, 5), False, 1, 5),
        ((1, 2, 3, 4, 5), None, 5, 5),  # masked parts come with the order that adds them up
        ((2, 4), False, 3, 3),
        ((2, 4), None, 3, 3),
    ],
)
@pytest.mark.slow
def test_a_mean_that_is_read_in_each_round_comes_with_the_evaluation(
    reads, secure, orders, sent, monkeypatch
):
    def noting(self, order, *args, **kwargs):
        if any(task.collect for task in order.tasks.values()):
            asked.append(isinstance(order, SegmentOrder))
        return carry_out(self, order, *args, **kwargs)

    asked, carry_out = [], TrainingRun.carry_out
    monkeypatch.setattr(TrainingRun, "carry_out", noting)
    start = {"evaluate_fn": lambda round, arrays: read(round, arrays) if round in reads else None}
    ours, theirs = both(FedAvg, start=start, num_nodes=3, options={"secure": secure})
    for round in reads:
        wanted = theirs.evaluate_metrics_serverapp[round]["first"]
        assert ours.evaluate_metrics_serverapp[round]["first"] == pytest.approx(wanted)
    assert (sum(asked), len(asked)) == (orders, sent)


@pytest.mark.slow
def test_a_mean_that_no_code_reads_stays_at_the_nodes():
    class Logging(FedAvg):
        def aggregate_train(self, server_round, replies):
            self.sizes = [one.content["arrays"].count_bytes() for one in replies]
            return super().aggregate_train(server_round, replies)

    ours, _ = both(lambda: Logging(fraction_evaluate=0.0), over_peers=True, initial=LARGE, rounds=3)
    assert ours.traffic.bytes_between_clients / LARGE_BYTES < 3 * 6.1
    assert ours.traffic.bytes_through_server / LARGE_BYTES < 4 + 1 + 1  # the first and the last


@pytest.mark.parametrize(
    ("fractions", "over_peers"),
    [((1.0, 0.0), False), ((0.3, 1.0), False), ((0.5, 0.3), True)],
    ids=str,
)
@pytest.mark.slow
def test_large_models_follow_every_decision(fractions, over_peers):
    def make():
        return Eventful(fraction_train=fractions[0], fraction_evaluate=fractions[1])

    failures = frozenset({(1, 3), (2, 5), (0, 6)})
    ours, _ = both(make, over_peers, num_nodes=7, rounds=7, initial=LARGE, failures=failures)
    assert Plan.from_json(ours.plan.to_json()) == ours.plan


@pytest.mark.slow
@EVERYWHERE
def test_a_node_trains_as_often_as_it_is_asked(over_peers):
    class Repeating(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            for rate in (0.1, 0.6)[: server_round % 3]:
                own = type(config)({**config, "rate": rate})
                content = RecordDict({"arrays": arrays, "config": own})
                messages.append(Message(content, min(grid.get_node_ids()), "train"))
            return messages

    both(Repeating, over_peers, num_nodes=3, rounds=3, initial=LARGE)


@pytest.mark.slow
def test_groups_of_nodes_may_have_models_of_their_own():
    class Clusters(FedAvg):
        def __init__(self):
            super().__init__()
            self.models = {}

        def configure_train(self, server_round, arrays, config, grid):
            config["server-round"] = server_round
            self.groups = {id: place % 2 for place, id in enumerate(sorted(grid.get_node_ids()))}
            contents = ({"arrays": self.models.get(g, arrays)} for g in self.groups.values())
            pairs = zip(contents, self.groups, strict=True)
            return [Message(RecordDict({**c, "config": config}), id, "train") for c, id in pairs]

        def aggregate_train(self, server_round, replies):
            for group in (0, 1):
                own = [one for one in replies if self.groups[one.metadata.src_node_id] == group]
                self.models[group], _ = super().aggregate_train(server_round, own)
            return super().aggregate_train(server_round, replies)

    both(Clusters, initial=LARGE, rounds=3)


@pytest.mark.slow
def test_a_wrapper_runs_as_written_and_its_queries_reach_the_nodes():
    class Largest(Strategy):
        def __init__(self):
            self.inner = FedAvg()

        def configure_train(self, server_round, arrays, config, grid):
            asked = [Message(RecordDict(), id, "query") for id in grid.get_node_ids()]
            replies = grid.send_and_receive(asked)
            large = {r.metadata.src_node_id for r in replies if r.content["about"]["size"] > 20}
            messages = self.inner.configure_train(server_round, arrays, config, grid)
            return [one for one in messages if one.metadata.dst_node_id in large]

        def aggregate_train(self, *arguments):
            return self.inner.aggregate_train(*arguments)

        def configure_evaluate(self, *arguments):
            return self.inner.configure_evaluate(*arguments)

        def aggregate_evaluate(self, *arguments):
            return self.inner.aggregate_evaluate(*arguments)

        def summary(self):
            pass

    both(Largest, rounds=3)


def test_a_strategy_of_this_package_is_not_wrapped():
    with pytest.raises(PlanError, match="Gossip needs no server as it is"):
        serverless(Gossip())


@pytest.mark.slow
def test_a_proxy_runs_the_strategy_inside_it():
    class Proxy:
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

    both(lambda: Proxy(Eventful()), num_nodes=2)


@pytest.mark.parametrize(
    "make", [lambda: serverless(FedAvg()), lambda: serverless(Eventful()), lambda: Gossip("ring")]
)
@pytest.mark.slow
def test_a_result_can_be_pickled_like_flowers(make):
    result = Project(2).start(make())
    loaded = pickle.loads(pickle.dumps(result))  # noqa: S301
    assert_close(loaded.arrays, result.arrays)
    assert loaded.plan == result.plan
    assert repr(loaded) == repr(result)


class Decaying(FedAdam):
    def aggregate_train(self, server_round, replies):
        self.eta *= 0.8
        found = super().aggregate_train(server_round, replies)
        self.saved = pickle.dumps((self.m_t, self.eta))
        return found


@pytest.mark.slow
def test_a_subclass_of_an_optimizer_has_its_state():
    both(lambda: Decaying(fraction_train=0.5))


@pytest.mark.slow
def test_with_a_checkpoint_the_nodes_have_that_state(tmp_path):
    class Looking(FedAdam):
        def aggregate_train(self, server_round, replies):
            self.seen = len(self.m_t or ())

    with pytest.raises(PlanError, match=r"reads its optimizer's m_t.*without a checkpoint"):
        Project().start(serverless(Looking(), checkpoint=tmp_path))


@pytest.mark.slow
def test_with_a_checkpoint_every_mean_must_be_the_optimizers(tmp_path):
    class WarmingUp(FedAdam):
        def aggregate_train(self, server_round, replies):
            return FedAvg.aggregate_train(self, server_round, replies)

    both(WarmingUp, num_nodes=2, rounds=2)
    with pytest.raises(PlanError, match="averages replies without its optimizer in round 1"):
        Project().start(serverless(WarmingUp(), checkpoint=tmp_path))


@pytest.mark.parametrize("more", [-2, 2])
@pytest.mark.slow
def test_a_start_of_the_project_decides_on_the_number_of_rounds(more):
    class Longer(FedAvg):
        def start(self, grid, initial_arrays, rounds):
            return super().start(grid, initial_arrays, num_rounds=rounds + more)

    ours, _ = both(Longer, num_nodes=2, rounds=4)
    assert (ours.plan.num_rounds, ours.served_round) == (4 + more, 4 + more)


class TrainingTwice(FedAvg):
    """Lets two nodes go on from the mean, before or after the training of each round."""

    def __init__(self, where, pools=False):
        super().__init__()
        self.where, self.pools = where, pools

    def again(self, server_round, arrays):
        config = ConfigRecord({"server-round": server_round, "rate": 0.1})
        content = RecordDict({"arrays": arrays, "config": config})
        nodes = sorted(self.grid.get_node_ids())[:2]
        return self.grid.send_and_receive([Message(content, node, "train") for node in nodes])

    def configure_train(self, server_round, arrays, config, grid):
        self.grid = grid
        if self.where == "before":
            arrays, _ = super().aggregate_train(server_round, self.again(server_round, arrays))
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        if self.where == "before":
            return arrays, metrics
        more = self.again(server_round, arrays)
        return super().aggregate_train(server_round, [*replies, *more] if self.pools else more)


@pytest.mark.parametrize("where", ["before", "after"])
@pytest.mark.slow
def test_a_strategy_may_train_again_within_a_round(where):
    start = {"evaluate_fn": read}
    ours, theirs = both(lambda: TrainingTwice(where), start=start, num_nodes=3, rounds=3)
    for name in ("train_metrics_clientapp", "evaluate_metrics_serverapp"):
        wanted = {t: pytest.approx(dict(one)) for t, one in getattr(theirs, name).items()}
        assert {t: dict(one) for t, one in getattr(ours, name).items()} == wanted
    assert ours.served_round == 6


@pytest.mark.slow
def test_a_second_training_is_refused_if_rounds_are_counted_or_mixed(tmp_path):
    with pytest.raises(PlanError, match=r"train a second time in round 1\. With checkpoint, send"):
        Project().start(serverless(TrainingTwice("after"), checkpoint=tmp_path))
    with pytest.raises(PlanError, match=r"train a second time in round 1\. With .*ring"):
        Project().start(serverless(TrainingTwice("after"), topology="ring"))
    with pytest.raises(PlanError, match=r"replies of different training steps .*ordered_rounds.py"):
        Project().start(serverless(TrainingTwice("after", pools=True)))


@pytest.mark.slow
def test_the_log_says_when_the_server_gets_the_model_of_one_node(caplog):
    class First(FedAvg):
        def aggregate_train(self, server_round, replies):
            first = min(replies, key=lambda one: one.content["about"]["site"])
            return super().aggregate_train(server_round, [first])

    both(First, start={"evaluate_fn": read}, rounds=2)
    assert caplog.text.count("First averages a single reply of round 1, so the server gets") == 1


@pytest.mark.parametrize("first", [1, 3])
@pytest.mark.slow
def test_a_start_of_the_project_may_run_flowers_loop_twice(first):
    seen = []

    def noting(round, arrays):
        seen.append(round)
        return read(round, arrays)

    class TwoPhases(FedAvg):
        def start(self, grid, initial_arrays, num_rounds, evaluate_fn):
            warm = super().start(grid, initial_arrays, first, evaluate_fn=evaluate_fn)
            self.fraction_train = 0.5
            return super().start(grid, warm.arrays, num_rounds, evaluate_fn=evaluate_fn)

    ours, theirs = both(TwoPhases, start={"evaluate_fn": noting}, num_nodes=3, rounds=3)
    assert seen == 2 * [*range(first + 1), *range(4)]
    assert list(ours.train_metrics_clientapp) == list(theirs.train_metrics_clientapp) == [1, 2, 3]
    assert ours.plan.num_rounds == first + 3
    with pytest.raises(PlanError, match=f"second loop in round {first + 1}. With the topology"):
        Project(rounds=3).start(serverless(TwoPhases(), topology="ring"), evaluate_fn=read)


@pytest.mark.slow
def test_with_a_checkpoint_a_step_of_the_optimizer_cannot_be_discarded(tmp_path):
    class Discarding(FedAdam):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return (None if server_round == 2 else arrays), metrics

    both(Discarding, num_nodes=2, rounds=4)
    with pytest.raises(PlanError, match="changes or replaces the averaged model in round 3"):
        Project(2).start(serverless(Discarding(), checkpoint=tmp_path))


@pytest.mark.slow
def test_the_own_evaluations_of_a_strategy_are_always_answered(tmp_path):
    class Probing(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            probes = self.configure_evaluate(server_round, arrays, config, grid)
            counts.append(len(grid.send_and_receive(probes)))
            return super().configure_train(server_round, arrays, config, grid)

    counts = []
    Project(rounds=2).start(serverless(Probing(), evaluate_every=2, checkpoint=tmp_path))
    Project(rounds=4).start(serverless(Probing(), evaluate_every=2, resume=tmp_path))
    assert counts == [4, 4, 4, 4]


@pytest.mark.slow
def test_a_property_of_a_subclass_is_read_in_each_round():
    class Scheduled(FedProx):
        values = None

        @property
        def proximal_mu(self):
            self.values = self.values or count(1)
            return 0.01 * next(self.values)

        @proximal_mu.setter
        def proximal_mu(self, value):
            pass

    project = Project(2, over_peers=True)
    project.start(serverless(Scheduled()))
    assert len({call[3]["proximal-mu"] for call in project.calls if call[0] == "train"}) == 5


def test_dropped_replies_never_replace_those_that_are_lost(monkeypatch):
    class OnlyOne(FedAvg):
        def aggregate_train(self, server_round, replies):
            chosen = [one for one in replies if one.content["about"]["site"] == "site 2"]
            return super().aggregate_train(server_round, chosen)

    def losing(self, id, answer, part=None):
        return Missing(id, "gone", "lost") if id.node == 2 else accept(self, id, answer, part)

    accept = ModelValidator.accept
    monkeypatch.setattr(ModelValidator, "accept", losing)
    with pytest.raises(GossipError):
        Project(rounds=1).start(serverless(OnlyOne(fraction_evaluate=0.0)))


@pytest.mark.slow
@pytest.mark.parametrize("changes", [True, False], ids=["uploaded", "earlier mean"])
@pytest.mark.usefixtures("patient_fetches")
def test_a_peer_that_dies_with_a_model_of_the_strategy_costs_only_its_node(changes, monkeypatch):
    class Deciding(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round == 1:
                self.first = arrays
            elif server_round == 3 and changes:
                arrays["0"] = Array(0.5 * arrays["0"].numpy())
            elif server_round == 3:
                arrays = self.first
            return arrays, metrics

    def dying(self, order, *args, **kwargs):
        if order.first == order.last == 4:
            dead.append(order.model.model.holders[0])
            hosts[dead[0]].stop()
        return carry_out(self, order, *args, **kwargs)

    dead, carry_out = [], TrainingRun.carry_out
    monkeypatch.setattr(TrainingRun, "carry_out", dying)
    monkeypatch.setattr("flwr_gossip.strategies.nodes.messenger._GRACE_S", 0.1)
    with peers(4) as hosts:
        strategy = serverless(Deciding(fraction_evaluate=0.0), peer_timeout=5.0)
        ours = Project(rounds=4, hosts=hosts).start(strategy)
    theirs = Project(rounds=4, failures={(dead[0], 4)}).start(Deciding(fraction_evaluate=0.0))
    assert_close(ours.arrays, theirs.arrays)
    assert list(ours.failures) == dead


@pytest.mark.slow
def test_an_earlier_mean_that_is_lost_is_not_replaced_by_another_model(monkeypatch):
    class Discarding(FedAvg):
        def aggregate_train(self, server_round, replies):
            if server_round == 4:
                monkeypatch.setattr(DirectedExchange, "_fetch_from_any", lambda *_, **__: None)
            return super().aggregate_train(server_round, replies if server_round == 1 else [])

    with pytest.raises(GossipError, match="round 5: no node has delivered the model"):
        Project().start(serverless(Discarding(fraction_evaluate=0.0)))


@pytest.fixture(scope="module")
def eventful_model():
    return Project(2, rounds=6).start(Eventful()).arrays


@pytest.mark.parametrize(
    ("last", "killed"), [(1, False), (2, True), (3, False), (3, True), (4, False), (5, True)]
)
@pytest.mark.slow
def test_a_run_resumes_with_the_model_of_its_strategy(last, killed, eventful_model, tmp_path):
    def interrupt(round, arrays):
        if round > last:
            raise KeyboardInterrupt

    first = serverless(Eventful(), checkpoint=tmp_path)
    if killed:
        with pytest.raises(KeyboardInterrupt):
            Project(2, rounds=6).start(first, evaluate_fn=interrupt)
    else:
        Project(2, rounds=last).start(first)
    project = Project(2, rounds=6)
    ours = project.start(serverless(Eventful(), resume=tmp_path))
    assert min(project.asked("evaluate")) == last + 1
    assert_close(ours.arrays, eventful_model)
    assert [len(set(ours.plan.active(t)) - {-1}) for t in range(1, 7)] == [2, 2, 2, 0, 2, 2]


@pytest.mark.parametrize(("fraction_evaluate", "over_peers"), [(1.0, False), (0.0, True)])
@pytest.mark.slow
def test_a_client_that_crashes_costs_only_its_reply(fraction_evaluate, over_peers):
    def crash(node, round):
        if (node, round) in {(1, 2), (1, 3), (2, 5)}:
            raise Crash("the process has ended")

    ours, _ = both(
        lambda: FedAvg(fraction_evaluate=fraction_evaluate),
        over_peers,
        start={"evaluate_fn": read},
        num_nodes=3,
        before_train=crash,
    )
    assert {node: len(reasons) for node, reasons in ours.failures.items()} == {1: 2, 2: 1}


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_late_node_costs_only_its_reply():
    is_over = threading.Event()

    def hold(node, round):
        if (node, round) == (2, 2):
            assert is_over.wait(200.0)

    class Noting(FedAvg):
        def aggregate_train(self, server_round, replies):
            counts.append(len(replies))
            is_over.set() if server_round == 2 else None
            return super().aggregate_train(server_round, replies)

    counts = []
    project = Project(rounds=3, over_peers=True, initial=LARGE, before_train=hold)
    ours = project.start(serverless(Noting()), timeout=8)
    theirs = Project(rounds=3, initial=LARGE, failures=frozenset({(2, 2)})).start(FedAvg())
    assert counts == [4, 3, 4]
    assert_close(ours.arrays, theirs.arrays)
    assert ours.failures == {2: ["no reply within timeout=8 s"]}


@pytest.mark.slow
def test_the_sites_save_the_model_that_the_strategy_returns(tmp_path):
    class Best(FedAvg):
        def start(self, grid, initial_arrays, num_rounds):
            seen = {}
            result = super().start(grid, initial_arrays, num_rounds, evaluate_fn=seen.__setitem__)
            result.arrays = seen[2]
            return result

    with ExitStack() as stack:
        folders = [tmp_path / str(node) for node in range(2)]
        hosts = [stack.enter_context(PeerHost(save_models=str(one))) for one in folders]
        ours = Project(2, rounds=3, hosts=hosts).start(serverless(Best()))
    assert_close(ours.arrays, Project(2, rounds=2).start(FedAvg()).arrays)
    for folder in folders:
        ((path, info),) = list_models(folder).items()
        assert info.digest == ours.digest
        assert_close([load_file(path)[name] for name in ("0", "1")], ours.arrays)


@pytest.mark.slow
def test_should_stop_sees_the_metrics_and_the_model_of_the_strategy(caplog):
    def worst(records, key):
        return MetricRecord({"worst": max(one["metrics"]["loss"] for one in records)})

    def should_stop(round, result):
        seen.append((result.evaluate_metrics_clientapp[round]["worst"], result.arrays))
        return round == 2

    seen = []
    caplog.set_level("INFO", logger="flwr")
    strategy = serverless(FedAvg(evaluate_metrics_aggr_fn=worst))
    ours = Project().start(strategy, should_stop=should_stop)
    assert "[ROUND 4/5]" not in caplog.text
    for rounds, (metric, arrays) in enumerate(seen, start=1):
        theirs = Project(rounds=rounds).start(FedAvg(evaluate_metrics_aggr_fn=worst))
        assert metric == pytest.approx(theirs.evaluate_metrics_clientapp[rounds]["worst"])
        assert_close(arrays, theirs.arrays)
    assert_close(ours.arrays, theirs.arrays)


def test_a_model_with_other_arrays_is_refused_if_an_option_fixes_them():
    class Growing(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return ArrayRecord([*arrays.to_numpy_ndarrays(), np.zeros(1)]), metrics

    with pytest.raises(PlanError, match="it has an array '2', which the nodes' models lack"):
        Project().start(serverless(Growing(), unreturned="keep"))


def test_a_loop_outside_start_is_stopped_before_it_sends_a_model():
    with pytest.raises(PlanError, match="around the outermost strategy"):
        serverless(FedAvg()).configure_train(1, ArrayRecord(), None, None)


def run_sampled(wrap, **project):
    random.seed(1)
    return Project(rounds=6, initial=LARGE, **project).start(wrap(Eventful(fraction_train=0.75)))


@pytest.fixture(scope="module")
def sampled_with_a_server():
    return run_sampled(lambda strategy: strategy)


@pytest.mark.parametrize(
    ("options", "over_peers"),
    [
        ({"codec": "update:int8"}, True),
        ({"codec": "update:int8"}, False),
        ({"codec": "fp16"}, False),
        ({"codec": "auto"}, False),
        ({"private": ["1"]}, False),
    ],
    ids=str,
)
@pytest.mark.slow
def test_options_work_with_every_decision(options, over_peers, sampled_with_a_server):
    ours = run_sampled(lambda strategy: serverless(strategy, **options), over_peers=over_peers)
    theirs = sampled_with_a_server
    np.testing.assert_allclose(ours.arrays["0"].numpy(), theirs.arrays["0"].numpy(), atol=0.01)
    assert not ours.missing_models


@pytest.mark.slow
def test_on_a_sparse_topology_flower_draws_the_nodes_too():
    def trained(wrap, **options):
        random.seed(2)
        project = Project(num_nodes=6, **options)
        project.start(wrap(FedAvg(fraction_train=0.7)))
        return project.asked("train")

    on_ring = trained(lambda one: serverless(one, topology="ring", weighting="equal"))
    assert on_ring == trained(lambda one: one)
