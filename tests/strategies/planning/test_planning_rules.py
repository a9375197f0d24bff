"""Rules that keep a plan valid, a shortcut exact, and a segment from going on in vain."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from flwr.app import ConfigRecord, Message, RecordDict

from flwr_gossip import Gossip, Round, Teleportation
from flwr_gossip.server_free.algorithms.dsgd import DSGD
from flwr_gossip.server_free.algorithms.server_optimizers import FedAvgM
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Measured, ModelFacts, Report
from flwr_gossip.server_free.topologies import from_matrix
from flwr_gossip.strategies import search
from flwr_gossip.strategies.control.stopping import Stop
from flwr_gossip.strategies.loop import accounting, evaluating, minimum, training_run
from flwr_gossip.strategies.loop.collected import Collected
from flwr_gossip.strategies.loop.fetching import collect_mean, with_stored_start
from flwr_gossip.strategies.loop.hooks import Hooks
from flwr_gossip.strategies.loop.steering import Steering
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.planning import planner
from flwr_gossip.strategies.planning.codec_choice import CodecChoice
from flwr_gossip.strategies.planning.initial_model import is_needed_after
from flwr_gossip.strategies.planning.mean_model import is_common, is_reusable
from flwr_gossip.strategies.planning.partitioning import next_cutting
from flwr_gossip.strategies.runtimes import deployment
from flwr_gossip.strategies.runtimes.deployment import _may_lease_ahead
from flwr_gossip.strategies.values.initial import InitialModel
from flwr_gossip.strategies.values.order import EvaluationOrder, SegmentOrder, Task
from flwr_gossip.strategies.values.spec import RunSpec
from support.apps import initial, play, quadratic_app
from support.scripted_nodes import request_to, scripted_nodes


def planned(strategy):
    """Return the spec and the plan of a run of four nodes."""
    model = InitialModel.of(initial(), strategy.settings, False)
    return SimpleNamespace(
        has_optimizer=False, is_masked=False, settings=strategy.settings, initial=model
    ), strategy.plan(4, 3)


@pytest.mark.parametrize(
    ("topology", "wrong", "says"),
    [
        ("ring", lambda p: None, "must return a Round"),
        ("ring", lambda p: Round([], p.weights), "active has no node"),
        ("ring", lambda p: Round([0, 1, 2, 3], p.weights), "node 3, which cannot train now"),
        ("ring", lambda p: Round([1, 0, 2], p.weights), "each node keeps its slot"),
        ("ring", lambda p: Round(p.active, [1.0]), "must be a dict"),
        (
            "ring",
            lambda p: Round(p.active, {**p.weights, 4: {0: 1.0}}),
            "keys of weights must be .*, got 4",
        ),
        ("alone", lambda p: Round([0, 1], p.weights), "its model would be lost"),
    ],
)
def test_an_impossible_round_of_the_user_is_refused(topology, wrong, says):
    spec, plan = planned(Gossip(topology))
    plan = replace(plan, is_known_ahead=False).with_live(1, [0, 1, 2])
    state = SimpleNamespace(plan=plan, last=0, statuses=dict.fromkeys(range(4), "unused"))
    run = SimpleNamespace(spec=spec, state=state)
    steering = Steering(run, lambda _, one, nodes: wrong(one), weigh_equally=lambda: False)
    with pytest.raises(PlanError, match=says):
        steering.next_plan()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"topology": "ring"},
        {"codec": "bf16"},
        {"codec": "choco:bf16"},
        {"travelling": ["extra"]},
        {"max_staleness": 1},
        {"algorithm": "gradient-tracking"},
        {"robust": 1},
    ],
    ids=str,
)
def test_a_stored_mean_replaces_only_a_plain_exact_average(options):
    spec, plan = planned(Gossip(**{"topology": "complete"} | options))
    assert is_reusable(spec, plan, 1) == (options in ({}, {"codec": "bf16"}))


@pytest.mark.parametrize(
    "strategy", [Gossip("ring"), Gossip("complete", algorithm="exact-diffusion")]
)
def test_one_slot_does_not_stand_for_slots_that_may_differ(strategy):
    assert not is_common(strategy.plan(4, 3), 1, in_parts=True)


def test_a_resumed_run_keeps_its_codec():
    assert CodecChoice(*planned(Gossip("ring", codec="auto")), {2: "bf16"}, True).current == "bf16"


@pytest.mark.parametrize("algorithm", ["gradient-tracking", "exact-diffusion"])
def test_no_coarse_codec_is_chosen_for_an_algorithm_that_it_would_harm(algorithm):
    choice = CodecChoice(*planned(Gossip("ring", codec="auto", algorithm=algorithm)), {}, True)
    assert set(choice.safe) <= {"none", "bf16"}


def test_auto_is_not_recommended_to_a_server_optimizer_which_refuses_it(caplog):
    caplog.set_level("INFO", "flwr")
    slow = [Measured(rounds_s=[0.001], links={0: (1, 100.0)})]
    for algorithm, count in ((FedAvgM(1.0, 0.5), 0), (DSGD(), 1)):
        spec, plan = planned(Gossip(algorithm=algorithm, weighting="examples"))
        choice = CodecChoice(spec, plan, {}, True)
        choice.sizes = dict.fromkeys(choice.sizes, 1000) | {"none": 4000}
        choice.update(2, slow)
        assert caplog.text.count("would choose") == count


@pytest.mark.parametrize("failure", ["", "no model is left"])
def test_the_initial_model_is_sent_again_after_a_failure(failure):
    reports = [Report(rounds=[1], model=ModelFacts(published=(8, 8))), Report(failure=failure)]
    answers = Answers(1, reports={n: SimpleNamespace(report=one) for n, one in enumerate(reports)})
    assert is_needed_after(*planned(Teleportation(2)), answers) == bool(failure)


@pytest.mark.parametrize(
    "fault",
    [
        {},
        {"collected.sketches": {1: range(3)}},
        {"roster.removed": {3}},
        {"roster.live": {0, 1, 2}},
        {"planner.arrivals.leaving": lambda: {3}},
        {"collected.offered": [0]},
    ],
    ids=" ".join,
)
def test_a_segment_starts_from_stored_means_only_if_each_slot_has_one(fault):
    spec, plan = planned(Gossip("complete"))
    run = Mock(runtime=Mock(network=None), roster=Mock(live={0, 1, 2, 3}, removed=()))
    run.spec, run.planner.arrivals.leaving = spec, set
    run.state = Mock(plan=plan, last=1, result=Mock(missing_models=[]))
    run.collected = Mock(offered=range(4), sketches={1: range(4)})
    run.configure_mock(**fault)
    assert with_stored_start(run, SegmentOrder(first=2, last=2, tasks={})).from_stored == (
        not fault
    )


@pytest.mark.parametrize(("is_stopped", "waited_s"), [(False, 2), (True, 0)])
def test_a_run_waits_once_for_its_minimum_unless_it_is_stopped(monkeypatch, is_stopped, waited_s):
    with scripted_nodes() as nodes:
        monkeypatch.setattr(minimum, "time", nodes)
        run = Mock(roster=nodes.roster, state=Mock(last=1), runtime=Mock(unreached=set))
        run.spec = Mock(min_nodes=4, resumed=0, settings=Gossip(join_timeout=2).settings)
        least = minimum.Minimum(run, lambda: None, lambda: is_stopped)
        nodes.roster.mark_absent(3, "no power")
        for _ in range(2):
            assert least.await_nodes() != is_stopped
            assert nodes.now == waited_s


def test_leases_begin_ahead_only_if_no_deadline_is_at_risk():
    assert _may_lease_ahead(Gossip().settings)
    assert not _may_lease_ahead(Gossip(join_timeout=20).settings)


@pytest.mark.parametrize(("join_timeout", "is_asked"), [(20, False), (3600, True)])
def test_known_nodes_are_asked_ahead_only_then(monkeypatch, join_timeout, is_asked):
    monkeypatch.setattr(deployment, "patch_of", Mock())
    monkeypatch.setattr(deployment, "known_peers", known := Mock(return_value={}))
    deployment.lease_known_nodes(object(), Gossip(join_timeout=join_timeout).settings, 900)
    assert known.called == is_asked


def test_an_evaluation_that_is_repeated_with_all_arrays_expects_their_digest(monkeypatch):
    calls = Mock(side_effect=[{"evaluation": False}, {"evaluation": True}])
    monkeypatch.setattr(training_run, "first_calls", calls)
    run, repeat = Mock(state=Mock(plan=Mock(robust=0))), Mock()
    run.collected.served.return_value.digest = "of all"
    order = EvaluationOrder(round=1, tasks={}, digest="of some")
    TrainingRun._settle_unreturned(run, order, Mock(), Mock(), repeat)
    assert repeat.call_args.args[0].digest == "of all"


def test_no_coarse_codec_is_chosen_for_an_own_algorithm_that_mixes_more_than_models():
    class Own(DSGD):
        mixed = ("velocity",)

        def after_rounding(self, own, error):
            return own

    spec, plan = planned(Gossip("ring"))
    spec.settings = Mock(codec="auto", method=Own())
    assert set(CodecChoice(spec, plan, {}, True).safe) == {"none", "bf16"}


def test_a_robust_mean_that_is_fetched_later_is_left_to_no_node():
    run = Mock(state=Mock(plan=Gossip("complete", robust=1).plan(4, 3), last=1, cuttings={}))
    run.planner.serving.return_value = range(4)
    collect_mean(run, range(4))
    run.request.assert_called_once_with({one: Task(slot=one, collect=True) for one in range(4)})


@pytest.mark.parametrize("codec", ["bf16", "choco:bf16"])
def test_differences_with_error_feedback_are_not_cut_into_parts(codec):
    spec = Mock(settings=Gossip("ring", codec=codec).settings, whole_models=False)
    assert RunSpec.allows_parts.fget(spec) == (codec == "bf16")


def test_an_array_that_has_travelled_is_not_omitted_again():
    spec = Mock(one_part_each=False, whole_models=False, model_bytes=44)
    spec.signature, cuttings = request_to(0).run.signature, {}
    for round, omitted in enumerate([["w"], ["w", "b"]], 1):
        report = Report(rounds=[round], model=ModelFacts(published=(8, 8), omitted=omitted))
        cuttings |= next_cutting(spec, cuttings, round, [report], None)
    assert list(cuttings) == [2]


def test_a_change_in_on_round_that_may_apply_late_is_named(caplog):
    config, strategy = ConfigRecord({"lr": 1}), Gossip("ring", fraction_evaluate=0.0)
    play(
        strategy,
        quadratic_app(),
        2,
        1,
        train_config=config,
        on_round=lambda *_: config.update(lr=2),
    )
    assert "on_round has changed" in caplog.text


def test_a_search_has_no_single_plan():
    with pytest.raises(PlanError, match="one plan per pass"):
        Teleportation("auto").plan(4, 1)


def test_a_node_that_the_strategy_leaves_out_does_not_train():
    order = SegmentOrder(first=1, last=1, tasks={0: Task(), 1: Task()})
    assert [task.sits_out for task in order.only([0]).tasks.values()] == [False, True]
    assert order.only(None) == order


@pytest.mark.parametrize(("trained", "count"), [({}, 0), ({2: {0: "records"}}, 1)])
def test_rounds_that_will_be_repeated_with_all_arrays_are_not_recorded(trained, count):
    run, add_rounds = Mock(runtime=Mock(leases=None), _is_outdated=lambda *_: False), Mock()
    underway = Mock(ended=Mock(rounds=range(1, 3), trained=trained))
    run.stop = Stop()
    run.spec = Mock(signature="ab", **{"settings.wait_for": 1})
    run.state = Mock(unreturned="", names=())
    run.carrier.carry_out = lambda order, records, briefing, meanwhile: meanwhile(underway)
    order = SegmentOrder(first=1, last=9, tasks={})
    TrainingRun.send(run, order, Mock(), Mock(attempt=1), add_rounds)
    assert add_rounds.call_count == count


def test_a_hook_that_misses_rounds_is_told_so(caplog):
    class Own(Gossip):
        def configure_train(self, *arguments):
            return []

    arguments = Mock(train={}, evaluate={}, warned=set(), resuming=Mock(has_restored_code=False))
    run = Mock()
    run.spec = Mock(resumed=3, settings=Gossip(compare="cross-site").settings)
    Hooks(Own(), run, arguments)
    assert "for the rounds before the checkpoint" in caplog.text
    assert "while the nodes train alone" in caplog.text


def test_nodes_that_have_evaluated_another_model_than_the_global_one_are_named(caplog):
    run = Mock(state=Mock(is_over=False), evaluations=Mock(idle=None))
    reported = Mock(evaluate_records={}, **{"report.evaluations.lacks_mean": True})
    with scripted_nodes():
        reply = Message(RecordDict(), reply_to=Message(RecordDict(), 3, "evaluate"))
        run.carry_out.return_value = Answers(reports={3: reported}, replies={3: reply})
        evaluating.evaluate_at_nodes(run, Mock(round=2), Mock())
    assert "round 2 has not arrived, so node 3 evaluated" in caplog.text


def test_an_evaluation_without_any_global_model_is_named(monkeypatch, caplog):
    monkeypatch.setattr(evaluating, "mix_again", Mock())
    state = Mock(plan=Gossip("ring").plan(4, 3), last=2)
    evaluating._provide_mean(Mock(state=state, collected=Collected()))
    assert "so all nodes evaluated a slot's model" in caplog.text


@pytest.mark.parametrize("collected", [Collected(holder=0), Collected({(0,): {}})])
def test_no_candidate_is_evaluated_without_its_mean_and_a_holder(monkeypatch, collected):
    monkeypatch.setattr(search, "collect_mean", Mock())
    run = Mock(state=Mock(plan=Gossip("ring").plan(4, 3), last=2), collected=collected)
    assert search._evaluate_mean(run, Mock(slots=[0]), {0: 0}) == []
    run.carry_out.assert_not_called()


@pytest.mark.parametrize(("working", "evaluated"), [({0, 1}, [1]), ({1}, [])])
def test_a_round_whose_evaluators_are_offline_does_not_count_as_evaluated(working, evaluated):
    orders = Mock(_last_round=lambda *_: 2, runtime=Mock(deployed=False))
    orders.runtime.time.working.return_value = working
    orders.evaluations = Mock(due=lambda *_: [1], tasks=lambda *_: {0: Task(evaluate_after=[1])})
    spec, plan = planned(Gossip("ring"))
    state, policy = Mock(plan=plan, last=0), Mock(pauses_after=lambda *_: False)
    assert planner.OrderPlanner.next_order(orders, spec, state, policy).evaluated == evaluated


def test_a_graph_that_falls_apart_without_a_node_is_named(caplog):
    path = from_matrix([[0.75, 0.25, 0], [0.25, 0.5, 0.25], [0, 0.25, 0.75]])
    planner._warn_of_topology(Gossip(path).plan(3, 2).with_live(1, [0, 2]), 1, {0, 2})
    assert "falls into 2 parts" in caplog.text


@pytest.mark.parametrize(
    ("reader", "failure", "round"), [(1, "", 2), (1, "no memory", 0), (0, "", 0), (2, "", 0)]
)
def test_only_a_sound_neighbour_shows_how_long_a_lost_node_took_part(reader, failure, round):
    spec, plan = planned(Gossip("ring"))
    spec.orders_models = False
    reported = Mock(request=request_to(reader), report=Report(rounds=[1, 2, 3], failure=failure))
    order, answers = SegmentOrder(first=1, last=4, tasks={}), Answers(3, reports={reader: reported})
    assert accounting._last_read(spec, plan, order, answers, holder=0) == round
