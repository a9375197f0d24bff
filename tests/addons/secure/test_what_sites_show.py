"""A site's update is nowhere outside its ClientApp, and a site can insist on that."""

import re
from contextlib import contextmanager
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg
from msgspec.structs import replace

from flwr_gossip.addons.secure.client import site_rules
from flwr_gossip.addons.secure.client.ledger import Ledger
from flwr_gossip.addons.secure.client.transport import SURVEYS, Purpose
from flwr_gossip.addons.secure.protocol import ATTEMPTS, OTHER_CONDITIONS, Step
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.errors import GossipError, ModError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages.requests import SegmentRequest
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE
from flwr_gossip.server_free.peers.types import Kind, ModelId, RunContext
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.strategies.loop.carrier import MessageCarrier
from flwr_gossip.tools.report.faults import failures
from flwr_gossip.tools.report.run_data import read_all
from support.apps import Calls, by_flower, initial, over_grpc, play, quadratic_app, to_vector
from support.secure_sites import fedavg, tls_peers
from support.tapped_relay import running

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

SIZE = 8192


def marker(node):
    return np.random.default_rng([7, node]).normal(size=SIZE).astype(np.float32)


def marked_app(replies):
    """Return an app whose sites begin each round anew from zeros, so that each sends its marker."""

    def spy(msg, ctxt, call_next):
        reply = call_next(msg, ctxt)
        for record in [*reply.content.values(), *ctxt.state.values()]:
            is_model = isinstance(record, ArrayRecord)
            values = [one.data for one in record.values()] if is_model else record.values()
            replies.extend(v if isinstance(v, bytes) else repr(v).encode() for v in values)
        return reply

    class App(ClientApp):
        def __call__(self, message, context):
            return spy(message, context, super().__call__)

    app = App(mods=[gossip_mod])

    @app.train()
    def train(msg, ctxt):
        node = int(ctxt.node_config["partition-id"])
        given = from_record(msg.content["arrays"])
        arrays = {"marker": Array(marker(node)), "w": Array(0.5 * given["w"] + np.float32(node))}
        metrics = MetricRecord({"num-examples": node + 1, "secret": float(marker(node)[0])})
        return Message(
            RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=msg
        )

    return app


@contextmanager
def all_that_peers_get():
    """Yield id -> bytes of all that clients publish; peers serve and store nothing else."""
    seen, put = {}, Mailbox.put

    def note(mailbox, training, id, model, *args, **options):
        seen[id] = {name: array.copy() for name, array in model.decoded().items()}
        return put(mailbox, training, id, model, *args, **options)

    with patch.object(Mailbox, "put", note):
        yield seen


@pytest.fixture
def relay(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with running(tmp_path / "relay") as tapped:
        monkeypatch.setenv(TOKEN_VARIABLE, tapped.relay.token.text)
        yield tapped


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")  # one thread serves all four sites and the relay
@pytest.mark.parametrize("secure", [True, False])
def test_a_marker_is_found_only_without_the_option(tmp_path, relay, secure):
    first = ArrayRecord({name: Array(np.zeros(SIZE, np.float32)) for name in ("marker", "w")})
    expected = play(FedAvg(fraction_evaluate=0.0), marked_app([]), 4, 2, first)
    options = {"secure": secure, "relay": relay.address, "checkpoint": tmp_path / "checkpoint"}
    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder=tmp_path / "run", **options)
    peers = tls_peers(
        4,
        tmp_path,
        advertise=lambda node: "127.0.0.1:0" if node < 2 else None,
        store=lambda node: Store(tmp_path / f"store-{node}"),
    )
    replies = []
    with all_that_peers_get() as published, peers as hosts, by_flower():
        result = play(strategy, marked_app(replies), 4, 2, first, grid=over_grpc(hosts))

    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-6)
    assert result.traffic.bytes_relayed
    at_peers = b"".join(a.tobytes() for model in published.values() for a in model.values())
    on_disk = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    for node in range(4):
        pieces = [piece.tobytes() for piece in marker(node).reshape(-1, 4)[:: SIZE // 64]]
        assert any(piece in at_peers for piece in pieces) != secure
        assert any(piece in on_disk for piece in pieces) != secure
        assert (repr(float(marker(node)[0])).encode() in b"".join(replies)) != secure
    if secure:  # rounded to integers, an update would have other bytes, but not other signs
        parts = [model["0"] for id, model in published.items() if is_first_part(id)]
        assert len(parts) == 3
        for sent in np.concatenate(parts).view(np.int32).reshape(-1, SIZE // 4):
            for piece in marker(0).reshape(4, -1):
                assert abs(np.corrcoef(sent, piece)[0, 1]) < 0.25


def is_first_part(id):
    """Return whether node 0 has sent this as a part of its masked update in round 1."""
    exchange, position = divmod(id.slot >> 20, ATTEMPTS * len(Step))
    place = exchange // SURVEYS % len(Purpose), position
    return (id.kind, id.node, id.round, *place) == (Kind.MASKED, 0, 1, Purpose.UPDATE, Step.PARTS)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with tls_peers(4, tmp_path_factory.mktemp("keys")) as started:
        yield started


def insisting(hosts, minimum):
    """Return the options of a grid in which node 0 insists."""
    own = {0: {"gossip-min-group": minimum}}
    config = over_grpc(hosts)["node_config"]
    return over_grpc(hosts) | {"node_config": lambda node: config(node) | own.get(node, {})}


@pytest.mark.parametrize("value", [2, 0, "5", True, 3.0])
def test_a_minimum_must_be_a_number_from_three(value):
    with pytest.raises(
        ModError, match=rf"gossip-min-group in node-config must be .*, got {value!r}"
    ):
        site_rules.min_group({"gossip-min-group": value})


@pytest.mark.parametrize("kind", ["train", "train.warm_up", "evaluate", "get_parameters"])
def test_a_site_that_insists_answers_no_plain_message(kind):
    calls = Calls()
    config = {"node_config": lambda node: {"gossip-min-group": 3}}
    with InProcessGrid(quadratic_app(calls), 1, **config) as grid:
        content = RecordDict({"arrays": initial(), "config": ConfigRecord({"server-round": 1})})
        (reply,) = grid.send_and_receive([Message(content, grid.get_node_ids()[0], kind)])
    assert reply.has_error()
    assert not (calls.trained or calls.evaluated)
    if kind == "train":
        assert "insists on secure sums (gossip-min-group=3" in reply.error.reason


LIES = {
    "has none": lambda options: replace(options, secure=None),
    "leave out the masks": lambda o: replace(o, secure=replace(o.secure, in_turn=True)),
    "its own metrics": lambda o: replace(o, secure=replace(o.secure, site_metrics=True)),
    "weights the sites by 'loss'": lambda options: replace(options, weighted_by="loss"),
}


@pytest.mark.parametrize("objection", LIES)
def test_a_site_that_insists_checks_each_order_itself(hosts, objection):
    setup, calls = MessageCarrier._setup, Calls()

    def lie(*arguments):
        run = setup(*arguments)
        return replace(run, options=LIES[objection](run.options))

    config = over_grpc(hosts)["node_config"]
    grid = over_grpc(hosts) | {"node_config": lambda n: config(n) | {"gossip-min-group": 3}}
    with (
        patch.object(MessageCarrier, "_setup", lie),
        by_flower(),
        pytest.raises(GossipError, match=re.escape(objection)),
    ):
        play(Gossip(secure=True), quadratic_app(calls), 4, 1, grid=grid)
    assert not calls.trained


@pytest.mark.slow
@pytest.mark.parametrize("field", ["evaluate_after", "evaluate_idle"])
def test_no_order_gets_an_evaluation_that_is_not_summed(hosts, field):
    write, calls = MessageCarrier._message, Calls()

    def ask_within_the_segment(carrier, request, records, spec):
        if isinstance(request, SegmentRequest):
            request = replace(request, train=replace(request.train, **{field: [request.first - 1]}))
        return write(carrier, request, records, spec)

    with (
        patch.object(MessageCarrier, "_message", ask_within_the_segment),
        by_flower(),
        pytest.raises(GossipError, match="steps that would bypass them"),
    ):
        play(Gossip(secure=True), quadratic_app(calls), 4, 1, grid=insisting(hosts, 3))
    assert not calls.evaluated


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["config", "setup"])
def test_a_site_with_an_order_of_its_own_is_in_no_sum_with_the_others(hosts, difference):
    write = MessageCarrier._message

    def single_out(carrier, request, records, spec):
        if request.node == 3 and difference == "setup":
            wishes = replace(request.run.wishes, measures=not request.run.wishes.measures)
            request = replace(request, run=replace(request.run, wishes=wishes))
        message = write(carrier, request, records, spec)
        if request.node == 3 and difference == "config":
            message.content["config"] = ConfigRecord({"learning-rate": 1000.0})
        return message

    strategy = serverless(FedAvg(fraction_evaluate=0.0), secure=True)
    with patch.object(MessageCarrier, "_message", single_out), by_flower():
        result = play(strategy, quadratic_app(), 4, 1, initial("float64"), grid=over_grpc(hosts))
    np.testing.assert_allclose(to_vector(result.arrays), fedavg([range(3)]), atol=1e-8)


@pytest.mark.slow
def test_a_site_stays_out_of_a_group_below_its_minimum(tmp_path, caplog):
    caplog.set_level("INFO", "flwr")

    def fail(node, round):
        if (node, round) == (4, 2):
            raise RuntimeError("no data")

    with tls_peers(5, tmp_path) as hosts:
        strategy = serverless(FedAvg(fraction_evaluate=0.0), secure=True, folder=tmp_path / "run")
        app, grid = quadratic_app(before_train=fail), insisting(hosts, 5)
        start = {"evaluate_fn": lambda round, arrays: None}
        result = play(strategy, app, 5, 3, initial("float64"), grid=grid, **start)
    reason = "only 4 nodes had a result to add, and gossip-min-group is 5 at"
    assert f"has skipped the secure sum of round 2: {reason} this node" in caplog.text
    assert f"The secure sum of round 2 was opened without node 0: {reason} node 0" in caplog.text
    assert not re.search("were missing|are missing|is back|the log says why", caplog.text)
    (reading,) = read_all([tmp_path / "run"])
    (own,) = (one for one in failures(reading) if one.node == 0)
    assert own.blame != "link"
    assert reason in own.cause
    expected = fedavg([range(5), [1, 2, 3], range(5)])
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-8)


@pytest.mark.slow
def test_a_site_that_insists_remembers_its_groups_across_runs(tmp_path):
    def train(peers, num_rounds, **options):
        config = over_grpc(peers)["node_config"]
        grid = over_grpc(peers) | {"node_config": lambda n: config(n) | {"gossip-min-group": 3}}
        strategy = serverless(FedAvg(fraction_evaluate=0.0), secure=True, **options)
        app = quadratic_app()
        return play(strategy, app, len(peers), num_rounds, initial("float64"), grid=grid)

    options = {"store": lambda node: Store(tmp_path / f"store-{node}")}
    with tls_peers(5, tmp_path, **options) as hosts:
        train(hosts[:4], 1)
    with tls_peers(5, tmp_path, **options) as hosts:
        text = r"with other sites or weights, in an earlier run;.* other initial arrays"
        with pytest.raises(GossipError, match=text):
            train(hosts[:3], 1)
        with pytest.raises(GossipError, match=text):
            train(hosts[:4], 1, weighting="equal")
        with_newcomer = train(hosts, 2)
    expected = fedavg([range(4), range(5)])
    np.testing.assert_allclose(to_vector(with_newcomer.arrays), expected, atol=1e-8)


@pytest.mark.slow
def test_a_site_that_insists_repeats_a_sum_only_on_the_same_conditions(tmp_path):
    def train(config, more=0, norm=None, seed=0):
        def grow(message, context, call_next):
            reply = call_next(message, context)
            reply.content["metrics"]["num-examples"] += more * context.node_config["partition-id"]
            return reply

        inner = FedAvg(fraction_evaluate=0.0)
        if norm:
            inner = DifferentialPrivacyServerSideFixedClipping(inner, 0.0, norm, 3)
        own = over_grpc(hosts)["node_config"]
        grid = over_grpc(hosts) | {"node_config": lambda n: own(n) | {"gossip-min-group": 3}}
        strategy, app = serverless(inner, secure=True), quadratic_app(train_mods=[grow])
        first = initial("float64", seed=seed)
        return play(strategy, app, 3, 1, first, grid=grid, train_config=ConfigRecord(config))

    text = "another config, clipping norm or number of examples;.* other initial arrays"
    with tls_peers(3, tmp_path, store=lambda node: Store(tmp_path / f"store-{node}")) as hosts:
        train({"batch": 8})
        first = train({"batch": 8, "current_round": 1})
        train({}, norm=100.0, seed=1)
        for other in (
            {"config": {"batch": 9}},
            {"config": {"batch": 8}, "more": 1},
            {"config": {}, "norm": 1.0, "seed": 1},
        ):
            with pytest.raises(GossipError, match=text):
                train(**other)
        assert train({"batch": 8, "current_round": 2}).digest == first.digest


@pytest.mark.slow
def test_an_entry_of_format_1_binds_its_members_and_then_the_next_conditions(tmp_path):
    key, first, second = (bytes([number]) * 32 for number in range(3))
    data = np.frombuffer(msgspec.msgpack.encode([[[0, 1, 2]], [[key[:12], 0]]]), np.uint8)
    with PeerHost(store=Store(tmp_path)) as host:
        context = RunContext("t", key, 0, "", (host.address,), checkpoint=0)

        def ledger():
            return Ledger(lambda: connect(host.local_address, context), range(3), True)

        with ledger().open_peer_client() as link:
            old = with_metadata({"data": data}, format="1")
            link.publish(ModelId(0, 1, 0, Kind.ACCOUNT), old, ())
        assert ledger().bound_to(key, second) == {0, 1, 2}
        ledger().note(key, frozenset({0, 1, 2}), first)
        assert ledger().bound_to(key, first) == {0, 1, 2}
        assert OTHER_CONDITIONS in ledger().bound_to(key, second)


@pytest.mark.slow
def test_the_ledger_outlasts_the_client_the_run_and_the_peer(tmp_path):
    def ledger_at(host, run_no):
        key, addresses = bytes([run_no]) * 32, (host.address,)
        context = RunContext("t", key, 0, "", addresses, run_no=run_no, checkpoint=0)
        return connect(host.local_address, context)

    first, second, third = (bytes([number]) * 32 for number in range(3))
    with PeerHost(store=Store(tmp_path)) as host, ledger_at(host, 0) as link:
        ledger = Ledger.of_training(link, 4)
        ledger.note(first, frozenset({0, 1, 2}))
        ledger.note(second, frozenset({0, 2, 3}))
        ledger.note(third, frozenset({0, 1, 2}))
        ledger.note(third, None)
    with PeerHost(store=Store(tmp_path)) as host, ledger_at(host, 1) as link:
        found = [Ledger.of_training(link, 4).members(key) for key in (first, second, third)]
    assert found == [{0, 1, 2}, {0, 2, 3}, None]
