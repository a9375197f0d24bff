"""What a node uses in place of a whole model that is missing or invalid."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip import Mixer
from flwr_gossip.clients import (
    assembly,
)
from flwr_gossip.clients.exchange import (
    HalfStep,
    ModelMetadata,
    shared_mean,
    ties,
)
from flwr_gossip.clients.exchange import custom_mixer as users_mixer
from flwr_gossip.clients.exchange.fetcher import ValidModel
from flwr_gossip.clients.exchange.frozen import equal_up_to_rounding
from flwr_gossip.clients.exchange.metadata import MAX_VALUE_LENGTH
from flwr_gossip.clients.user.records import join
from flwr_gossip.clients.user.user_code import directly
from flwr_gossip.server_free.algorithms.momentum import Momentum
from flwr_gossip.server_free.algorithms.overlap import START, Overlap
from flwr_gossip.server_free.algorithms.server_optimizers import FedAdam
from flwr_gossip.server_free.arrays.layouts import MAX_NAME
from flwr_gossip.server_free.arrays.models import (
    raw_metadata_of,
    signature,
    with_metadata,
)
from flwr_gossip.server_free.arrays.roles import (
    find_roles,
)
from flwr_gossip.server_free.errors import (
    ModelError,
    PeerError,
    PlanError,
    WireError,
)
from flwr_gossip.server_free.messages import (
    FROM_SCRATCH,
    MOST_MIXER_METRICS,
    Arrived,
    ExchangeOptions,
    MissingModel,
)
from flwr_gossip.server_free.peers.types import (
    INITIAL,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    Traffic,
)
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.rules import MixerSpec
from flwr_gossip.server_free.schedules import Teleport
from flwr_gossip.server_free.topologies import from_spec
from support.shelves import SIGNATURE, Link, Shelf, gossip, model, value

UNFIT = {
    "nan": {"w": np.full(192, np.nan)},
    "infinite": {"w": np.full(192, np.inf)},
    "shape": {"w": np.ones(1)},
    "dtype": {"w": np.ones(192, np.float32)},
    "name": {"other": np.ones(192)},
}
unfit = pytest.mark.parametrize("arrays", UNFIT.values(), ids=UNFIT)
PRIVATE = ModelId(1, 0, 0, Kind.PRIVATE)


def pair(second, **options):
    shelf = Shelf(gossip("complete", 2), **options)
    shelf[ModelId(1, 0, 0)], shelf[ModelId(1, 1, 1)] = with_metadata(model(2), examples="1"), second
    return shelf


def outcome(mixed):
    return value(mixed.model), [one.kind for one in mixed.missing]


@unfit
def test_an_unfit_model_of_a_neighbour_is_not_mixed(arrays):
    assert outcome(pair(model(4) | arrays).exchange(0).mix(0, 1)) == (2, ["refused"])


@pytest.mark.parametrize("examples", ["-1", "nan", "inf", "1e300", "many"])
def test_a_model_with_an_impossible_weight_is_not_mixed(examples):
    shelf = pair(with_metadata(model(4), examples=examples), weighted_by="n")
    assert outcome(shelf.exchange(0).mix(0, 1)) == (2, ["refused"])


@pytest.mark.parametrize(
    "notes",
    [
        {"names": "[]" + " " * MAX_VALUE_LENGTH},
        {"names": json.dumps([["x" * (MAX_NAME + 1), "w"]])},
        {"names": '[["x", "unknown"]]'},
        {"names": '[["x", "w"], ["x", "steps"]]'},
        {"missing": MissingModel.dump([]) + " " * MAX_VALUE_LENGTH},
        {"metrics": "{}" + " " * MAX_VALUE_LENGTH},
        {"metrics": '{"loss": NaN}'},
    ],
)
def test_a_model_with_an_invalid_note_is_not_mixed(notes):
    assert outcome(pair(with_metadata(model(4), **notes)).exchange(0).mix(0, 1)) == (2, ["damaged"])


def test_the_notes_of_another_node_are_bounded():
    long = ("1" * 15 + ",") * (MAX_VALUE_LENGTH // 16) + "1"
    texts = {"late": "7", "tied": "1=0,5=0", "absent": long, "failed": long, "server-model": long}
    notes = ModelMetadata.of(with_metadata({}, noise="xyz", **texts), 1, SIGNATURE)
    assert (notes.late_share, notes.tied, notes.noise_key) == (1.0, {}, b"")
    assert notes.missing_slots is None
    assert len(notes.failure + notes.start) < 10_000


def test_a_false_note_of_frozen_arrays_changes_no_mean():
    frozen = {"far": np.full(2, 1.001), "short": np.ones(1), "whole": np.ones(2, int)}
    assert not equal_up_to_rounding(frozen, dict.fromkeys(frozen, np.ones(2)))


def test_a_false_tie_brings_no_infinity_into_the_weights():
    arrays = {"mask": np.array([-np.inf]), "w": np.ones(1), "tied": np.zeros(1)}
    ties.restore(arrays, {"w": "mask", "tied": "w"}, {"mask"})
    assert arrays["w"] == arrays["tied"] == 1


def test_arrays_that_only_begin_alike_both_travel():
    initial = {"a": np.zeros(100), "b": np.zeros(100)}
    options, plan = ExchangeOptions(roles=find_roles(initial, {})), gossip("complete", 2)
    link = assembly.open_exchange(
        plan, Link(Shelf(plan), Mock()), signature(initial), options
    ).peer_client
    h = {"a": np.ones(100), "b": np.ones(100)}
    assert (link.omitted(h), options.roles.handling(h).tied) == (["b"], {"b": "a"})
    h["b"][-2] = 2
    assert (link.omitted(h), options.roles.handling(h).tied) == ([], {})


# ----- a row without any model


def test_a_slot_takes_the_freshest_model_that_is_left_without_waiting():
    shelf = Shelf(gossip("ring", 6))
    best_first = [ModelId(8, 2, 2), ModelId(8, 3, 3), *(ModelId(t, 0, 0) for t in (7, 6, 4))]
    shelf.update({id: model(rank) for rank, id in enumerate(best_first)})
    for rank, id in enumerate(best_first):
        mixed = shelf.exchange(0).mix(0, 8)
        assert (value(mixed.model), mixed.is_average) == (rank, False)
        assert {(one.used_round, one.used_node) for one in mixed.missing} == {(id.round, id.node)}
        del shelf[id]
    mixed = shelf.exchange(0).mix(0, 8)
    assert (value(mixed.model), mixed.missing[0].used) == (-1, FROM_SCRATCH)
    assert shelf.awaited().isdisjoint([*best_first, INITIAL])


def test_a_sampled_node_waits_for_models_of_its_segment_and_then_takes_its_own():
    plan = Plan(from_spec("complete", 2), Teleport(12, 2, seed=1), 9)
    node = next(n for n in plan.active(2) if all(n not in plan.active(t) for t in (3, 4)))
    shelf, slot = Shelf(plan), plan.slot(node, 2)
    shelf[ModelId(2, slot, node)] = model(5)
    assert value(shelf.exchange(node, first=3).mix(1 - slot, 4).model) == 5
    assert {id.round for id in shelf.awaited()} == {3, 4}


def test_a_node_that_is_cut_off_does_not_ask_everybody():
    shelf = Shelf(gossip("ring", 40), lack="silent")
    shelf.exchange(0).mix(0, 1)
    assert len(shelf.asked) <= 20


def test_a_newcomer_never_starts_from_the_initial_arrays():
    plan = gossip("complete", 2).with_newcomers([4]).with_live(4, (0, 1, 2))
    with pytest.raises(PeerError, match="joined the run late"):
        Shelf(plan).exchange(2).mix(2, 3)


# ----- arrays beside a model


@pytest.mark.parametrize("arrays", [None, *UNFIT.values()], ids=["lost", *UNFIT])
def test_an_unusable_state_of_an_algorithm_is_left_out(arrays):
    shelf = Shelf(gossip("complete", 2, algorithm=Overlap()))
    fetcher = shelf.exchange(0).fetcher
    if arrays:
        shelf[PRIVATE] = join({}, {START: model(3) | arrays})
    assert fetcher.private(0, 1, model(0)) == {}
    assert fetcher.overlap_start(0, 1) is None
    assert isinstance(fetcher.extra_arrays(PRIVATE, model(0)), Missing)

    shelf[PRIVATE] = join({}, {START: model(3)})
    assert (
        fetcher.private(0, 1, model(0)) is fetcher.extra_arrays(PRIVATE, model(0)) is shelf[PRIVATE]
    )
    assert not shelf.awaited()
    assert value(fetcher.overlap_start(0, 1)) == 3


def test_the_state_of_a_server_optimizer_is_stored_in_each_round():
    shelf = Shelf(
        gossip("complete", 2, algorithm=FedAdam(eta=0.1, tau=0.1, beta_1=0.9, beta_2=0.9))
    )
    shelf.exchange(0).publish(0, 1, HalfStep(model(1), private=model(2)))
    assert PRIVATE in shelf


def test_arrays_beside_a_model_cannot_replace_it():
    shelf = Shelf(gossip("complete", 2))
    shelf[PRIVATE] = model(3)
    assert isinstance(shelf.exchange(0).fetcher.extra_arrays(PRIVATE, model(0)), Missing)


def test_a_node_that_was_away_does_not_wait_for_a_start_of_its_own():
    shelf = Shelf(gossip("complete", 3, algorithm=Overlap()).with_live(1, (1, 2)))
    assert shelf.exchange(0).fetcher.overlap_start(0, 1) is None
    assert not shelf.asked


@pytest.mark.parametrize(
    "start",
    [
        None,
        model(3),
        with_metadata(model(np.nan), examples="1"),
        with_metadata(model(3), examples="1", names="?"),
        with_metadata(join(model(3), {Momentum.own[0]: UNFIT["shape"]}), examples="1"),
    ],
    ids=["lost", "unweighted", "nan", "note", "state"],
)
def test_after_failed_trainings_a_slot_continues_from_a_valid_start(start):
    shelf = Shelf(gossip("complete", 2, algorithm=Momentum()), weighted_by="n")
    for node in range(2):
        shelf.exchange(node).publish_failure(node, 1, model(7), "no data")
    del shelf[PRIVATE]
    if start:
        shelf[PRIVATE] = start
    assert value(shelf.exchange(0).mix(0, 1).model) == 7
    assert PRIVATE not in shelf.awaited()


def test_a_slot_without_a_model_of_its_own_takes_no_state_of_that_round():
    shelf = Shelf(gossip("complete", 2, algorithm=Overlap()))
    shelf[PRIVATE] = join({}, {START: model(3)})
    own = ValidModel(ModelId(1, 0, 0), {}, ModelMetadata())
    assert shelf.exchange(0).averaging.add_slot_state(model(1), 0, 1, own).keys() == model(1).keys()


# ----- the bases of updates


RAMP = np.linspace(-30, 30, 192)  # a reply that is a multiple of its base would be sent exactly


def with_updates(*starts):
    """Let each node train from RAMP + its start to RAMP + 5; return the shelf and a fetcher."""
    shelf = Shelf(gossip("complete", len(starts)), codec="update:int8")
    for node, start in enumerate(starts):
        exchange = shelf.exchange(node)
        exchange.bases.begin(model(0) | {"w": RAMP + start})
        exchange.publish(node, 1, HalfStep(model(0) | {"w": RAMP + 5}))
    return shelf, shelf.exchange(0).fetcher


@pytest.mark.parametrize("starts", [(1, 1, 2, 2), (2, 1, 2, 1)], ids=["own", "spare"])
def test_a_lost_base_is_replaced_by_an_equal_one(starts):
    shelf, fetcher = with_updates(*starts)
    del shelf[ModelId(1, 1, 1, Kind.BASE)]
    np.testing.assert_allclose(fetcher.fetch(ModelId(1, 1, 1)).model["w"], RAMP + 5, atol=0.3)
    assert {id.node for id in shelf.awaited()} == {1}


def test_an_update_is_never_added_to_another_base():
    shelf, fetcher = with_updates(2, 1, 2, 2, 2)
    shelf.falsify(ModelId(1, 1, 1, Kind.BASE))
    assert fetcher.fetch(ModelId(1, 1, 1)).kind == "no-base"
    assert {id.node for id in shelf.asked} == {0, 1, 2, 3}


def test_a_base_must_be_finite_and_of_a_node_of_the_round():
    shelf = Shelf(gossip("complete", 2))
    sender, reader = shelf.exchange(1).bases, shelf.exchange(0).bases
    sender.begin(model(np.nan))
    with pytest.raises(ModelError, match="NaN"):
        reader.named(sender.publish(1, 1, model(5))[1].name, 1)
    for place in ("2,1", "1,2", "-1,1"):
        with pytest.raises(WireError, match="no node of round 1"):
            reader.named(f"{place},{'0' * 64}", 1)


# ----- stale models and time limits


@pytest.mark.parametrize(
    ("stated", "waited_s", "next_round"), [(2, 0, 5), (6, 0, 7), (9, 0, 9), (6, 1e9, 5)]
)
def test_only_a_slow_node_skips_rounds_and_never_the_last(stated, waited_s, next_round):
    shelf = Shelf(gossip("complete", 3), max_staleness=2)
    shelf[ModelId(4, 0, 0)] = model(3)
    shelf[ModelId(4, 1, 1)] = with_metadata(model(6), round=str(stated))
    exchange = shelf.exchange(0)
    exchange.peer_client._link.traffic = Traffic(waited_s=waited_s)
    mixed = exchange.mix(0, 4)
    assert (*outcome(mixed), len(mixed.stale), mixed.next_round) == (4, ["dropped"], 1, next_round)


def test_a_model_that_may_be_stale_states_its_round_and_awaits_no_slow_reader():
    shelf, id = Shelf(gossip("complete", 2), max_staleness=2), ModelId(4, 0, 0)
    shelf.exchange(0).publish(0, 4, HalfStep(model(1)))
    assert (raw_metadata_of(shelf[id]), shelf.readers[id]) == ({"round": "4"}, set())


def test_a_fetch_has_the_time_limits_of_the_run_and_reports_dead_nodes():
    shelf = pair(model(4), lack="silent", silence_s=2, start_s=3, ceiling_s=5)
    exchange = shelf.exchange(0, hidden=[ModelId(1, 1, 1)])
    exchange.mix(0, 1)
    assert set(shelf.asked.values()) == {FetchTimeouts(2, 3, 5, 5)}
    assert list(exchange.peer_client.known_missing) == [1]


@pytest.mark.parametrize("stated", ["1", "10"])
def test_a_model_of_an_impossible_round_is_not_mixed(stated):
    shelf = Shelf(gossip("complete", 2), max_staleness=2)
    shelf[ModelId(4, 0, 0)] = model(3)
    shelf[ModelId(4, 1, 1)] = with_metadata(model(6), round=stated)
    assert outcome(shelf.exchange(0).mix(0, 4)) == (3, ["refused"])


# ----- the user's mixer


class Scripted(Mixer):
    shares = ("loss",)

    def mix(self, own, others, context):
        return context.result


def by_mixer(result, *notes, as_client=directly):
    shelf = Shelf(gossip("complete", 2, mixer=MixerSpec.of(Scripted())))
    for node, texts in enumerate(notes):
        shelf[ModelId(1, node, node)] = with_metadata(model(2), **texts)
    code = SimpleNamespace(as_client=as_client, ctxt=SimpleNamespace(result=result))
    return shelf.exchange(0, code=code).mix(0, 1, trains=True)


LOSS = {"metrics": '{"loss": 1}'}


def test_a_mixer_gets_only_models_with_its_metrics():
    assert outcome(by_mixer((model(5), {}), LOSS, {})) == (5, ["refused"])
    assert outcome(by_mixer((model(5), {}))) == (-1, ["dropped"] * 2)


@pytest.mark.parametrize(
    "result",
    [
        model(5),
        (model(np.nan), {}),
        (model(5, steps=np.nan), {}),
        (model(5), {"x" * 9999: 1.0}),
        (model(5), {"x": "1"}),
        (model(5), {str(number): 1.0 for number in range(MOST_MIXER_METRICS + 1)}),
    ],
)
def test_an_invalid_result_of_a_mixer_is_an_error_and_leaves_the_own_model(result):
    mixed = by_mixer(result, LOSS, LOSS)
    assert (value(mixed.model), type(mixed.error)) == (2, ModelError)


def test_a_mixer_that_only_the_server_can_import_works_with_a_warning(monkeypatch):
    def as_client(context, call):
        if getattr(call, "__name__", "") == "make":
            raise PlanError("no such module")
        return call()

    monkeypatch.setattr(users_mixer, "_warn_of_servers_class", warn := Mock())
    assert outcome(by_mixer((model(5), {}), LOSS, LOSS, as_client=as_client)) == (5, [])
    assert warn.called


# ----- simulated nodes that share a mean


@pytest.mark.parametrize("weighted_by", ["", "n"])
@pytest.mark.parametrize("fault", ["one fails", "all fail", "nan", "no examples", "older"])
def test_sharing_a_mean_changes_no_result_after_a_fault(fault, weighted_by, sharing):
    shelf = Shelf(gossip("complete", 3), weighted_by=weighted_by)
    shelf.exchange(2).publish(2, 1, HalfStep(model(50), examples=1))
    for node in range(3):
        if fault == "all fail" or (fault, node) == ("one fails", 2):
            shelf.exchange(node).publish_failure(node, 2, model(node + 9), "no data")
        else:
            h = model(np.nan if (fault, node) == ("nan", 2) else node + 1)
            shelf.exchange(node).publish(
                node, 2, HalfStep(h, examples=float(fault != "no examples"))
            )
    for node in range(3):
        arrived = Arrived(2, {}, {2: 1}, None) if (fault, node) == ("older", 1) else None
        shared = shelf.exchange(node, is_simulated=True, arrived=arrived).mix(node, 2)
        alone = shelf.exchange(node, arrived=arrived).mix(node, 2)
        assert value(shared.model) == value(alone.model)
        assert weighted_by or shared.missing == alone.missing


@pytest.fixture
def sharing(monkeypatch):
    monkeypatch.setattr(shared_mean, "MIN_SLOTS", 3)
    monkeypatch.setattr(shared_mean, "_latest", {})


def test_each_reader_of_a_shared_average_reports_a_lost_model(sharing):
    shelf = Shelf(gossip("ring", 4, average_every=2))
    for node in range(3):
        shelf[ModelId(2, node, node)] = model(3)
    for node in range(3):
        assert outcome(shelf.exchange(node, is_simulated=True).mix(node, 2)) == (3, ["dropped"])


def test_each_reader_of_a_shared_mean_keeps_its_own_counters(sharing):
    shelf = Shelf(gossip("complete", 3), weighted_by="n")
    for node in range(3):
        shelf[ModelId(1, node, node)] = with_metadata(model(1, steps=node), examples="1")
    for node in range(3):
        assert shelf.exchange(node, is_simulated=True).mix(node, 1).model["steps"] == node


@pytest.mark.parametrize("reason", ["bases", "a loss", "news of a loss"])
def test_no_mean_is_shared_that_may_differ_between_its_readers(sharing, reason):
    shelf = Shelf(gossip("complete", 3))
    news = MissingModel.dump(shelf.exchange(2).mix(2, 1).missing)
    shelf.update({ModelId(1, node, node): model(1) for node in (0, 1)})
    if reason == "bases":
        shelf, _ = with_updates(1, 2, 3)
    elif reason == "news of a loss":
        shelf[ModelId(1, 2, 2)] = with_metadata(model(1), missing=news)
    shelf.exchange(0, is_simulated=True).mix(0, 1)
    assert not shared_mean._latest
