"""The parts of a secure sum: its states, false messages, and its numbers."""

import math
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.secure import masks
from flwr_gossip.addons.secure import messages as notes
from flwr_gossip.addons.secure.keys import AttemptKeys
from flwr_gossip.addons.secure.masks import MODULUS, Vector, added_up
from flwr_gossip.addons.secure.messages import PASS, Hello, SumMessage, from_model, to_model
from flwr_gossip.addons.secure.metrics import MAX_NUMBERS, ONE, Reply
from flwr_gossip.addons.secure.pooling import NO_MODEL, Heads, Input
from flwr_gossip.addons.secure.protocol import (
    ATTEMPTS,
    Group,
    Member,
    Opened,
    Skipped,
    Step,
    StepMessages,
    SumParams,
)
from flwr_gossip.addons.secure.survey import word
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.sections.secure_sums import Secure
from flwr_gossip.strategies import serverless
from stress.secure_states import Privacy, Progress, RetriesAfterRelease, RetriesInPairs
from support.apps import initial, play, quadratic_app, to_vector
from support.secure_members import Violation
from support.secure_sites import fedavg

# ----- the search over all states; tests/stress/secure_states.py has the larger ones


@pytest.mark.slow
@pytest.mark.parametrize(
    "search",
    [
        Progress(4),
        Progress(4, has_body=False),
        Progress(4, minimum=1),
        Progress(4, has_body=False, is_survey=True),
        Progress(3, minimum=1, has_body=False, is_survey=True),
        Privacy((3, 3, 3), has_body=False, is_survey=True),
        Privacy((1, 1, 1), one_order=True),
        Privacy((3, 3, 3)),
        Privacy((3, 3, 3), restart=True),
        Privacy((4, 4, 4, 4), curious=2, attempts=2),
    ],
)
def test_no_state_breaks_a_promise(search):
    assert search.run().sets > 100


class KeysWithoutOpeners(AttemptKeys):
    def own_mask(self, token, openers):
        return super().own_mask(token, {})


class MasksWithoutOpeners(Member):
    def _send_parts(self, group):
        keys = self._keys
        self._keys = KeysWithoutOpeners(keys.node, keys.context, keys.token, keys.pairs)
        return super()._send_parts(group)


class NeverReleasesLate(Member):
    def _after_releases(self, heard):
        return super()._after_releases(heard) if self._releases else self._retry(heard)


class JoinsAnyGroup(Member):
    def _objection(self, members, hiding):
        return None if members > {self.node} else Skipped("alone")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("search", "fault"),
    [
        (Progress(4, kind=NeverReleasesLate), "has lost the sum"),
        (Privacy((3, 3, 3), kind=RetriesAfterRelease), "in two readable sums"),
        (Privacy((1, 1, 1), one_order=True, kind=RetriesInPairs), "in two readable sums"),
        (Privacy((3, 3, 3), kind=MasksWithoutOpeners), "in two readable sums"),
        (Privacy((3, 3, 3), kind=JoinsAnyGroup), "real inputs is readable"),
        (Privacy((3, 3, 3, 3), has_ledger=False, attempts=1), "from one model are readable with"),
    ],
)
def test_the_search_finds_a_missing_rule(search, fault):
    with pytest.raises(Violation, match=fault):
        search.run()


# ----- single sums


def input_of(node):
    rng = np.random.default_rng(node)
    body = tuple(rng.integers(0, 256**size, 11).astype(f"u{size}") for size in (1, 2, 4))
    return Vector((node + 1, MODULUS - 1 - node), body)


def members_for(size, params_of=SumParams.of_training):
    terms = replace(params_of(frozenset(range(size))), label=bytes(32))
    return [
        Member(node, terms, True, b"", lambda _, node=node: input_of(node), bytes([node]) * 32)
        for node in range(size)
    ]


def ends_of(members, deliver):
    """Run a sum; ``deliver(sender, reader, step, message)`` returns what arrives, or None."""
    turns = [member.begin() for member in members]
    for attempt in range(ATTEMPTS):
        if not any(isinstance(turn, StepMessages) for turn in turns):
            break
        for step in Step:
            now = {
                node: turn
                for node, turn in enumerate(turns)
                if isinstance(turn, StepMessages) and (turn.attempt, turn.step) == (attempt, step)
            }
            for reader, turn in now.items():
                heard = {}
                for sender in sorted(turn.senders):
                    sent = now.get(sender, SimpleNamespace(to_all=None, to_each=None))
                    message = sent.to_all or (sent.to_each or {}).get(reader, PASS)
                    if arrived := deliver(sender, reader, step, message):
                        heard[sender] = arrived
                turns[reader] = members[reader].receive(heard)
    assert all(isinstance(end, Opened | Skipped) for end in turns)
    return turns


def is_exact(end):
    expected = added_up([input_of(node) for node in end.group.members])
    same_bodies = map(np.array_equal, end.total.body, expected.body)
    return end.total.head == expected.head and all(same_bodies)


@pytest.mark.parametrize(
    ("size", "silent_from", "members"),
    [
        (1, None, (0,)),
        (2, None, (0, 1)),
        (2, Step.HELLO, None),
        (3, Step.SUMS, (0, 1)),
        (3, Step.ACK, None),
        (3, Step.RELEASE, (0, 1, 2)),
        (4, Step.ACK, (0, 1, 2)),
    ],
)
def test_a_default_mean_retries_in_a_pair_only_before_the_tokens(size, silent_from, members):
    def deliver(sender, reader, step, message):
        is_dead = silent_from is not None and sender == size - 1 and step >= silent_from
        dead.update([sender] * is_dead)
        return None if sender in dead else message

    dead = set()
    end = ends_of(members_for(size, SumParams.of_mean), deliver)[0]
    if members:
        assert end.group.members == members
        assert is_exact(end)
    else:
        assert isinstance(end, Skipped)


def test_a_sum_that_follows_another_needs_no_hellos_and_shares_no_key_with_it():
    steps, tokens = Counter(), []

    def deliver(sender, reader, step, message):
        steps[step] += 1
        tokens.extend([message.note.token] if step == Step.ACK and reader == 0 else [])
        return message

    firsts, seconds = members_for(3), members_for(3)
    ends_of(firsts, deliver)
    for first, second in zip(firsts, seconds, strict=True):
        second.params, second.secret = replace(second.params, label=b"2" * 32), b""
        second.follow(first)
    assert all(map(is_exact, ends_of(seconds, deliver)))
    assert steps[Step.PARTS] == 2 * steps[Step.HELLO]
    assert len(set(tokens)) == len(tokens) == 4


def test_members_that_decline_a_default_mean_do_not_count_for_its_quorum():
    def deliver(sender, reader, step, message):
        return message if sender < 2 else PASS

    assert ends_of(members_for(6, SumParams.of_mean), deliver)[0].group.members == (0, 1)


@pytest.mark.parametrize(("cut", "num_opened"), [(3, 0), (4, 4)])
def test_only_a_majority_of_a_split_network_gets_a_result(cut, num_opened):
    def deliver(sender, reader, step, message):
        return message if (sender < cut) == (reader < cut) else None

    opened = [end for end in ends_of(members_for(6), deliver) if isinstance(end, Opened)]
    assert [end.group.members for end in opened] == [(0, 1, 2, 3)] * num_opened
    assert all(map(is_exact, opened))


def test_a_member_that_has_restarted_is_left_out_of_a_retry():
    members = members_for(4)
    restarted = Member(3, members[3].params, True, b"", lambda _: input_of(3))

    def deliver(sender, reader, step, message):
        if (sender, step) == (3, Step.HELLO) and members[reader].attempt:
            return restarted.begin().to_all
        return PASS if (sender, step) == (3, Step.PARTS) else message

    for end in ends_of(members, deliver)[:3]:
        assert end.group.members == (0, 1, 2)
        assert is_exact(end)
    assert members[0].attempt == 1


def test_a_copy_of_another_members_key_does_not_cancel_its_mask(monkeypatch):
    first, middle, _ = members_for(3)
    copied = first.begin().to_all
    streams = Counter()

    def masked(vector, added, subtracted):
        streams.update([*added, *subtracted])
        return vector

    monkeypatch.setattr(masks, "masked", masked)
    middle.begin()
    assert middle.receive({0: copied, 2: copied}).step == Step.PARTS
    assert list(streams.values()) == [1, 1, 1]


@pytest.mark.parametrize("key", [bytes(32), (1).to_bytes(32, "little")])
def test_a_member_whose_key_hides_nothing_is_left_out(key):
    def deliver(sender, reader, step, message):
        if sender == 3 and isinstance(message.note, Hello):
            return SumMessage(msgspec.structs.replace(message.note, key=key))
        return message

    for end in ends_of(members_for(4), deliver)[:3]:
        assert end.group.members == (0, 1, 2)
        assert is_exact(end)


def test_a_stream_does_not_repeat_between_blocks_or_arrays():
    zeros = Vector((0, 0), (np.zeros(100_000, "u4"), np.zeros(100_000, "u4")))
    head, body = masks.masked(zeros, [bytes(32)], [])
    words = np.concatenate([np.frombuffer(masks.head_bytes(head), "u4"), *body]).view("u8")
    assert len(np.unique(words)) == len(words)


# ----- false messages


def random_value(rng, depth=0):
    plain = [None, True, -1, 0, 1, 3, 2**20, 2**64 - 1, math.nan, "Hello", "Pass", "metrics", b""]
    plain += [bytes(32), rng.randbytes(32), rng.randbytes(96), MAX_NUMBERS]
    kind = rng.randrange(5) if depth < 3 else 0
    if kind == 3:
        return [random_value(rng, depth + 1) for _ in range(rng.randrange(5))]
    if kind == 4:
        return {rng.randrange(5): random_value(rng, depth + 1) for _ in range(rng.randrange(5))}
    return rng.choice(plain)


def mutated_value(rng, value):
    """Return plain values with one of them replaced, dropped or added."""
    if not isinstance(value, list | dict) or not value or rng.random() < 0.1:
        return rng.randbytes(len(value)) if isinstance(value, bytes) else random_value(rng)
    value = value.copy()
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    kind = rng.randrange(6)
    if kind == 0:
        del value[key]
    elif kind == 1 and isinstance(value, list):
        value.append(value[key])
    elif kind == 1:
        value[rng.randrange(9)] = value[key]
    elif kind == 2:
        value[key] = random_value(rng)
    else:
        value[key] = mutated_value(rng, value[key])
    return value


def mutated_bytes(rng, data):
    at, kind = rng.randrange(len(data)), rng.randrange(10)
    if kind == 0:
        return data[:at]
    if kind == 1:
        return rng.randbytes(rng.randrange(80))
    if kind == 2:  # a huge array, map or string, or deep nesting
        large = [bytes([tag]) + b"\xff" * 4 for tag in b"\xdd\xdf\xdb\xc6\xc9"]
        return data[:at] + rng.choice([*large, b"\x91" * 5000]) + data[at:]
    if kind == 3:
        return data[:at] + rng.randbytes(1) + data[at + 1 :]
    return msgspec.msgpack.encode(mutated_value(rng, msgspec.msgpack.decode(data)))


def mutated_model(rng, model):
    model, name = dict(model), rng.choice(list(model))
    array, kind = model[name], rng.randrange(12)
    if kind == 0:
        del model[name]
    elif kind == 1:
        model[rng.choice(["0", "1", "3", "x"])] = array
    elif kind == 2:
        model[name] = array.astype(rng.choice(["u1", "u2", "u4", "u8", ">u4", "i4", "f4", "?"]))
    elif kind == 3:
        model[name] = rng.choice([array[1:], array[:0], array[None], array[::-1], array[0, ...]])
    else:
        model["note"] = np.frombuffer(mutated_bytes(rng, model["note"].tobytes()), np.uint8)
    return model


def test_the_parser_raises_only_wire_errors():
    rng, sent, kinds = random.Random(0), [], Counter()
    ends_of(members_for(3), lambda *given: sent.append(given[-1]) or given[-1])
    for _ in range(5000):
        try:
            message = from_model(mutated_model(rng, to_model(rng.choice([*sent, PASS]))))
        except WireError:
            kinds[WireError] += 1
        else:
            kinds[type(message.note)] += 1
            assert from_model(to_model(message)).note == message.note
    assert kinds.keys() == {WireError, *notes.Note.__args__}


@pytest.mark.slow
def test_false_messages_raise_nothing_and_leave_no_member_waiting():
    seeds = range(80)
    kinds = Counter()
    for seed in seeds:
        rng, earlier = random.Random(seed), []
        rate = rng.choice([0.05, 0.2, 0.6])

        def deliver(sender, reader, step, message, rng=rng, earlier=earlier, rate=rate):
            earlier.append(message)
            if rng.random() < 0.02:
                return None
            if sender != 0 or rng.random() > rate:
                return message
            if rng.random() < 0.2:  # of another step, attempt or member
                return rng.choice(earlier)
            try:
                return from_model(mutated_model(rng, to_model(message)))
            except WireError:
                return None

        for end in ends_of(members_for(rng.choice([3, 4, 5])), deliver):
            kinds[type(end)] += 1
            if isinstance(end, Opened) and 0 not in end.group.members:
                assert is_exact(end)
    assert min(kinds[Opened], kinds[Skipped]) > len(seeds) / 2


def test_a_false_token_is_noticed():
    def deliver(sender, reader, step, message):
        if (sender, step) == (0, Step.ACK):
            return SumMessage(msgspec.structs.replace(message.note, token=bytes(32)))
        return message

    assert all("did not cancel" in end.reason for end in ends_of(members_for(3), deliver)[1:])


# ----- metrics

SECURE = Secure(count_key="num-examples")


def heads_of(inputs, false_statements=()):
    about = {node: one.about(SECURE) for node, one in enumerate(inputs)} | dict(false_statements)
    hiding = frozenset(node for node, one in enumerate(inputs) if one.hides)
    return Heads(SECURE, Group(tuple(about), hiding, about))


def pooled(inputs, false_statements=()):
    """Return the reply and the report of the first member."""
    heads = heads_of(inputs, false_statements)
    return heads.result(0, inputs[0], added_up([Vector(heads.head(one)) for one in inputs]).head)


def inputs_with(weights, **columns):
    rows = [{name: values[n] for name, values in columns.items()} for n in range(len(weights))]
    return [Input(float(w), Reply(row, {})) for w, row in zip(weights, rows, strict=True)]


@pytest.mark.parametrize("magnitude", [1e-9, 1e-3, 1.0, 1e4])
def test_metrics_are_weighted_means(magnitude):
    rng, weights = np.random.default_rng(0), [10, 333, 100_000, 0.25]
    losses, lists = rng.normal(0, magnitude, 4), rng.normal(0, magnitude, (4, 3))
    reply, _ = pooled(inputs_with(weights, loss=losses.tolist(), by_class=lists.tolist()))
    found = [reply.metrics["loss"], *reply.metrics["by_class"]]
    expected = np.average(np.column_stack([losses, lists]), axis=0, weights=weights)
    np.testing.assert_allclose(found, expected, rtol=1e-13)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([5, 5, 5], 5),
        ([-5, -5, -5], -5),
        ([1, 1, 2], 1.5),
        ([5, 5, 5.0], 5.0),
        ([[1, 2], [1, 2], [1, 4]], [1, 3]),
        ([[1, 2], [1, 2], [1, 3]], [1.0, 2.5]),
        ([[], [], []], []),
        ([2**53 - 1] * 3, 2**53 - 1),
        ([2**63 - 1] * 3, 2.0**63),
        ([10**400, 1, 1], math.nan),
        ([1e300, 1.0, 1.0], math.nan),
        ([math.inf, -math.inf, 1.0], math.nan),
        ([[math.nan, 1.0], [1.0, 1.0], [1.0, 1.0]], [math.nan, 1.0]),
    ],
)
def test_the_type_and_the_value_of_a_mean(values, expected):
    reply, _ = pooled(inputs_with([1, 2, 3], value=values))
    assert repr(reply.metrics["value"]) == repr(expected)


def test_counts_add_up_to_the_total_and_a_failed_member_adds_nothing():
    counts = [10, 1000, 100_002, 0]
    inputs = inputs_with(counts, loss=[2.0, 2.0, 2.0, math.nan], **{"num-examples": counts})
    reply, report = pooled([*inputs, NO_MODEL])
    assert reply.metrics == {"loss": 2.0, "num-examples": sum(counts) // 4}
    assert report.members == (0, 1, 2)


def test_values_that_cannot_be_summed_stay_at_their_node():
    inputs = inputs_with([1, 1, 1], loss=[1.0] * 3, batches=[[1.0], [1.0], [1.0, 2.0]])
    for node, one in enumerate(inputs):
        config = {"site": "north", "done": True, "epochs": 2, f"only {node}": 1}
        one.reply.records.update(config=("config", config), extra=("arrays", {}))
    reply, report = pooled(inputs)
    assert reply == ({"loss": 1.0}, {"config": ("config", {"epochs": 2})})
    assert report.withheld == ("batches", "site", "done", "only 0", "extra")


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply",
    [
        Reply({"a": 1.0}, {f"{n:0200}\udc80"[: 200 + n % 2]: ("metrics", {}) for n in range(900)}),
        Reply({"a": 1.0} | {f"{'é' * 40}{n}": 0.5 for n in range(2000)}, {}),
        Reply({"a": 1.0, "b": [0.5] * (MAX_NUMBERS - 1), "c": [0.5] * 10**5}, {}),
    ],
)
def test_the_largest_replies_fit_into_the_messages(reply):
    own = Input(1.0, reply)
    heads = heads_of([own] * 3)
    head = heads.head(own)
    hello = Hello(bytes(32), bytes(32), True, (), own.about(SECURE))
    for note in (hello, notes.Part(bytes(32), masks.head_bytes((1, *head)))):
        assert from_model(to_model(SumMessage(note))).note == note
    assert heads.result(0, own, head)[0].metrics["a"] == 1.0


def test_statements_cannot_make_a_member_without_metrics_build_a_huge_head():
    entries = [[None, str(n), MAX_NUMBERS] for n in range(20)]
    huge = msgspec.msgpack.encode([True, [[], entries, []]])
    heads = heads_of([*inputs_with([1, 1, 1]), NO_MODEL], dict.fromkeys(range(3), huge))
    assert len(heads.head(NO_MODEL)) < notes.MAX_WORDS


@pytest.mark.slow
def test_a_false_statement_can_only_keep_metrics_out_of_the_sum():
    seeds = range(800)
    metrics = {"loss": 0.5, "by_class": [1, 2], "num-examples": 7}
    own = Input(7.0, Reply(metrics, {"metrics": ("metrics", metrics)}))
    sizes = set()
    for seed in seeds:
        rng = random.Random(seed)
        reply, _ = pooled([own] * 3, {rng.randrange(3): mutated_bytes(rng, own.about(SECURE))})
        for found in (reply.metrics, *(values for _, values in reply.records.values())):
            assert found.items() <= metrics.items()
        sizes.add(len(reply.metrics))
    assert sizes >= {0, 2, 3}


def test_a_false_sum_of_heads_gives_metrics_that_flower_can_send():
    rng = random.Random(0)
    inputs = inputs_with([1, 2, 3], epochs=[1, 1, 1], **{"num-examples": [1, 2, 3]})
    heads = heads_of(inputs)
    for _ in range(500):
        words = [0, 0, 0, 1, 2**100, 2**200, MODULUS - 1, rng.randrange(MODULUS)]
        reply, _ = heads.result(0, inputs[0], rng.choices(words, k=len(heads.head(inputs[0]))))
        assert MetricRecord(reply.metrics).deflate()


# ----- updates


def mean_of(start, trained, weights, update_bits=0, round=1):
    """Return the mean that members get without masks, and the scale of their sum."""
    base, members = StartModel(start), list(zip(trained, weights, strict=True))
    survey = added_up(
        [Vector(base.survey(*member, update_bits, Roles())) for member in members]
    ).head
    scale = base.scale(survey, len(members), update_bits, Roles())
    bodies = [base.body(*member, scale, (0, round, n)) for n, member in enumerate(members)]
    total = added_up([Vector((), body) for body in bodies]).body
    return base.mean(total, sum(weights), scale), scale


def by_numpy(trained, weights, name):
    arrays = [model[name].astype(np.result_type(model[name], np.float64)) for model in trained]
    return np.average(arrays, axis=0, weights=weights)


WEIGHTS = [10, 100, 5000, 100_000]


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "complex64", "complex128"])
def test_the_mean_is_numpys_at_all_magnitudes(dtype):
    rng = np.random.default_rng(0)
    sizes = {str(size): size for size in (1e-9, 1e-4, 1.0, 1e4)}

    def model():
        numbers = rng.uniform(-1, 1, (30, 7)) + 1j * rng.uniform(-1, 1, (30, 7))
        numbers = numbers if "complex" in dtype else numbers.real
        return {name: (size * numbers).astype(dtype).T for name, size in sizes.items()}

    start, trained = model(), [model() for _ in WEIGHTS]
    mean, _ = mean_of(start, trained, WEIGHTS)
    limits = np.finfo(dtype)
    for name, size in sizes.items():
        assert (mean[name].dtype, mean[name].shape) == (dtype, (7, 30))
        atol = max(1e-8 * size, float(limits.smallest_subnormal))
        if dtype == "float16":  # the members round to the precision of the start
            atol += float(limits.eps) / 2 * np.abs(start[name], dtype=float)
        expected = by_numpy(trained, WEIGHTS, name)
        assert (np.abs(mean[name] - expected) <= atol + float(limits.eps) * np.abs(expected)).all()


def test_an_array_of_several_blocks():
    rng = np.random.default_rng(0)
    start, *trained = ({"w": rng.normal(size=70_001)} for _ in range(5))
    mean, _ = mean_of(start, trained, WEIGHTS)
    np.testing.assert_allclose(mean["w"], by_numpy(trained, WEIGHTS, "w"), rtol=0, atol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "start", "ends", "expected"),
    [
        ("int64", 0, [10, 20, 31], 23),
        ("int64", 2**60 + 1, [2**60 + 1 + 4096] * 3, 2**60 + 1 + 4096),
        ("int8", 127, [-128] * 3, -128),
        ("uint8", 200, [0, 255, 255], 191),
        ("uint64", 2**64 - 4096, [2**64 - 8192] * 3, 2**64 - 8192),
        ("bool", False, [False, True, True], True),
        ("bool", True, [True, False, False], False),
        ("float32", 1.0, [1.0, 2.0, 4.0], 2.75),
        ("float16", -65504, [65504] * 3, 65504),
    ],
)
@pytest.mark.parametrize("shape", [(), (2, 1), (0, 3)])
def test_small_arrays_of_each_kind(dtype, start, ends, expected, shape):
    first, *trained = ({"a": np.full(shape, value, dtype)} for value in [start, *ends])
    mean, _ = mean_of(first, trained, [1, 1, 2])
    assert isinstance(mean["a"], np.ndarray)
    np.testing.assert_array_equal(mean["a"], np.full(shape, expected, dtype), strict=True)


@pytest.mark.parametrize("end", [[0.3, 1e-6], [1e20, 1e-6]])
def test_small_numbers_survive_after_a_huge_one_and_beside_it(end):
    mean, _ = mean_of({"w": np.array([1e20, 0.0])}, [{"w": np.array(end)}] * 3, [1, 2, 9])
    np.testing.assert_allclose(mean["w"], end, rtol=1e-6)


def test_frozen_arrays_keep_their_bits_and_masks_their_infinities():
    start = {"frozen": np.array([-0.0, 0.1, -np.inf]), "mask": np.array([-np.inf, np.inf, 1.0])}
    trained = [{**start, "mask": start["mask"] + node} for node in range(3)]
    mean, scale = mean_of(start, trained, [1, 1, 1])
    assert list(scale.codings) == ["mask"]
    assert mean["frozen"].tobytes() == start["frozen"].tobytes()
    np.testing.assert_allclose(mean["mask"], [-np.inf, np.inf, 2.0])


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_diverged_model_is_refused_unless_it_has_no_weight(value):
    start, diverged = {"w": np.zeros(2)}, {"w": np.array([1.0, value])}
    with pytest.raises(ModelError, match="'w'"):
        StartModel(start).survey(diverged, 1.0, 0, Roles())
    mean, _ = mean_of(start, [diverged, *[{"w": np.ones(2)}] * 3], [0, 1, 1, 1])
    np.testing.assert_allclose(mean["w"], 1.0)


@pytest.mark.parametrize("dtype", ["float16", "float32", "complex64", "int64"])
def test_a_false_survey_puts_no_infinity_into_the_mean(dtype):
    base = StartModel({"w": np.full(2, -1, dtype)})
    scale = base.scale([MODULUS - 1] * 3 + [0, word(1.0)], 3, 0, Roles())
    total = np.full(scale.places()[0][32], 2**30, "u4")
    with pytest.raises(ModelError, match=f"'w' is too large for {dtype}"):
        base.mean((total,), 1.0, scale)


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("examples", [0, -1])
def test_a_round_with_a_false_sum_of_examples_is_skipped(examples, monkeypatch):
    true_head, rounds = Heads.head, []

    def head(self, own):
        words = true_head(self, own)
        if own.weight == 3 and rounds[-1] == 2:  # the others have 1 and 2 examples
            return ((examples - 3) * ONE % MODULUS, *words[1:])
        return words

    monkeypatch.setattr(Heads, "head", head)
    app = quadratic_app(before_train=lambda node, round: rounds.append(round))
    strategy = serverless(FedAvg(fraction_evaluate=0.0), secure=True)
    found = play(strategy, app, 3, 3, initial("float64"), grid={"max_workers": 3})
    np.testing.assert_allclose(to_vector(found.arrays), fedavg([range(3), [], range(3)]), atol=1e-8)
    assert 2 not in found.train_metrics_clientapp


@pytest.mark.parametrize("update_bits", [0, 4, 8])
@pytest.mark.parametrize("names", [["in", "out"], ["other", "in", "out"]])
def test_tied_arrays_stay_tied(update_bits, names):
    rng = np.random.default_rng(0)
    start = {name: np.zeros(500, "f4") for name in names}
    trained = []
    for _ in WEIGHTS:
        other, tied = rng.normal(size=(2, 500)).astype("f4")
        trained.append({name: other if name == "other" else tied for name in names})
    mean, scale = mean_of(start, trained, WEIGHTS, update_bits)
    assert mean["in"].tobytes() == mean["out"].tobytes()
    assert "other" in names or list(scale.codings) == ["in"]
    for name in names:
        np.testing.assert_allclose(mean[name], by_numpy(trained, WEIGHTS, name), atol=0.2)


@pytest.mark.parametrize("update_bits", [0, 4])
def test_variances_keep_their_digits_and_do_not_become_negative(update_bits):
    name, rng = "bn.running_var", np.random.default_rng(0)
    start = {name: rng.uniform(0.5, 1.5, 200), "scale": np.ones(2)}
    trained = [{name: np.full(200, 1e-20), "scale": -np.ones(2)}] * 4
    mean, scale = mean_of(start, trained, WEIGHTS, update_bits)
    assert scale.codings[name].bits == 32
    np.testing.assert_allclose(mean[name], 1e-20, rtol=1e-12)
    np.testing.assert_allclose(mean["scale"], -1, atol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update_bits", "size", "bits"),
    [(4, 3, 8), (4, 14, 8), (4, 16, 16), (8, 200, 16), (8, 256, 32), (0, 3, 32), (0, 100, 32)],
)
def test_the_largest_updates_of_all_members_do_not_overflow(update_bits, size, bits):
    # The survey does not round these bounds up, so they leave no room.
    extreme = np.tile([1.0, -1.0], 4100)
    start = np.repeat([99.0, -99.0], 4100)
    mean, scale = mean_of({"w": start}, [{"w": start + extreme}] * size, [4] * size, update_bits)
    assert scale.codings["w"].bits == bits
    np.testing.assert_allclose(mean["w"], start + extreme, rtol=0, atol=size / 2.0 ** (bits - 2))


@pytest.mark.parametrize("update_bits", [4, 8])
def test_narrow_rounding_is_unbiased_also_for_a_small_site(update_bits):
    is_large = np.arange(20_000) % 100 == 0
    start = {"w": np.full(20_000, -100.0)}
    trained = [{"w": start["w"] + change} for change in (is_large, is_large, 0.5)]
    weights = [10_000, 10_000, 10]
    expected = by_numpy(trained, weights, "w")[1] + 100
    means = (mean_of(start, trained, weights, update_bits, t)[0]["w"] for t in (1, 2))
    first, second = (mean[~is_large] + 100 for mean in means)
    assert not np.array_equal(first, second)
    assert abs(first.mean() - expected) < 4 * first.std() / math.sqrt(first.size) < expected
