"""A strategy may add up the sealed arrays of its replies with numpy, but not look at one."""

import copy
import io
import pickle
import sys
from functools import partial, reduce

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old_strategies
from flwr.server.strategy.aggregate import aggregate, aggregate_inplace
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies import Gossip, serverless
from support.flower_projects import Project, assert_close


def layers(models):
    return zip(*models, strict=True)


def with_sum(models, sizes, start):
    return [
        sum(n * a for n, a in zip(sizes, one, strict=True)) / sum(sizes) for one in layers(models)
    ]


def with_average(models, sizes, start):
    return [np.average(one, axis=0, weights=sizes) for one in layers(models)]


def with_mean(models, sizes, start):
    return [np.mean(list(one), axis=0) for one in layers(models)]


def with_numpy_sum(models, sizes, start):
    return [np.sum(one, axis=0) / len(one) for one in layers(models)]


def in_place(models, sizes, start):
    total = [np.zeros_like(one) for one in models[0]]
    for model, size in zip(models, sizes, strict=True):
        for own, one in zip(total, model, strict=True):
            own += one * (size / sum(sizes))
    return total


def into_zeros(models, sizes, start):
    total = [np.zeros_like(one) for one in start]
    for model in models:
        for place, one in enumerate(model):
            total[place] += one / len(models)
    return total


def of_updates(models, sizes, start):
    updates = [[new - old for new, old in zip(one, start, strict=True)] for one in models]
    steps = [reduce(np.add, one) / len(one) for one in layers(updates)]
    return [old + 1.5 * np.clip(step, -0.3, 0.3) for old, step in zip(start, steps, strict=True)]


def by_layer(models, sizes, start):
    return [with_sum(models[1:], sizes[1:], start)[0], with_mean(models, sizes, start)[1]]


def of_copies(models, sizes, start):
    narrow = [[one.astype(np.float64).copy() for one in model] for model in copy.deepcopy(models)]
    return aggregate(list(zip(narrow, sizes, strict=True)))


def stacked(models, sizes, start):
    first, second = (np.stack(one) for one in layers(models))
    return [np.average(first, axis=0, weights=sizes), second.mean(0)]


def stacked_and_scaled(models, sizes, start):
    first, second = (np.stack(one, axis=0) for one in layers(models))
    shares = np.array(sizes) / sum(sizes)
    column = shares.reshape(-1, *[1] * (first.ndim - 1))
    return [np.sum(column * first, axis=0), np.tensordot(shares, second, axes=1)]


def through_another_name(models, sizes, start):
    total = [np.zeros_like(one) for one in models[0]]
    for own, arrays in zip(total, layers(models), strict=True):
        for one in arrays:
            own += one
        own /= len(arrays)
    return total


def through_views(models, sizes, start):
    total = [np.zeros_like(one) for one in start]
    for own, arrays in zip(total, layers(models), strict=True):
        view = own[:]
        for one in arrays:
            view += one / len(arrays)
    return total


def through_another_name_of_real_zeros(models, sizes, start):
    total = [np.zeros_like(one) for one in start]
    for own, arrays in zip(total, layers(models), strict=True):
        for one in arrays:
            own += one
        own /= len(arrays)
    return total


def into_the_model(models, sizes, start):
    for model in models:
        for place, one in enumerate(model):
            start[place] += one / 8
    return start


def with_the_model(models, sizes, start):
    return [np.average(one, 0, [50, *sizes]) for one in layers([start, *models])]


def of_whole_models(models, sizes, start):
    (first,) = np.mean([model[:1] for model in models], axis=0)
    return [first, np.mean([model[1] for model in models], axis=0, dtype=np.float64)]


def message_api(rule, **options):
    class ByHand(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.start_arrays = arrays.to_numpy_ndarrays()
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            contents = sorted((one.content for one in replies), key=lambda c: c["about"]["site"])
            models = [one["arrays"].to_numpy_ndarrays() for one in contents]
            sizes = [one["train-metrics"]["num-examples"] for one in contents]
            return ArrayRecord(rule(models, sizes, self.start_arrays)), None

    return ByHand(**options)


def old_api(rule, **options):
    class ByHand(old_strategies.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            self.start_arrays = parameters_to_ndarrays(parameters)
            return super().configure_fit(server_round, parameters, client_manager)

        def aggregate_fit(self, server_round, results, failures):
            results = sorted((one for _, one in results), key=lambda one: one.metrics["site"])
            models = [parameters_to_ndarrays(one.parameters) for one in results]
            sizes = [one.num_examples for one in results]
            return ndarrays_to_parameters(rule(models, sizes, self.start_arrays)), {}

    return ByHand(**options)


RULES = [
    with_sum,
    with_average,
    with_mean,
    with_numpy_sum,
    in_place,
    into_zeros,
    of_updates,
    by_layer,
    of_copies,
    stacked,
    stacked_and_scaled,
    through_another_name,
    into_the_model,
    with_the_model,
    of_whole_models,
]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.slow
def test_a_weighted_mean_is_that_of_a_server(rule):
    project = Project(3, rounds=2)
    ours = project.start(serverless(message_api(rule)))
    assert_close(ours.arrays, project.start(message_api(rule, fraction_evaluate=0)).arrays)
    theirs, _ = project.serve(old_api(rule, fraction_evaluate=0))
    assert_close(project.serve(serverless(old_api(rule)))[0], theirs)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [with_sum, with_average, with_mean, with_numpy_sum, stacked])
def test_a_mean_of_counters_is_that_of_a_server(rule):
    class Counting(Project):
        def train(self, arrays, node, round, config):
            return [arrays[0] + node, np.array([7 * node + round, node % 2])]

    def run(wrap):
        means = []

        def keeping(models, sizes, start):
            means.extend(rule(models, sizes, start))
            return start

        initial = [np.zeros((2, 3), np.float32), np.zeros(2, np.int64)]
        Counting(rounds=1, initial=initial).start(wrap(message_api(keeping)))
        return means

    for found, wanted in zip(run(serverless), run(lambda one: one), strict=True):
        assert found.dtype == wanted.dtype
        np.testing.assert_allclose(found, wanted, rtol=1e-6)


@pytest.mark.parametrize("reads", [(1,), (1, 3)], ids=str)
def test_a_sum_under_two_names_that_is_read_halfway_is_never_wrong(reads):
    def rule(models, sizes, start):
        total = [np.zeros_like(one) for one in models[0]]
        for own, arrays in zip(total, layers(models), strict=True):
            for place, one in enumerate(arrays):
                own += one / len(arrays)
                if place in reads:
                    own.max()
        return total

    project = Project(rounds=1)
    ours = project.start(serverless(message_api(rule)))
    assert_close(ours.arrays, project.start(message_api(rule)).arrays)


def with_a_guard(models, sizes, start):
    """Nothing tells the run of this read through the other name, which lacks the terms so far."""
    total = [np.zeros_like(one) for one in start]
    for place, own in enumerate(total):
        for model in models:
            own += model[place] / len(models)
            sizes.append(np.abs(total[place]).max())
    return [one / max(sizes[len(models) :]) for one in total]


def past_a_view(models, sizes, start):
    total = models[0][0] + models[1][0]
    first_row = total[0]
    total += models[2][0]
    return [total, first_row[:2]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule", [through_another_name_of_real_zeros, through_views, with_a_guard, past_a_view]
)
def test_a_term_that_another_name_of_a_real_array_would_miss_is_refused(rule):
    with pytest.raises(PlanError, match=r"in place .*test_means_by_hand.py:"):
        Project(rounds=1).start(serverless(message_api(rule)))


def test_complete_means_are_real_arrays():
    def rule(models, sizes, start):
        means = [*with_sum(models, sizes, start), *of_copies(models[1:], sizes[1:], start)]
        assert {type(one) for one in means} == {np.ndarray}  # torch.from_numpy takes no others
        for own, mean in zip(start, with_mean(models[1:], sizes, start), strict=True):
            own += 0.1 * mean
        return start

    project = Project(rounds=2)
    assert_close(project.serve(serverless(old_api(rule)))[0], project.serve(old_api(rule))[0])


@pytest.mark.slow
def test_a_mean_that_the_nodes_have_is_not_sent_to_them_again(caplog):
    caplog.set_level("INFO", logger="flwr")
    Project(rounds=3).start(serverless(message_api(with_sum)))
    assert "sends a model" not in caplog.text
    Project(rounds=3).start(serverless(message_api(of_updates)))
    assert caplog.text.count("ByHand sends a model that the nodes do not have") == 1


def into_an_alias(models):
    total = np.zeros(models[0][0].shape)
    for model in models:
        np.add(total, model[0], out=total)


def some_through_another_name(models):
    total = np.zeros(models[0][0].shape)
    other = total
    for model in models:
        other += model[0]
    return [np.nan_to_num(total), np.zeros(2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "look",
    [
        lambda models: np.median([one[0] for one in models], axis=0),
        lambda models: np.mean([one[0] for one in models]),
        lambda models: np.stack([one[0] for one in models]).mean(),
        lambda models: np.stack([one[0] for one in models]).std(axis=0),
        lambda models: np.stack([one[0] for one in models]).sum(axis=1),
        lambda models: np.stack([one[0] for one in models]) * np.ones(3),
        lambda models: np.median(np.stack([one[0] for one in models]), axis=0),
        lambda models: np.stack([one[0] for one in models], axis=1),
        lambda models: models[0][0].astype(np.float16),
        lambda models: np.abs(models[0][0] - models[1][0]),
        lambda models: models[0][0] * models[1][0],
        lambda models: models[0][0] * np.ones((2, 3)),
        lambda models: (1.0 * models[0][0] + 0.0 * models[1][0]).sum(),
        lambda models: np.isnan(models[0][0] - models[1][0]),
        lambda models: np.array(models[0][0]),
        lambda models: models[0][0][0],
        lambda models: models[0][0].flatten()[0],
        lambda models: [models[0][0].flatten()],
        lambda models: models[0][0].flatten("F"),
        lambda models: pickle.dumps(models),
        lambda models: np.save(io.BytesIO(), models[0][0]),
        into_an_alias,
        lambda models: some_through_another_name(models[1:]),
        lambda models: some_through_another_name(models[:1]),
    ],
)
def test_any_other_use_of_the_numbers_is_refused(look):
    strategy = serverless(message_api(lambda models, *_: look(models)))
    with pytest.raises(PlanError, match=r"single nodes? .*in round 1 \(.*test_means_by_hand.py:"):
        Project(rounds=1).start(strategy)


def outcomes_of(tests, wrap, project, api=message_api):
    """Return the results of ``tests(reply's array, start's array)`` for all arrays of a run."""
    outcomes = []

    def rule(models, sizes, start):
        for model in models:
            outcomes.extend(
                test(*pair) for test in tests for pair in zip(model, start, strict=True)
            )
        return with_sum(models, sizes, start)

    run = project.start if api is message_api else project.serve
    run(wrap(api(rule, fraction_evaluate=0.0)))
    return outcomes


def assert_same_outcomes(tests, wrap, project, api=message_api):
    expected = outcomes_of(tests, lambda strategy: strategy, project, api)
    for ours, theirs in zip(outcomes_of(tests, wrap, project, api), expected, strict=True):
        np.testing.assert_array_equal(ours, theirs, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("api", "wrap"),
    [
        (message_api, serverless),
        (old_api, serverless),
        (message_api, lambda strategy: serverless(strategy, secure=True, site_metrics=True)),
        (message_api, lambda strategy: Gossip(strategy=strategy)),
    ],
)
def test_replies_can_be_tested_for_nan_and_infinities(api, wrap):
    tests = [
        lambda array, _: np.isnan(array),
        lambda array, _: np.isinf(array.flatten()),
        lambda array, _: np.isposinf(array) | np.isneginf(array),
        lambda array, _: np.isnan(np.stack([array, 2 * array])),
        lambda array, start: np.isfinite(array - start),
        lambda array, start: np.isnan(array + np.where(start < 0, np.nan, start)),
    ]
    assert_same_outcomes(tests, wrap, Project(3, rounds=2), api)


class Masking(Project):
    def train(self, arrays, node, round, config):
        return [arrays[0] + node + 1, arrays[1]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [
        serverless,
        partial(serverless, secure=True, site_metrics=True),
        lambda one: Gossip(strategy=one),
    ],
)
def test_only_nan_is_ruled_out_in_an_array_that_may_have_infinities(wrap):
    project = Masking(3, rounds=1, initial=[np.zeros(3), np.array([0.0, -np.inf])])
    tests = [lambda array, _: np.isnan(array), lambda array, _: len(array) == 2 or np.isinf(array)]
    assert_same_outcomes(tests, wrap, project)
    with pytest.raises(PlanError, match=r"looks for infinities .*test_means_by_hand.py:"):
        outcomes_of([lambda array, _: np.isfinite(array)], wrap, project)


@pytest.mark.slow
def test_what_no_node_has_checked_is_not_declared_sound(monkeypatch):
    class Dividing(Project):
        def train(self, arrays, node, round, config):
            return [array + (node or np.nan) for array in arrays]

    tests = [lambda array, _: np.isnan(array)]
    monkeypatch.setattr("support.flower_projects.SIZES", [0, 5, 5])
    assert_same_outcomes(tests, serverless, Project(3, rounds=1))
    for kind, options in ((Dividing, {}), (Project, {"private": ["1"]})):
        with pytest.raises(PlanError, match="tests a private array, or one of a single node"):
            outcomes_of(tests, partial(serverless, **options), kind(3, rounds=1))


def with_replies(use):
    class Using(old_strategies.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            results = sorted(results, key=lambda one: one[1].metrics["site"])
            self.found = use(results)
            return super().aggregate_fit(server_round, results, failures)

    return Using()


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        lambda results: [len(one) for one in results[0][1].parameters.tensors],
        lambda results: [sys.getsizeof(one) for one in results[0][1].parameters.tensors],
        lambda results: [
            (one.shape, one.dtype, one.size, one.nbytes, len(one), np.shape(one))
            for one in parameters_to_ndarrays(results[0][1].parameters)
        ],
        lambda results: [round(float(one.sum()), 9) for one in aggregate_inplace(results[1:])],
    ],
)
def test_sizes_and_means_are_known(use):
    ours, theirs = with_replies(use), with_replies(use)
    Project(rounds=1).serve(serverless(ours))
    Project(rounds=1).serve(theirs)
    assert ours.found == theirs.found


@pytest.mark.parametrize("use", [io.BytesIO, bytes, lambda one: one.hex()])
def test_the_bytes_of_a_reply_are_refused(use):
    strategy = with_replies(lambda results: use(results[0][1].parameters.tensors[0]))
    with pytest.raises(PlanError, match=r"reads the arrays of a single node.* write len\(tensor\)"):
        Project(rounds=1).serve(serverless(strategy))


@pytest.mark.slow
def test_a_mean_that_is_read_only_later_is_still_there():
    def keeping(kept):
        def rule(models, sizes, start):
            kept.append(with_sum(models[:2], sizes[:2], start))
            return with_sum(models, sizes, start)

        return message_api(rule)

    ours, theirs = [], []
    Project(rounds=4).start(serverless(keeping(ours)))
    Project(rounds=4).start(keeping(theirs))
    for found, wanted in zip(ours, theirs, strict=True):
        assert_close([np.asarray(one) for one in found], wanted)
