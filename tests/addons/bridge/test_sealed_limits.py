"""What only looks like a mean of sealed replies is refused, and never gives other numbers."""

import numpy as np
import pytest
from flwr.app import Array, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy.aggregate import aggregate
from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords

from flwr_gossip.addons.bridge.arrays.patches import sealed_arrays_in_flower
from flwr_gossip.addons.bridge.arrays.sealed import SealedRecord, TrainedModels
from flwr_gossip.addons.bridge.arrays.sums import SumOfReplies
from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.server_free.errors import PlanError

SHAPE = (3, 3)


def trained(names="w", shape=SHAPE, dtype="float64", held="w"):
    """Return three replies; all numbers of reply i are i + 1."""

    def mean(weights):
        value = sum((place + 1) * w for place, w in weights.items()) / sum(weights.values())
        return {name: Array(np.full(SHAPE, value)) for name in held}

    form = ("arrays", tuple((name, dtype, shape, 0) for name in names))
    return TrainedModels(1, dict.fromkeys(range(3), form), mean, Refusals("Own"))


def flowers_mean(models, weights):
    specs = [one.spec for one in models.tensors(0)]
    return [SumOfReplies(models, one, weights, np.dtype(float), is_mean=True) for one in specs]


def rows_of(models):
    return [SumOfReplies.of(models.tensors(place)[0]) for place in range(3)]


@pytest.mark.parametrize(
    "expression",
    [
        "stack + column",
        "np.multiply.outer(stack, column)",
        "np.multiply(stack, column, where=False)",
        "stack * np.arange(3)",
        "stack.sum(axis=1)",
        "stack.sum(0, None, np.zeros((3, 3)))",
        "stack.mean(0, int)",
        "np.average(stack, 0, np.ones((3, 3, 3)))",
        "np.stack([a, b.ravel()])",
        "a.ravel('F')",
        "a * 1j",
        "a + np.ma.masked_all((3, 3))",
        "np.stack([a, np.ma.masked_all((3, 3))])",
        "np.add(a, 1, out=np.zeros((3, 3), object))",
        "a.astype('f4', casting='safe')",
        "a.astype('f4', 'C', 'safe')",
        "np.maximum(a, b)",
        "(a + b - c) / 2 > 0",
        "np.add(a, 1, out=np.zeros((2, 3, 3)))",
        "np.add(a, 1, out=np.zeros((3, 3), int))",
        "np.add(a, 1, out=np.zeros((3, 3), 'f2'))",
        "np.add(a, 1, out=np.broadcast_to(0.0, (3, 3)))",
        "np.add(a, 1, out=np.ndarray((3, 3), buffer=bytearray(72)))",
        "np.add(a, 1, out=np.frombuffer(bytearray(72)).reshape(3, 3))",
    ],
)
def test_an_operation_that_no_mean_can_replace_is_refused(expression):
    a, b, c = rows = rows_of(trained())
    names = {"a": a, "b": b, "c": c, "stack": np.stack(rows), "column": np.ones((3, 1, 1))}
    with pytest.raises(PlanError, match="needs a server"):
        eval(expression, {"np": np, **names})


@pytest.mark.parametrize("weight", [-1.0, np.nan, np.inf])
def test_an_invalid_weight_is_refused(weight):
    with pytest.raises(PlanError, match="negative or not finite"):
        trained().mean({0: 2.0, 1: weight})


def test_weights_must_not_all_be_zero():
    with pytest.raises(ZeroDivisionError, match="add up to zero"):
        trained().mean({0: 0.0, 1: 0.0})
    with pytest.raises(ZeroDivisionError):
        np.average(np.stack(rows_of(trained())), 0, [0, 0, 0])


def test_replies_that_the_nodes_no_longer_have_cannot_be_averaged():
    models = trained()
    models.close()
    with pytest.raises(PlanError, match="after later ones were sent"):
        models.mean({0: 1.0, 1: 1.0})


@pytest.mark.parametrize("form", [{"names": "wb"}, {"names": "b"}, {"shape": (9,)}])
def test_replies_with_other_arrays_than_the_model_cannot_be_averaged_by_hand(form):
    with pytest.raises(PlanError, match="averages replies by hand"):
        sum(rows_of(trained(**form))) / 3


def test_replies_of_two_trainings_cannot_be_averaged():
    results = [([rows_of(trained())[place]], 1) for place in range(2)]
    with sealed_arrays_in_flower(True), pytest.raises(PlanError, match="different training steps"):
        aggregate(results)


@pytest.mark.parametrize(
    ("change", "mean"),
    [
        (lambda a: a + 10, 12),
        (lambda a: 3 * a, 6),
        (np.zeros_like, 0),
        (lambda a: np.ones(SHAPE), 1),
    ],
)
def test_flowers_old_mean_keeps_a_change_of_the_replies(change, mean):
    with sealed_arrays_in_flower(True):
        (found,) = aggregate([([change(row)], 1) for row in rows_of(trained())])
    np.testing.assert_allclose(found, np.full(SHAPE, mean))


def test_a_single_reply_does_not_become_parameters():
    with sealed_arrays_in_flower(True), pytest.raises(PlanError, match="a single node"):
        ndarrays_to_parameters(rows_of(trained())[:1])


@pytest.mark.parametrize("name", ["added", "renamed"])
def test_flowers_mean_keeps_the_arrays_that_a_strategy_puts_into_the_replies(name):
    models, records = trained(), []
    for place in range(3):
        arrays = SealedRecord.of(models.tensors(place))
        arrays[name] = arrays.pop("w") if name == "renamed" else Array(np.full(SHAPE, 2.0))
        records.append(RecordDict({"arrays": arrays, "metrics": MetricRecord({"n": 1})}))
    with sealed_arrays_in_flower(False):
        np.testing.assert_allclose(aggregate_arrayrecords(records, "n")[name].numpy(), 2)


def test_a_single_reply_does_not_become_a_state_dict(monkeypatch):
    monkeypatch.setattr("flwr.app.ArrayRecord.to_torch_state_dict", lambda *_, **__: {})
    with pytest.raises(PlanError, match="a single node"):
        SealedRecord.of(trained().tensors(0)).to_torch_state_dict()


def test_a_mean_in_integers_is_refused():
    with pytest.raises(PlanError, match="needs a server"):
        np.stack(rows_of(trained(dtype="int64"))).mean(0, "int64")


@pytest.mark.parametrize("use", [np.negative, SumOfReplies.numbers])
def test_no_sum_is_used_while_another_name_lacks_one_of_its_terms(use):
    models = trained()
    total = sum(rows_of(models))
    models.refusals.doubt("adds in place", 1)
    assert "adds in place" in str(models.refusals.cause_of(ZeroDivisionError(), 1))
    with pytest.raises(PlanError, match="adds in place"):
        use(total)


@pytest.mark.parametrize(
    ("change", "numbers"),
    [
        (lambda whole, part: whole[:1], [2]),
        (lambda whole, part: [whole[0], part[1]], [2, 1.5]),
        (lambda whole, part: flowers_mean(whole[0].models, {0: 1.0, 2: 1.0}), [4, 4]),
    ],
)
def test_parameters_keep_a_change_of_flowers_old_mean(change, numbers):
    models = trained("wb", held="wb")
    whole, part = (flowers_mean(models, {0: 0.5, other: 0.5}) for other in (2, 1))
    with sealed_arrays_in_flower(True):
        parameters = ndarrays_to_parameters(change(whole, part))
    assert [one[0, 0] for one in parameters_to_ndarrays(parameters)] == pytest.approx(numbers)
