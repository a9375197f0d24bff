"""``serverless`` gives the result of a Message API strategy, and its code keeps working."""

import logging
from copy import deepcopy
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import Array, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg, FedMedian, FedProx, Result

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies import GossipResult, serverless
from support.flower_projects import INITIAL, SIZES, Project, assert_close
from support.report_pages import page_of

HISTORIES = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")


def assert_same(ours, theirs):
    assert_close(ours.arrays, theirs.arrays)
    for name in HISTORIES:
        wanted = {t: pytest.approx(dict(one)) for t, one in getattr(theirs, name).items()}
        assert {t: dict(one) for t, one in getattr(ours, name).items()} == wanted


def total(round, arrays):
    return MetricRecord({"total": float(arrays["0"].numpy().sum())})


def fetched(caplog):
    return [line for line in caplog.messages if "needed the global model" in line]


class Saving(FedAvg):
    def __init__(self, rounds, **options):
        super().__init__(**options)
        self.rounds, self.saved, self.sites = rounds, {}, set()

    def configure_train(self, server_round, arrays, config, grid):
        config["rate"] = 0.5 / server_round
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.sites |= {r.content["about"]["site"] for r in replies if not r.has_error()}
        arrays, metrics = super().aggregate_train(server_round, replies)
        if server_round in self.rounds:
            self.saved[server_round] = arrays
        return arrays, metrics


class OwnLoop(FedAvg):
    def start(self, grid, initial_arrays, num_rounds=3, stop_after=0):
        result, arrays, self.models = Result(), initial_arrays, []
        for round in range(1, (stop_after or num_rounds) + 1):
            messages = self.configure_train(
                round, arrays, ConfigRecord({"rate": 0.1 * round}), grid
            )
            arrays, metrics = self.aggregate_train(round, grid.send_and_receive(messages))
            self.models.append(arrays)
            result.arrays, result.train_metrics_clientapp[round] = arrays, metrics
            replies = grid.send_and_receive(
                self.configure_evaluate(round, arrays, ConfigRecord(), grid)
            )
            result.evaluate_metrics_clientapp[round] = self.aggregate_evaluate(round, replies)
        return result


@pytest.mark.parametrize(
    ("make", "evaluate_fn", "over_peers"),
    [
        (FedAvg, None, False),
        (lambda: FedProx(proximal_mu=0.2), total, False),
        (lambda: FedProx(proximal_mu=0.2), None, True),
    ],
)
@pytest.mark.slow
def test_the_result_is_that_of_the_strategy(make, evaluate_fn, over_peers):
    failures = frozenset({(1, 2), (1, 3), (0, 5)})
    theirs = Project(3, failures=failures).start(make(), evaluate_fn=evaluate_fn)
    project = Project(3, failures=failures, over_peers=over_peers)
    ours = project.start(serverless(make()), evaluate_fn=evaluate_fn)
    assert isinstance(ours, GossipResult)
    assert_same(ours, theirs)


@pytest.mark.slow
@pytest.mark.parametrize("fraction_evaluate", [0.0, 1.0])
def test_a_plain_strategy_needs_few_messages_and_no_model(fraction_evaluate, caplog):
    caplog.set_level(logging.INFO, logger="flwr")
    project = Project(2, rounds=15, over_peers=True)
    ours = project.start(serverless(FedAvg(fraction_evaluate=fraction_evaluate)))
    assert project.messages <= 8 * project.num_nodes
    assert not fetched(caplog)
    assert not [one for one in caplog.records if "evaluate_every is" in one.getMessage()]
    assert_same(ours, Project(2, rounds=15).start(FedAvg(fraction_evaluate=fraction_evaluate)))


@pytest.mark.slow
def test_a_subclass_gets_the_mean_in_the_rounds_in_which_it_keeps_it(caplog):
    caplog.set_level(logging.INFO, logger="flwr")
    plain, adapted = Saving({2, 5}), Saving({2, 5})
    theirs = Project(2).start(plain)
    assert_same(Project(2).start(serverless(adapted)), theirs)
    for round in (2, 5):
        assert_close(deepcopy(adapted.saved[round]), plain.saved[round])
    assert adapted.sites == plain.sites
    assert type(adapted) is Saving
    assert "after 1 round before the last" in fetched(caplog)[0]


@pytest.mark.slow
@pytest.mark.parametrize("stop_after", [0, 2])
def test_a_loop_of_the_project_keeps_working(stop_after):
    plain, adapted = OwnLoop(), OwnLoop()
    theirs = Project(2).start(plain, stop_after=stop_after)
    ours = Project(2).start(serverless(adapted), stop_after=stop_after)
    assert_same(ours, theirs)
    for found, wanted in zip(adapted.models, plain.models, strict=True):
        assert_close(found, wanted)


@pytest.mark.slow
@pytest.mark.parametrize("make", [FedAvg, lambda **options: Saving((), **options)])
def test_a_fraction_is_fedavg_over_the_sampled_nodes(make):
    project = Project(num_nodes=6, rounds=3)
    result = project.start(serverless(make(fraction_train=0.5, fraction_evaluate=0.7)))
    assert result.plan.num_slots == 3
    arrays, losses = INITIAL, {}
    configs = {call[1]: call[3] for call in project.calls if call[0] == "train"}
    for round, nodes in project.asked("train").items():
        assert nodes == sorted(result.plan.active(round))
        trained = [Project().train(arrays, node, round, configs[round]) for node in nodes]
        weights = [SIZES[node] for node in nodes]
        arrays = [np.average(layer, 0, weights) for layer in zip(*trained, strict=True)]
        testers = project.asked("evaluate")[round]
        assert len(testers) == 4
        own = [Project().loss(arrays, node, round, {}) for node in testers]
        losses[round] = np.average(own, weights=[3 + node for node in testers])
    assert_close(result.arrays, arrays)
    found = {t: one["loss"] for t, one in result.evaluate_metrics_clientapp.items()}
    assert found == pytest.approx(losses)


@pytest.mark.slow
def test_nodes_that_the_project_selects_are_the_ones_that_train():
    class Selecting(FedAvg):
        def _construct_messages(self, record, node_ids, message_type):
            chosen = sorted(node_ids)[record["config"]["server-round"] % 2 :: 2]
            return super()._construct_messages(record, chosen, message_type)

    theirs, project = Project(), Project()
    ours = project.start(serverless(Selecting()))
    assert_same(ours, theirs.start(Selecting()))
    assert project.asked("train") == theirs.asked("train")
    assert not ours.problems()


@pytest.mark.slow
def test_a_metric_function_with_a_state_steers_the_next_round():
    def run(wrap, **options):
        config = ConfigRecord({"rate": 0.4})

        def slow_down(records, key):
            config["rate"] /= 2
            return MetricRecord()

        strategy = wrap(FedAvg(evaluate_metrics_aggr_fn=slow_down))
        return Project(2, **options).start(strategy, train_config=config)

    assert_same(run(serverless, over_peers=True), run(lambda strategy: strategy))


@pytest.mark.slow
def test_evaluate_fn_may_change_the_config_and_the_fraction():
    def run(wrap, **options):
        config, strategy = ConfigRecord({"rate": 0.4}), FedProx(proximal_mu=0.1)

        def steer(round, arrays):
            config["rate"] /= 2
            strategy.fraction_train = 0.5 if round >= 3 else 1.0

        project = Project(3, rounds=4, **options)
        project.start(wrap(strategy), train_config=config, evaluate_fn=steer)
        return sorted((call[1], call[3]["rate"]) for call in project.calls if call[0] == "train")

    assert run(serverless, over_peers=True) == run(lambda strategy: strategy)


CONFIG = ConfigRecord()


def halve_global(records, key):
    CONFIG["rate"] /= 2
    return MetricRecord()


def halve_default(records, key, config=CONFIG):
    config["rate"] /= 2
    return MetricRecord()


@pytest.mark.slow
@pytest.mark.parametrize("halve", [halve_global, halve_default])
def test_a_metric_function_may_change_a_config_of_its_module(halve):
    def run(wrap, **options):
        CONFIG["rate"] = 0.4
        strategy = wrap(FedAvg(train_metrics_aggr_fn=halve))
        return Project(2, rounds=4, **options).start(strategy, train_config=CONFIG)

    assert_same(run(serverless, over_peers=True), run(lambda strategy: strategy))


@pytest.mark.slow
def test_a_callback_may_turn_the_evaluation_on():
    def run(wrap):
        strategy = FedAvg(fraction_evaluate=0.0)

        def turn_on(round, arrays):
            strategy.fraction_evaluate = float(round >= 3)

        return Project(2).start(wrap(strategy), evaluate_fn=turn_on)

    assert_same(run(serverless), run(lambda strategy: strategy))


def test_a_strategy_may_only_evaluate():
    ours = Project(rounds=2).start(serverless(FedAvg(fraction_train=0.0)))
    theirs = Project(rounds=2).start(FedAvg(fraction_train=0.0))
    theirs.arrays = INITIAL  # Flower leaves them empty
    assert_same(ours, theirs)


def test_kept_messages_and_arguments_have_the_model_of_their_round():
    class Keeping(FedAvg):
        def start(self, grid, initial_arrays, num_rounds):
            self.sent, self.seen = [], []
            return super().start(grid, initial_arrays, num_rounds, evaluate_fn=self.see)

        def see(self, round, arrays):
            if round % 2:
                self.seen.append(arrays)

        def configure_train(self, server_round, arrays, config, grid):
            messages = super().configure_train(server_round, arrays, config, grid)
            if server_round % 2:
                self.sent += messages[:1]
            return messages

    plain, adapted = Keeping(), Keeping()
    assert_same(Project(2).start(serverless(adapted)), Project(2).start(plain))
    for found, wanted in zip(adapted.seen, plain.seen, strict=True):
        assert_close(found, wanted)
    for found, wanted in zip(adapted.sent, plain.sent, strict=True):
        assert_close(found.content["arrays"], wanted.content["arrays"])


@pytest.mark.parametrize("when", [0, 2, 5])
@pytest.mark.slow
def test_a_change_of_the_mean_in_place_counts(when):
    def shrink(round, arrays):
        if round == when:
            arrays["0"] = Array(0.5 * arrays["0"].numpy())

    ours = Project(2).start(serverless(FedAvg()), evaluate_fn=shrink)
    assert_same(ours, Project(2).start(FedAvg(), evaluate_fn=shrink))


def look(self, replies, proceed):
    np.linalg.norm(replies[0].content["arrays"].to_numpy_ndarrays()[0])


def look_quietly(self, replies, proceed):
    try:
        look(self, replies, proceed)
    except Exception:
        return proceed(replies)


def reweigh(self, replies, proceed):
    replies[0].content["train-metrics"]["num-examples"] = 1
    return proceed(replies)


def scale(self, replies, proceed):
    arrays, metrics = proceed(replies)
    arrays["0"] = Array(0.99 * arrays["0"].numpy())
    return arrays, metrics


def drop(self, replies, proceed):
    return proceed(replies[1:])


def repeat(self, replies, proceed):
    return proceed([*replies, replies[2]])


def discard(self, replies, proceed):
    return None, proceed(replies)[1]


def read_and_discard(self, replies, proceed):
    proceed(replies)[0].to_numpy_ndarrays()
    return None, None


def doing(deed, rounds=(3,)):
    class Deviating(FedAvg):
        def aggregate_train(self, server_round, replies):
            def proceed(replies):
                return super(Deviating, self).aggregate_train(server_round, replies)

            replies = sorted(replies, key=lambda one: one.content["about"]["site"])
            return deed(self, replies, proceed) if server_round in rounds else proceed(replies)

    return Deviating()


@pytest.mark.parametrize("deed", [drop, repeat, reweigh, scale, discard, read_and_discard])
@pytest.mark.slow
def test_the_nodes_follow_another_aggregation(deed):
    rounds = (1, 3, 4)
    ours = Project(3).start(serverless(doing(deed, rounds)))
    assert_same(ours, Project(3).start(doing(deed, rounds)))
    assert not ours.problems()


@pytest.mark.slow
@pytest.mark.parametrize("deed", [look, look_quietly])
def test_reading_a_single_model_stops_the_run_and_names_the_line(deed):
    seen, line = [], look.__code__.co_firstlineno + 1
    text = rf"reads the arrays of a single node in round 3 \(.*test_serverless.py:{line}\)"
    with pytest.raises(PlanError, match=text):
        Project().start(serverless(doing(deed)), evaluate_fn=lambda round, _: seen.append(round))
    assert seen == [0, 1, 2]


@pytest.mark.parametrize(
    ("deed", "text"),
    [
        (drop, "averages only 3 of 4 replies"),
        (reweigh, "changes the weights"),
        (scale, "changes or replaces the averaged model"),
    ],
)
@pytest.mark.slow
def test_a_sparse_topology_cannot_follow_another_aggregation(deed, text):
    with pytest.raises(PlanError, match=f"{text}.* in round 3. With the topology 'ring'"):
        Project().start(serverless(doing(deed), topology="ring"))


@pytest.mark.slow
def test_with_a_sparse_topology_a_change_in_place_stops_the_run():
    def shrink(round, arrays):
        if round == 2:
            arrays["0"] = Array(0.5 * arrays["0"].numpy())

    with pytest.raises(PlanError, match="changes or replaces the averaged model in round 2"):
        Project().start(serverless(FedAvg(), topology="ring"), evaluate_fn=shrink)


@pytest.mark.slow
def test_with_a_sparse_topology_a_discarded_round_stops_the_run():
    with pytest.raises(PlanError, match="discards the trained models in round 2"):
        Project().start(serverless(doing(discard, (2, 3)), topology="ring"))


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: serverless(FedMedian()), "robust=1"),
        (lambda: serverless(FedAvg), "strategy must be an instance"),
        (lambda: serverless(serverless(FedAvg())), "only once"),
        (lambda: serverless(FedAvg(), fraction_evaluate=0.5), r"set it in FedAvg\("),
        (lambda: serverless(FedAvg(), codec="zip"), "codec"),
    ],
)
def test_mistakes_are_reported_at_once(make, text):
    with pytest.raises(PlanError, match=text):
        make()


@pytest.mark.slow
def test_a_subclass_may_let_flower_sort_out_the_errors():
    class Checking(FedAvg):
        def aggregate_train(self, server_round, replies):
            valid, _ = self._check_and_log_replies(replies, is_train=True)
            return super().aggregate_train(server_round, valid)

    project = {"num_nodes": 3, "rounds": 3, "failures": frozenset({(1, 2)})}
    ours = Project(**project).start(serverless(Checking()))
    assert_same(ours, Project(**project).start(Checking()))


def test_attributes_are_those_of_the_strategy():
    strategy = serverless(Saving(()))
    strategy.rounds = {1}
    Project(rounds=2).start(strategy)
    assert list(strategy.saved) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("fraction", [1.0, 0.5])
def test_a_resumed_run_calls_the_code_only_for_its_own_rounds(fraction, tmp_path):
    def make():
        return Saving(range(9), fraction_train=fraction)

    def interrupt(round, arrays):
        if round == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Project(3).start(serverless(make(), seed=3, checkpoint=tmp_path), evaluate_fn=interrupt)
    strategy, whole = make(), Project(3).start(serverless(make(), seed=3))
    strategy.aggregate_train = calls = Mock(wraps=strategy.aggregate_train)
    resumed = Project(3).start(serverless(strategy, seed=3, resume=tmp_path))
    assert [call.args[0] for call in calls.call_args_list] == [3, 4, 5]
    assert list(strategy.saved) == [1, 2, 3, 4, 5]  # the earlier ones are from the checkpoint
    assert_close(resumed.arrays, whole.arrays)
    assert list(resumed.train_metrics_clientapp) == [1, 2, 3, 4, 5]


class Forgetful(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return arrays, None if server_round == 2 else metrics

    def aggregate_evaluate(self, server_round, replies):
        return None if server_round == 1 else super().aggregate_evaluate(server_round, replies)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "evaluate_fn"), [(FedAvg, None), (FedAvg, total), (Forgetful, None)]
)
def test_a_resumed_run_has_the_strategys_metrics_of_earlier_rounds(kind, evaluate_fn, tmp_path):
    Project(2, rounds=3).start(serverless(kind(), checkpoint=tmp_path), evaluate_fn=evaluate_fn)
    theirs = Project(2).start(kind(), evaluate_fn=evaluate_fn)
    for _ in ("unfinished", "complete"):
        ours = Project(2).start(serverless(kind(), resume=tmp_path), evaluate_fn=evaluate_fn)
        assert_same(ours, theirs)


@pytest.mark.slow
def test_the_options_work_as_usual():
    rounds = []
    strategy = serverless(FedAvg(), topology="ring", evaluate_every=2, compare="alone")
    result = Project(num_nodes=5, rounds=9).start(
        strategy,
        evaluate_fn=total,
        should_stop=lambda round, result: round >= 4,
        on_round=lambda round, result: rounds.append(round),
    )
    assert result.plan.topology.spec == "ring"
    assert rounds == [1, 2, 3, 4]
    assert list(result.evaluate_metrics_clientapp) == [2, 4]
    assert list(result.evaluate_metrics_serverapp) == [0, 2, 4]
    assert result.alone.evaluate_metrics_clientapp


@pytest.mark.slow
def test_the_advice_for_a_median_works():
    result = Project(rounds=2).start(serverless(FedAvg(), robust=1))
    assert result.plan.robust == 1
    assert result.served_round == 2


@pytest.mark.slow
def test_the_report_has_the_nodes_beside_the_evaluation_at_the_server(tmp_path):
    def loss(round, arrays):
        return MetricRecord({"loss": 1.0})

    Project(rounds=2).start(serverless(FedAvg(), folder=tmp_path / "run"), evaluate_fn=loss)
    page = page_of(tmp_path / "run").words()
    assert "loss of the global model" in page
    assert "only a mean is known" not in page


@pytest.mark.usefixtures("no_charts")
@pytest.mark.slow
def test_the_report_calls_losses_that_differ_by_rounding_the_same(tmp_path):
    for name, value in (("one", 9.434354279224559), ("other", 9.434354279224548)):
        strategy = serverless(FedAvg(fraction_evaluate=0.0), folder=tmp_path / name)
        Project(rounds=1).start(strategy, evaluate_fn=lambda *_, v=value: MetricRecord({"loss": v}))
    assert "is the same" in page_of(tmp_path / "one", tmp_path / "other").words()


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, None])
def test_with_many_nodes_the_log_names_a_sparser_topology_unless_that_costs_masks(secure, caplog):
    caplog.set_level(logging.INFO, logger="flwr")
    Project(num_nodes=40, rounds=1).start(serverless(FedAvg(fraction_evaluate=0.0), secure=secure))
    is_named = any("39 others" in line and "base-graph:3" in line for line in caplog.messages)
    assert is_named == (secure is False)
