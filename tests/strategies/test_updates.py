"""The codecs that send updates: their numbers, their traffic, and readers that lack the base."""

import random
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.compression import Codec, coding_words, compress, decompress
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.peers import in_process_peer
from flwr_gossip.server_free.peers.types import Kind, Missing, ModelId
from flwr_gossip.server_free.simulation import Network, OnOff
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch, serverless
from flwr_gossip.strategies.planning.codec_choice import CodecChoice
from support.apps import Crash, CrashingApp, local_update, over_grpc, peers, play
from support.reference import dense

pytestmark = pytest.mark.usefixtures(
    "whole_segments", "early_parts", "equal_lines", "no_small_arrays"
)

INT4, INT8 = "update:int4", "update:int8"
NODES, ROUNDS = 4, 6
SMALL, LARGE = 1024, 16_384  # over peers, large models are averaged in parts
QUIET = {"fraction_evaluate": 0.0, "peer_timeout": 60.0}


def start(size):
    return np.random.default_rng(0).normal(size=size)


def app_of(step) -> ClientApp:
    app = CrashingApp(mods=[gossip_mod])

    @app.train()
    def train(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        trained = step(from_record(msg.content["arrays"]), node, round)
        arrays = ArrayRecord({name: Array(np.asarray(one)) for name, one in trained.items()})
        metrics = MetricRecord({"num-examples": 1 + node})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    return app


def run(
    strategy,
    size=SMALL,
    rounds=ROUNDS,
    nodes=NODES,
    before=None,
    dtype="float64",
    evaluate_fn=None,
    **grid,
):
    """Return the result, and the model that each node has got in each round."""
    given = {}

    def step(model, node, round):
        given[node, round] = model["w"].copy()
        if before:
            before(node, round)
        return {"w": local_update(model["w"], node, round).astype(dtype)}

    arrays = ArrayRecord({"w": Array(start(size).astype(dtype))})
    return play(
        strategy, app_of(step), nodes, rounds, arrays, grid=grid, evaluate_fn=evaluate_fn
    ), given


def final(result):
    return from_record(result.arrays)["w"]


def encoded(h, z, round, number, codec=INT4):
    """Return the message with this number for the update from z to h."""
    return compress({"w": h}, Codec(codec).quantizer, coding_words(0, round, number), {"w": z})


def check(result, given, codec=INT4):
    """Compare all models with the dense reference, in which each node rounds its own update."""
    plan = result.plan
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}

    def train(z, node, round):
        # The start of the run itself: a difference in the last bit could change a rounding.
        np.testing.assert_allclose(given[node, round], z, rtol=0, atol=1e-12)
        z = given[node, round]
        message = encoded(local_update(z, node, round), z, round, plan.slot(node, round), codec)
        return decompress(message, {"w": z})["w"]

    z = dense(plan, start(final(result).size), train, plan.num_rounds, missing)
    np.testing.assert_allclose(final(result), z.mean(axis=0), rtol=0, atol=1e-12)


def traffic(result):
    return result.traffic.bytes_between_clients


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "rounds_per_message"), [(INT4, 4), (INT8, 1)])
def test_only_updates_travel_and_give_the_reference(codec, rounds_per_message):
    strategy = Gossip("complete", codec=codec, rounds_per_message=rounds_per_message, **QUIET)
    result, given = run(strategy, max_workers=NODES)
    check(result, given, codec)
    updates = sum(
        encoded(local_update(z, node, round), z, round, node, codec)["w"].nbytes
        for (node, round), z in given.items()
    )
    assert updates / len(given) == pytest.approx(SMALL if codec == INT8 else SMALL / 2, rel=0.15)
    final_mean = (NODES - 1) * 8 * SMALL
    assert traffic(result) == (NODES - 1) * updates + final_mean


@pytest.mark.slow
def test_a_node_that_was_idle_fetches_the_base_once():
    result, given = run(Teleportation(3, "complete", codec=INT4, **QUIET), nodes=7)
    check(result, given)
    assert not result.missing_models
    plain, _ = run(Teleportation(3, "complete", **QUIET), nodes=7)
    assert traffic(result) < 0.5 * traffic(plain)


@pytest.mark.parametrize("fraction_train", [1.0, 0.5])
@pytest.mark.slow
def test_serverless_takes_the_codec(fraction_train):
    def trained(codec):
        random.seed(1)
        strategy = FedAvg(fraction_train=fraction_train, fraction_evaluate=0.0)
        return run(serverless(strategy, codec=codec), LARGE, nodes=6)[0]

    coded, plain = trained(INT8), trained("none")
    np.testing.assert_allclose(final(coded), final(plain), rtol=0, atol=0.03)
    assert traffic(coded) < 0.6 * traffic(plain)


def fetching(monkeypatch, change):
    """Let ``change(reader, id, answer)`` replace what nodes in this process fetch."""

    class Changing(in_process_peer.InProcessPeerClient):
        def fetch_each(self, wants, *arguments):
            answers = zip(wants, super().fetch_each(wants, *arguments), strict=True)
            return iter([change(self.context.node, id, answer) for id, answer in answers])

    monkeypatch.setattr(in_process_peer, "InProcessPeerClient", Changing)


@pytest.mark.parametrize("first_base", ["intact", "lost", "another"])
@pytest.mark.slow
def test_after_a_lost_model_no_other_one_is_missing(monkeypatch, first_base):
    """Node 0 lacks a model of round 2, so that its base of round 3 is not that of the others."""
    bases = []

    def change(reader, id, answer):
        if id.kind == Kind.BASE and id.node != reader:
            bases.append((id.round, reader, id.node))
            if (reader, id.node) == (0, 1) and first_base != "intact":
                is_lost = first_base == "lost"
                return Missing(id, "silent", "gone") if is_lost else {"w": answer["w"] + 1.0}
        return Missing(id, "damaged", "lost") if (reader, id) == (0, ModelId(2, 1, 1)) else answer

    fetching(monkeypatch, change)
    result, given = run(Gossip("complete", codec=INT4, **QUIET), rounds=5)
    assert [(one.round, one.reader, one.holder) for one in result.missing_models] == [(2, 0, 1)]
    check(result, given)
    spare = [] if first_base == "intact" else [(3, 0, 2)]
    assert sorted(bases) == [(3, 0, 1), *spare, (3, 1, 0), (3, 2, 0), (3, 3, 0)]


@pytest.mark.parametrize(
    ("note", "kind"),
    [("", "damaged"), (f"1,9,{'0' * 64}", "damaged"), (f"1,1,{'0' * 64}", "no-base")],
)
def test_an_update_is_never_added_to_another_base(monkeypatch, note, kind):
    def change(reader, id, answer):
        return with_metadata(answer, base=note) if (reader, id) == (0, ModelId(2, 1, 1)) else answer

    fetching(monkeypatch, change)
    result, given = run(Gossip("complete", codec=INT4, **QUIET), rounds=3)
    assert [(one.round, one.reader, one.kind) for one in result.missing_models] == [(2, 0, kind)]
    check(result, given)


@pytest.mark.slow
def test_a_node_whose_training_has_failed_fetches_no_base():
    def fail(node, round):
        if (node, round) == (1, 3):
            raise RuntimeError("out of memory")

    options = {"codec": INT4, "weighting": "examples", **QUIET}
    assert traffic(run(Gossip(**options), before=fail)[0]) < traffic(run(Gossip(**options))[0])


@pytest.mark.parametrize("nodes", [3, 9])  # nine nodes in one process share the work
@pytest.mark.slow
def test_an_update_that_the_codec_keeps_gives_the_model_of_fedavg(nodes):
    """Also statistics, counters, constants and tied arrays, and after a failed training."""
    check_fedavg(nodes, SMALL, {})


@pytest.mark.slow
def test_so_it_does_in_parts():
    with peers(NODES) as hosts:
        check_fedavg(NODES, LARGE, over_grpc(hosts))


def check_fedavg(nodes, size, grid):
    signs = np.sign(start(size))  # all numbers of a block have the same magnitude

    early = {}

    def step(model, node, round):
        early[round] = model["early.weight"].copy()
        if (node, round) == (1, 3):
            raise RuntimeError("out of memory")
        tied = model["in.weight"] * (0.9 + 0.01 * node)
        return {
            "w": model["w"] + signs * (node + 1) / round,
            "in.weight": tied,
            "out.weight": tied,
            "norm.running_var": 0.9 * model["norm.running_var"] + np.abs(start(512)) * node,
            "norm.num_batches_tracked": np.array(round),
            "frozen.weight": model["frozen.weight"],
            "early.weight": model["early.weight"] + signs[:512] * node * (round < 3),
            "late.weight": model["late.weight"] + signs[:512] * node if round > 3 else start(512),
        }

    first = {
        name: start(512) for name in ("in.weight", "out.weight", "frozen.weight", "late.weight")
    }
    first |= {"w": start(size), "norm.running_var": np.ones(512)}
    first |= {"early.weight": start(512), "norm.num_batches_tracked": np.array(0)}

    def trained(strategy, grid):
        arrays = ArrayRecord({name: Array(one) for name, one in first.items()})
        return from_record(play(strategy, app_of(step), nodes, ROUNDS, arrays, grid=grid).arrays)

    expected = trained(FedAvg(fraction_evaluate=0.0, min_available_nodes=nodes), {})
    found = trained(Gossip(codec=INT4, weighting="examples", **QUIET), grid)
    for name, error in (("w", 1e-5), ("late.weight", 1e-5), ("norm.running_var", 1e-12)):
        np.testing.assert_allclose(found[name], expected[name], rtol=0, atol=error)
    np.testing.assert_allclose(found["in.weight"], expected["in.weight"], rtol=0, atol=0.1)
    np.testing.assert_array_equal(found["in.weight"], found["out.weight"])
    np.testing.assert_array_equal(found["frozen.weight"], first["frozen.weight"])
    np.testing.assert_array_equal(early[ROUNDS], early[3])  # it was frozen in between
    assert found["norm.num_batches_tracked"] == ROUNDS


@pytest.mark.slow
def test_in_parts_both_phases_send_updates_for_any_length_of_segments():
    def deployed(codec, rounds_per_message):
        options = {"rounds_per_message": rounds_per_message, "weighting": "examples", **QUIET}
        with peers(NODES) as hosts:
            return run(Gossip(codec=codec, **options), LARGE, **over_grpc(hosts))

    (short, given), (long, _), (plain, _) = (
        deployed(INT4, 1),
        deployed(INT4, 6),
        run(Gossip(weighting="examples", **QUIET), LARGE),
    )
    np.testing.assert_array_equal(final(short), final(long))
    for (_, round), model in given.items():
        np.testing.assert_array_equal(model, given[0, round])
    error, moved = (np.linalg.norm(final(plain) - x) for x in (final(long), start(LARGE)))
    assert error < 0.06 * moved
    # The averages of the last round are not compressed.
    updates = (2 * ROUNDS - 1) * (NODES - 1)
    expected = updates * (LARGE // 2 + LARGE // 64) + (NODES - 1) * 8 * LARGE
    assert traffic(short) == traffic(long) == pytest.approx(expected, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "momentum"), [(INT8, 0.6), ("bf16", 0.0)])
def test_an_evaluated_mean_is_computed_once_and_trained_next(codec, momentum):
    evaluated = {}

    def evaluate(round, arrays):
        evaluated[round] = from_record(arrays)["w"].copy()

    def trained(every, **grid):
        options = {"weighting": "examples", "momentum": momentum, "evaluate_every": every, **QUIET}
        return run(Gossip(codec=codec, **options), LARGE, 3, evaluate_fn=evaluate, **grid)

    timed, _ = trained(1, network=Network(compute_s=1.0, upload_bytes_per_s=1e6))
    with peers(NODES) as hosts:
        straight, _ = trained(3, **over_grpc(hosts))
        paused, given = trained(1, **over_grpc(hosts))
    for (_, round), model in given.items():
        np.testing.assert_array_equal(model, evaluated[round - 1])
    np.testing.assert_array_equal(final(paused), final(straight))
    assert traffic(paused) == traffic(straight) == pytest.approx(traffic(timed), rel=0.05)


@pytest.mark.slow
def test_a_node_that_has_missed_an_update_trains_from_the_evaluated_mean(monkeypatch):
    evaluated, fetch_parts = {}, Fetcher.fetch_parts

    def evaluate(round, arrays):
        evaluated[round] = from_record(arrays)["w"].copy()

    def losing(self, asked, round):
        for (source, _), answer in zip(asked, fetch_parts(self, asked, round), strict=True):
            is_lost = (self.node, source.node, round) == (0, 1, 1)
            yield Missing(answer.id, "damaged", "lost") if is_lost else answer

    monkeypatch.setattr(Fetcher, "fetch_parts", losing)
    strategy = Gossip(codec=INT4, weighting="examples", momentum=0.6, evaluate_every=1, **QUIET)
    with peers(NODES) as hosts:
        result, given = run(strategy, LARGE, 2, evaluate_fn=evaluate, **over_grpc(hosts))
    assert {(one.round, one.holder) for one in result.missing_models} == {(1, 1)}
    for node in range(NODES):
        np.testing.assert_array_equal(given[node, 2], evaluated[1])


@pytest.mark.slow
def test_in_parts_updates_give_the_dense_reference():
    """Each node rounds each part of its update, and the average of each part is rounded again."""
    with peers(NODES) as hosts:
        result, given = run(Gossip("complete", codec=INT4, **QUIET), LARGE, 3, **over_grpc(hosts))
    places = np.arange(NODES)

    def rounded(h, z, round, numbers):
        parts = zip(np.split(h, NODES), np.split(z, NODES), numbers, strict=True)
        seen = [decompress(encoded(new, old, round, n), {"w": old})["w"] for new, old, n in parts]
        return np.concatenate(seen)

    def train(z, node, round):
        z = rounded(z, given[node, round - 1], round - 1, places) if round > 1 else z
        np.testing.assert_allclose(given[node, round], z, rtol=0, atol=1e-12)
        z = given[node, round]
        return rounded(local_update(z, node, round), z, round, (1 + places) * NODES + node)

    z = dense(result.plan, start(LARGE), train, 3, set())
    np.testing.assert_allclose(final(result), z.mean(axis=0), rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("over_peers", [False, True])
def test_a_layer_that_was_frozen_before_the_updates_began_costs_next_to_nothing(
    monkeypatch, over_peers
):
    """Without a codec, the nodes add in different orders, and get different last bits."""
    given = {}

    def step(model, node, round):
        given[node, round] = model["a.weight"].copy()
        trained = {name: local_update(one, node, round) for name, one in model.items()}
        return trained if round == 1 else {**model, "b.weight": trained["b.weight"]}

    def choose(self, first, reported):
        self.current = INT4 if first > 2 else "none"
        return {}

    def trained(rounds):
        arrays = ArrayRecord({name: Array(start(LARGE)) for name in ("a.weight", "b.weight")})
        strategy = Gossip("complete", codec="auto", rounds_per_message=1, **QUIET)
        return play(strategy, app_of(step), 3, rounds, arrays, grid=grid)

    monkeypatch.setattr(CodecChoice, "update", choose)
    with ExitStack() as stack:
        grid = over_grpc(stack.enter_context(peers(3))) if over_peers else {"network": SLOW_LINKS}
        per_round = traffic(trained(7)) - traffic(trained(6))
    assert per_round == pytest.approx(2 * (3 - 1) * 0.54 * LARGE, rel=0.1)
    np.testing.assert_array_equal(given[0, 4], given[1, 6])


@pytest.mark.slow
@pytest.mark.parametrize("case", ["crash", "idle nodes", "momentum"])
def test_in_parts_the_model_stays_close_to_that_without_a_codec(case):
    def crash(node, round):
        if (case, node, round) == ("crash", 1, 2):
            raise Crash("killed")

    def deployed(codec):
        options = {"codec": codec, "rounds_per_message": 2, **QUIET}
        strategy = Gossip("complete", momentum=0.9 * (case == "momentum"), **options)
        if case == "idle nodes":
            strategy = Teleportation(3, "complete", **options)
        with peers(NODES) as hosts:
            return run(strategy, LARGE, before=crash, **over_grpc(hosts))

    (coded, given), (plain, _) = deployed(INT8), deployed("none")
    assert {one.holder for one in coded.missing_models} == ({1} if case == "crash" else set())
    assert "no-base" not in {one.kind for one in coded.missing_models}
    assert (1, ROUNDS) in given or case == "idle nodes"
    np.testing.assert_allclose(final(coded), final(plain), rtol=0, atol=0.05)
    assert traffic(coded) < 0.7 * traffic(plain)


@pytest.mark.slow
def test_a_resumed_run_gives_the_same_bits(tmp_path):
    options = {"codec": INT4, **QUIET}
    with peers(NODES) as hosts:
        grid = over_grpc(hosts)
        straight, _ = run(Gossip(**options), LARGE, 4, **grid)
        run(Gossip(checkpoint=tmp_path / "saved", **options), LARGE, 2, **grid)
        resumed, _ = run(Gossip(resume=tmp_path / "saved", **options), LARGE, 4, **grid)
    assert not resumed.missing_models
    np.testing.assert_array_equal(final(resumed), final(straight))


SLOW_LINKS = Network(compute_s=1.0, upload_bytes_per_s=500)


@pytest.mark.slow
def test_the_clock_counts_updates_and_the_bases_after_a_loss():
    def on_clock(network):
        return run(Gossip(codec=INT4, **QUIET), rounds=12, network=network)[0]

    plain, _ = run(Gossip("complete", **QUIET), rounds=12, network=SLOW_LINKS)
    coded, lossy = on_clock(SLOW_LINKS), on_clock(replace(SLOW_LINKS, loss_probability=0.2))
    assert traffic(coded) < traffic(plain) / 8
    assert coded.simulated_seconds < plain.simulated_seconds / 4
    assert traffic(lossy) > 4 * traffic(coded)


@pytest.mark.slow
def test_nodes_that_come_and_go_miss_no_base():
    network = Network(compute_s=1.0, availability=OnOff(4, 4), loss_probability=0.2)
    result, _ = run(Gossip(codec=INT4, **QUIET), rounds=20, network=network)
    assert {one.kind for one in result.missing_models} <= {"lost", "offline"}
    assert result.missing_models


@pytest.mark.parametrize(("topology", "chosen"), [("complete", INT4), ("ring", "block-int8:lossy")])
@pytest.mark.slow
def test_auto_chooses_updates_only_for_an_exact_average(topology, chosen):
    strategy = Gossip(topology, codec="auto", rounds_per_message=2, **QUIET)
    result, _ = run(strategy, network=SLOW_LINKS)
    assert list(result.codecs.values()) == [chosen]
    assert not result.missing_models


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("ring", codec=INT4),
        lambda: Gossip(codec=INT4, robust=1),
        lambda: Gossip(codec=INT8, max_staleness=1),
        lambda: Gossip(codec=INT4, algorithm="gradient-tracking"),
        lambda: Teleportation(4, "ring", codec=INT4),
    ],
)
def test_options_without_a_common_average_are_refused(make):
    with pytest.raises(PlanError, match="updates need the same exact average at all nodes"):
        make()


def test_a_search_is_refused():
    with pytest.raises(PlanError, match="a search sends no updates"):
        run(TeleportationSearch(codec=INT4))
