"""Unchanged and tied arrays do not travel, and the results keep their bits."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import Exchange, HalfStep
from flwr_gossip.clients.exchange.omissions import OMITTED, OmittingPeerClient
from flwr_gossip.server_free.arrays import models, roles
from flwr_gossip.server_free.arrays.models import Model, content_digest, with_metadata
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import INITIAL, Missing, ModelId, RunContext
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from support.apps import over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("early_parts", "equal_lines")

NODES, ROUNDS = 4, 3
RNG = np.random.default_rng(0)
HEAD = {"head.weight": RNG.normal(size=(128, 160)).astype(np.float32)}
MODEL = {
    "first.weight": RNG.normal(size=(170, 400)).astype(np.float32),  # each part has a slice
    "first.bias": np.zeros(9000, np.float32),  # a codec compresses it exactly
    **HEAD,
    "mask": np.triu(np.full((100, 100), -1e9, np.float32)),
    "last.weight": np.maximum(0, RNG.normal(size=(100, 300))).astype(np.float32),
}
TIED = {**HEAD, "embedding.weight": HEAD["head.weight"]}
slow = pytest.mark.slow


def app(thaws_in: int = 0) -> ClientApp:
    """Return an app that trains the head, and from a round on the last layer too."""
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, model = int(ctxt.node_config["partition-id"]), from_record(msg.content["arrays"])
        names = {*TIED, "own.weight"}
        if 0 < thaws_in <= int(msg.content["config"]["server-round"]):
            names.add("last.weight")
        model |= {n: 0.9 * model[n] + np.float32(np.sin(node + 1)) for n in names & model.keys()}
        metrics = MetricRecord({"num-examples": node + 1})
        return Message(RecordDict({"arrays": to_record(model), "metrics": metrics}), reply_to=msg)

    @client.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        total = sum(float(one.sum()) for one in from_record(msg.content["arrays"]).values())
        metrics = MetricRecord({"total": total, "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return client


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[PeerHost]]:
    with peers(NODES) as running:
        yield running


def run(options: dict[str, Any], model: Model, thaws_in: int = 0, **grid: Any) -> GossipResult:
    kind = Teleportation if "num_active" in options else Gossip
    strategy = options["make"]() if "make" in options else kind(**options)
    return play(strategy, app(thaws_in), NODES, ROUNDS, to_record(model), grid=grid)


def send_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OmittingPeerClient, "_shortened", lambda self, model, slices: model)


def cut_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the parts of round 1. Others would be added up in another order; see test_cutting."""
    monkeypatch.setattr("flwr_gossip.strategies.loop.collecting.next_cutting", lambda *_: {})


EXACT = {"topology": "complete", "weighting": "examples"}
SETTINGS = [
    {**EXACT, "codec": "block-int8:lossy"},
    {"num_active": 2, "topology": "one-peer-exponential", "momentum": 0.9},
    {**EXACT, "momentum": 0.9, "codec": "bf16"},
    {**EXACT, "codec": "update:int4"},
    pytest.param({"make": lambda: serverless(FedAdam(fraction_train=0.75), seed=0)}, id="adam"),
    {"topology": "ring", "codec": "fp16"},
    {"topology": "ring", "codec": "choco:block-int8"},
    {"topology": "ring", "algorithm": "exact-diffusion"},
    {"topology": "ring", "algorithm": "gradient-tracking"},
    {"topology": "complete", "robust": 1},
]


@pytest.mark.parametrize("options", SETTINGS, ids=str)
@pytest.mark.slow
@pytest.mark.usefixtures("initial_from_server")
def test_a_frozen_backbone_costs_no_bytes_and_changes_no_bit(
    hosts: list[PeerHost], options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_alike(monkeypatch)
    # Only real peers average in parts, which codecs and optimizers treat in a way of their own.
    grid = over_grpc(hosts) if "make" in options or "weighting" in options else {}
    options = {**options, "rounds_per_message": 2}
    found, head = (run(options, model, **grid) for model in (MODEL, HEAD))
    send_everything(monkeypatch)
    whole = run(options, MODEL, **grid)
    assert not found.missing_models
    assert found.digest == whole.digest
    assert found.evaluate_metrics_clientapp == whole.evaluate_metrics_clientapp
    assert 0.95 <= found.traffic.bytes_between_clients / head.traffic.bytes_between_clients <= 1.05
    assert whole.traffic.bytes_between_clients > 5 * found.traffic.bytes_between_clients


@slow
@pytest.mark.parametrize("options", [{"topology": "ring"}, EXACT], ids=["whole", "parts"])
@pytest.mark.usefixtures("initial_from_server")
def test_an_array_travels_from_the_round_in_which_it_changes(
    hosts: list[PeerHost], options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_alike(monkeypatch)
    grid = over_grpc(hosts) if options == EXACT else {}
    options = {**options, "fraction_evaluate": 0.0, "rounds_per_message": 2}
    found = [run(options, MODEL, round, **grid) for round in (0, 3, 2)]
    never, late, early = (one.traffic.bytes_between_clients for one in found)
    transfers = 2 * NODES if options["topology"] == "ring" else 2 * (NODES - 1)
    assert early - late == pytest.approx(transfers * MODEL["last.weight"].nbytes, rel=1e-3)
    assert never < late
    send_everything(monkeypatch)
    assert found[2].digest == run(options, MODEL, 2, **grid).digest


@pytest.mark.parametrize("codec", ["none", "block-int8:lossy", "choco:block-int8"])
@pytest.mark.slow
@pytest.mark.usefixtures("initial_from_server")
def test_tied_and_private_arrays_cost_nothing_on_a_simulated_network(codec: str) -> None:
    model = {**MODEL, **TIED, "own.weight": np.ones(100, np.float32)}
    options = {"topology": "ring", "codec": codec}
    network = Network(upload_bytes_per_s=1e6, server_bytes_per_s=1e6, compute_s=1.0)
    found = run({**options, "private": ["own.*"]}, model, network=network)
    head = run(options, HEAD, network=network)
    # With other random bits, the Huffman codes have a slightly different size.
    expected = pytest.approx(head.traffic.bytes_between_clients, rel=1e-3 * (codec != "none"))
    assert found.traffic.bytes_between_clients == expected
    arrays = from_record(found.arrays)
    assert models.same_bits(arrays["embedding.weight"], arrays["head.weight"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {**EXACT, "momentum": 0.9},
        {**EXACT, "momentum": 0.9, "codec": "bf16"},
        {**EXACT, "momentum": 0.9, "overlap": True},
        {"num_active": 3, "topology": "complete", "momentum": 0.9},
    ],
    ids=str,
)
@pytest.mark.usefixtures("only_rounds")
def test_with_momentum_the_clock_counts_no_frozen_array(options: dict[str, Any]) -> None:
    network = Network(upload_bytes_per_s=1e6, compute_s=1.0)
    found, head = (run(options, model, network=network) for model in (MODEL, HEAD))
    assert found.traffic.bytes_between_clients == head.traffic.bytes_between_clients
    assert found.simulated_seconds == head.simulated_seconds


@pytest.mark.slow
def test_frozen_arrays_do_not_end_a_run_before_max_seconds() -> None:
    network = Network(upload_bytes_per_s=1e5, server_bytes_per_s=1e9, compute_s=1.0)
    whole = run(EXACT, MODEL, network=network)
    limited = run(EXACT, MODEL, network=network, max_seconds=1.01 * whole.simulated_seconds)
    assert (limited.plan.num_rounds, limited.digest) == (ROUNDS, whole.digest)


@pytest.mark.slow
@pytest.mark.parametrize(("compute_s", "codecs"), [(1.5, {}), (0.75, {3: "bf16"})])
def test_the_choice_of_a_codec_counts_no_frozen_array(
    compute_s: float, codecs: dict[int, str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "flwr")
    network = Network(upload_bytes_per_s=HEAD["head.weight"].nbytes, compute_s=compute_s)
    options = {"topology": "one-peer-exponential", "codec": "auto"}
    assert run(options, MODEL, network=network).codecs == codecs
    assert ("a transfer takes 1 s" in caplog.text) == bool(codecs)


@pytest.mark.slow
@pytest.mark.usefixtures("initial_from_server")
def test_the_mean_that_simulated_nodes_share_counts_the_bytes_that_travel() -> None:
    found, head = (play(Gossip(**EXACT), app(), 9, 2, to_record(one)) for one in (MODEL, HEAD))
    # Each node's share is rounded to whole bytes.
    expected = pytest.approx(head.traffic.bytes_between_clients, abs=9)
    assert found.traffic.bytes_between_clients == expected


@pytest.mark.parametrize(
    ("is_deployed", "was_whole"),
    [(True, False), (False, True)],
    ids=["short models", "models of a release"],
)
@slow
def test_a_run_resumes(
    hosts: list[PeerHost], is_deployed: bool, was_whole: bool, tmp_path: Path, monkeypatch: Any
) -> None:
    def dies(round: int, arrays: object) -> None:
        if round == 2:
            raise InterruptedError

    options = {**EXACT, "rounds_per_message": 1, "evaluate_every": 1}
    grid = over_grpc(hosts) if is_deployed else {}
    if was_whole:
        cut_alike(monkeypatch)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(InterruptedError):
        if was_whole:
            send_everything(patch)
        strategy = Gossip(checkpoint=tmp_path, **options)
        play(strategy, app(), NODES, ROUNDS, to_record(MODEL), grid=grid, evaluate_fn=dies)
    resumed = run({**options, "resume": tmp_path}, MODEL, **grid)
    assert not resumed.missing_models
    assert resumed.digest == run(options, MODEL, **grid).digest


@slow
@pytest.mark.usefixtures("whole_segments")
def test_a_node_that_joins_late_gets_the_whole_model(hosts: list[PeerHost]) -> None:
    rounds: list[int] = []

    class Late(InProcessGrid):
        def get_node_ids(self) -> list[int]:
            return list(super().get_node_ids())[: NODES if 1 in rounds else NODES - 1]

    def node_config(node: int) -> dict[str, Any]:
        return {"gossip-peer": hosts[node].local_address, "num-partitions": max(3, node + 1)}

    strategy = Gossip(**EXACT, admit_new_nodes=True, rounds_per_message=1, evaluate_every=1)
    with Late(app(), NODES, max_workers=NODES, node_config=node_config) as grid:
        result = strategy.start(
            grid, to_record(MODEL), 4, evaluate_fn=lambda t, _: rounds.append(t)
        )
    assert len(result.plan.joined) == 1
    assert not result.missing_models
    final = from_record(result.arrays)
    assert [name for name in MODEL if not models.same_bits(final[name], MODEL[name])] == list(HEAD)


@slow
def test_a_node_whose_peer_has_lost_the_initial_arrays_gets_them_again(
    hosts: list[PeerHost], caplog: pytest.LogCaptureFixture
) -> None:
    def forget(round: int, arrays: object) -> None:
        trainings = hosts[1].mailbox.trainings
        with trainings.lock:
            for state in trainings.states.values() if round == 1 else ():
                state.drop(lambda id: id == INITIAL)

    strategy = Gossip("ring", rounds_per_message=1, evaluate_every=1)
    grid = over_grpc(hosts)
    result = play(strategy, app(), NODES, 6, to_record(MODEL), grid=grid, evaluate_fn=forget)
    assert "own peer does not hold the initial arrays" in caplog.text
    assert result.served_slots == tuple(range(NODES))
    assert result.plan.live_in(6) in (None, tuple(range(NODES)))


@dataclass
class Pair:
    """Two simulated nodes, with their exchanges and the links below them."""

    links: list[PeerClient] = field(default_factory=list)
    exchanges: list[Exchange] = field(default_factory=list)

    def read(self, message: Model) -> Model | Missing:
        self.links[0].publish(ModelId(1, 0, 0), message, [1])
        reader = self.exchanges[1]
        return reader.peer_client.fetch([ModelId(1, 0, 0)], reader.timeouts)[0]


@pytest.fixture
def pair() -> Iterator[Pair]:
    plan, nodes = Gossip(topology="complete").plan(2, 2), Pair()
    options = ExchangeOptions(roles=roles.find_roles(MODEL, {}))
    with InProcessPeer() as host:
        for node in range(2):
            context = RunContext("t", bytes(32), node, "s", (host.address,) * 2, first=1, last=2)
            nodes.links.append(link := connect(host.address, context))
            nodes.exchanges.append(
                open_exchange(plan, link, models.signature(MODEL), options, "", True)
            )
        yield nodes


def test_simulated_nodes_hold_an_unchanged_array_once(pair: Pair) -> None:
    pair.links[0].publish(INITIAL, MODEL, ())
    for node, exchange in enumerate(pair.exchanges):
        trained = {name: one + (name in HEAD) for name, one in MODEL.items()}
        exchange.publish(node, 1, HalfStep(trained))
    one, other = (ex.mix(node, 1, trains=True).model for node, ex in enumerate(pair.exchanges))
    assert [name for name in MODEL if one[name] is not other[name]] == list(HEAD)
    assert not one["first.weight"].flags.writeable


def test_a_changed_array_with_the_initial_checksum_travels(pair: Pair) -> None:
    pair.links[0].publish(INITIAL, MODEL, ())
    changed = MODEL["first.weight"].copy()
    # The polynomial of CRC-32, which no checksum notices.
    changed.reshape(-1).view(np.uint8)[400:405] ^= np.frombuffer(b"\x41\x06\x71\xdb\x01", np.uint8)
    assert zlib.crc32(changed.data) == zlib.crc32(MODEL["first.weight"].data)
    sender, reader = pair.exchanges
    assert roles.find_roles(MODEL, {}).is_unchanged("first.weight", changed)
    model = {**MODEL, "first.weight": changed}
    assert sender.publish(0, 1, HalfStep(model)).sizes[0] == changed.nbytes
    (found,) = reader.peer_client.fetch([ModelId(1, 0, 0)], reader.timeouts)
    assert content_digest(found) == content_digest(model)


@pytest.mark.parametrize(
    "note",
    [
        "",
        "{}",
        "[" * 400,
        "[[0,0]" + " " * 1000 + "]",
        "[[2,0]]",
        "[[-1,0]]",
        "[[0,5]]",
        "[[0,-1]]",
        "[[1,0],[0,1]]",
        "[[0,0],[1,0]]",
        "[[0,2]]",
        "[[0,0,[5,5]]]",
        "[[0,0,[-1,5]]]",
        "[[0,1,[0,9001]]]",
        "[[0,0,null,2.0]]",
        "[[0,0,null,1.0,0]]",
        "[[1,0,null,1.0,-1]]",
        "[[1,1,null,1.0,0]]",  # larger than this array can be
    ],
    ids=lambda note: note[:24],
)
def test_a_model_with_an_invalid_note_is_missing(pair: Pair, note: str) -> None:
    pair.links[0].publish(INITIAL, MODEL, ())
    answer = pair.read(with_metadata(HEAD, **{OMITTED: note}))
    assert isinstance(answer, Missing)
    assert answer.kind == "damaged"
    assert "node 0 from round 1 has an invalid note of omitted arrays" in answer.reason


def test_a_node_without_the_initial_arrays_sends_and_reads_whole_models(pair: Pair) -> None:
    sender, reader = pair.exchanges
    assert sender.publish(0, 1, HalfStep(MODEL)).sizes[0] == models.num_bytes(MODEL)
    (found,) = reader.peer_client.fetch([ModelId(1, 0, 0)], reader.timeouts)
    assert content_digest(found) == content_digest(MODEL)


def test_a_node_without_the_initial_arrays_cannot_read_a_short_model(pair: Pair) -> None:
    with pytest.raises(PeerError, match="own peer does not hold the initial arrays"):
        pair.read(with_metadata(HEAD, **{OMITTED: "[[0,0]]"}))
