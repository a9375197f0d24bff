"""Gossip along a contact trace: a model moves only between devices that meet and are online.

Each training adds the device's own unit vector, so a model shows whose training it contains.
"""

import logging
from math import inf

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from msgspec import structs

from flwr_gossip import Gossip, Network, Round, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import OnlineTrace
from flwr_gossip.server_free.topologies import contacts
from support.apps import over_grpc, peers, play
from support.logs import warnings_in
from support.reference import dense

NODES, ROUNDS, WINDOW_S = 6, 10, 100


class Devices:
    """Runs the app, and notes the model from which each device has trained in each round."""

    def __init__(self, num_nodes=NODES):
        self.num_nodes = num_nodes
        self.starts, self.evaluated = {}, {}
        self.app = ClientApp(mods=[gossip_mod])
        self.app.train()(self.train)
        self.app.evaluate()(self.evaluate)

    def train(self, message, context):
        node = context.node_config["partition-id"]
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        self.starts[message.content["config"]["server-round"], node] = model
        arrays = ArrayRecord([model + np.eye(len(model))[node]])
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    def evaluate(self, message, context):
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        round = message.content["config"]["server-round"]
        self.evaluated[round, context.node_config["partition-id"]] = model
        metrics = MetricRecord({"first": float(model[0]), "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def run(self, strategy, rounds=ROUNDS, **grid):
        initial = ArrayRecord([np.zeros(self.num_nodes)])
        return play(strategy, self.app, self.num_nodes, rounds, initial, grid=grid)


def draw(seed):
    """Return the rows of a trace, and when each device is online: (rounds + 1, nodes) twice.

    The first array is for the beginning of each window, and the second for the whole training. A
    device goes offline in the middle of a training, or between two.
    """
    rng = np.random.default_rng(seed)
    rows = [(rng.uniform(0, ROUNDS * WINDOW_S), *rng.choice(NODES, 2)) for _ in range(25)]
    rows.append((ROUNDS * WINDOW_S - 1, 0, 0))
    begins = rng.random((ROUNDS + 1, NODES)) < 0.75
    stays = begins & (rng.random(begins.shape) < 0.85)
    begins[:, seed % NODES] = stays[:, seed % NODES] = True  # or the run would wait for a device
    return rows, begins, stays


def network_with(begins, stays):
    def intervals(node):
        starts = WINDOW_S * np.flatnonzero(begins[:, node])
        lengths = np.where(stays[:, node], WINDOW_S, 15)[begins[:, node]]
        return list(zip(starts, starts + lengths, strict=True)) or [(0, 0)]

    online = OnlineTrace({node: intervals(node) for node in range(NODES)})
    return Network(compute_s=30, availability=online)


def expected_starts(rows, begins, stays, step):
    """Return (round, node) -> its model before the training, by a dense loop over the contacts."""
    starts, trained = {}, np.zeros((NODES, NODES))
    mixed, sources = trained.copy(), np.eye(NODES, dtype=bool)
    for window in range(ROUNDS):
        for node in np.flatnonzero(stays[window]):
            starts[window + 1, node] = mixed[node].copy()
            assert not mixed[node][~sources[node]].any()  # there is a time-respecting path
            trained[node] = mixed[node] + step * np.eye(NODES)[node]
        meets = np.zeros((NODES, NODES), bool)
        for time, first, second in rows:
            meets[first, second] = meets[second, first] = meets[first, second] | (
                time // WINDOW_S == window and first != second
            )
        degrees = meets.sum(axis=1)
        # A model is sent when the next window begins.
        arrives = meets & np.outer(stays[window], stays[window] & begins[window + 1])
        weights = arrives / (1 + np.maximum.outer(degrees, degrees))
        mixed = (weights + np.diag(1 - weights.sum(axis=1))) @ trained
        sources = sources | (arrives @ sources)
    return starts, mixed


def assert_same(found, expected):
    assert found.keys() == expected.keys()
    for key, model in expected.items():
        np.testing.assert_allclose(found[key], model, atol=1e-12, err_msg=str(key))
        assert not found[key][model == 0].any()


SEEDS = [pytest.param(seed, marks=[pytest.mark.slow] * (seed not in (1, 2))) for seed in range(30)]


@pytest.mark.parametrize("seed", SEEDS)
def test_models_follow_only_the_contacts_of_online_devices(seed):
    rows, begins, stays = draw(seed)
    devices = Devices()
    strategy = Gossip(topologies.from_contacts(rows, WINDOW_S, NODES), evaluate_every=1 + seed % 3)
    result = devices.run(strategy, network=network_with(begins, stays))
    assert_same(devices.starts, expected_starts(rows, begins, stays, 1.0)[0])
    assert set(result.verdict.missing_nodes) <= set(np.flatnonzero(~stays.all(axis=0)))
    assert ROUNDS * WINDOW_S <= result.simulated_seconds <= ROUNDS * WINDOW_S + 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_the_vectorized_simulation_follows_them_too(seed):
    import torch

    from flwr_gossip.server_free.simulation import simulate

    model = torch.nn.Linear(NODES, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    inputs = torch.eye(NODES, dtype=torch.float64)
    data = [(inputs[[node, node]], torch.zeros(2, dtype=torch.float64)) for node in range(NODES)]
    rows, begins, stays = draw(seed)
    result = simulate(
        model,
        lambda outputs, targets: -outputs.mean(),
        data,
        Gossip(topologies.from_contacts(rows, WINDOW_S, NODES)),
        num_rounds=ROUNDS,
        learning_rate=1.0,
        network=network_with(begins, stays),
    )
    _, expected = expected_starts(rows, begins, stays, 1.0)
    online = begins[ROUNDS]  # the others take no part in the last exchange
    found = result.models.numpy()[online, :NODES]
    np.testing.assert_allclose(found, expected[online], atol=1e-12)
    assert not found[expected[online] == 0].any()
    assert set(result.verdict.missing_nodes) <= set(np.flatnonzero(~stays.all(axis=0)))


@pytest.mark.slow
def test_real_peers_follow_the_contacts_and_a_device_returns_to_its_own_model(monkeypatch):
    rows, *_ = draw(0)
    online = np.ones((ROUNDS + 1, NODES), bool)
    online[2:8, 1] = online[4:6, 2] = False
    monkeypatch.setattr(
        "flwr_gossip.strategies.runtimes.timekeeper.Timekeeper.online",
        lambda self, plan, first, nodes: {node for node in nodes if online[first - 1, node]},
    )
    devices = Devices()
    strategy = Gossip(topologies.from_contacts(rows, WINDOW_S, NODES), rounds_per_message=2)
    with peers(NODES) as hosts:
        result = devices.run(strategy, **over_grpc(hosts))
    # The peers of these absent devices still serve their last models.
    expected, final = expected_starts(rows, np.ones_like(online), online, 1.0)
    assert_same(devices.starts, expected)
    train = lambda model, node, round: model + np.eye(NODES)[node]  # noqa: E731
    np.testing.assert_allclose(
        dense(result.plan, np.zeros(NODES), train, ROUNDS), final, atol=1e-12
    )
    np.testing.assert_allclose(result.arrays["0"].numpy(), final.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize("wrap", [Gossip, lambda one: serverless(FedAvg(), topology=one)])
def test_an_absent_device_evaluates_no_model_of_another(wrap):
    alone = topologies.from_contacts([(0, 0, 0), (10, 1, 1), (10, 2, 2)], 10, 3)
    online = OnlineTrace({0: [(0, inf)], 1: [(0, inf)], 2: [(0, 5)]})
    devices = Devices(3)
    devices.run(wrap(alone), 2, network=Network(compute_s=1, availability=online))
    assert devices.evaluated
    for (_, node), model in devices.evaluated.items():
        assert np.flatnonzero(model).tolist() == [node]


@pytest.mark.slow
def test_a_device_returns_to_its_own_model_after_a_long_absence(monkeypatch):
    monkeypatch.setattr(
        "flwr_gossip.strategies.runtimes.timekeeper.Timekeeper.online",
        lambda self, plan, first, nodes: set(nodes) - ({2} if 3 <= first < 83 else set()),
    )
    topology = topologies.from_contacts([(window, 0, 1) for window in range(86)], 1, 3)
    devices, strategy = Devices(3), Gossip(topology, rounds_per_message=2, fraction_evaluate=0.0)
    with peers(3) as hosts:
        devices.run(strategy, 86, **over_grpc(hosts))
    assert devices.starts[83, 2].tolist() == [0, 0, 2]


class Steered(Gossip):
    def configure_round(self, server_round, planned, nodes):
        return Round([0, 1, -1], planned.weights) if server_round == 2 else planned


def test_a_node_may_rest_on_a_given_sequence():
    pairs = [[[1, 0, 0], [0, 0.5, 0.5], [0, 0.5, 0.5]], [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]]
    devices = Devices(3)
    devices.run(Steered(topologies.from_matrix(np.array(pairs))), 3)
    assert (2, 2) not in devices.starts and devices.starts[3, 2][0] == 0


PAIR = [(0, "ann", "bob"), (150, "bob", "eve")]


def test_devices_keep_their_own_models_and_the_log_names_their_nodes(caplog):
    with caplog.at_level(logging.INFO):
        result = Devices(3).run(Gossip(topologies.from_contacts(PAIR, WINDOW_S)), 2)
    assert "ann is node 0, bob is node 1, eve is node 2" in caplog.text
    metrics = result.evaluate_metrics_clientapp[2]
    assert (metrics["first-min"], metrics["first-max"]) == (0.25, 1.5)
    assert result.arrays["0"].numpy()[0] == pytest.approx(2 / 3)
    assert not warnings_in(caplog)


def test_named_sites_get_the_contacts_of_their_names():
    devices, names = Devices(3), ["10", "11", "9"]  # sites are sorted as text, and ids as numbers
    topology = topologies.from_contacts([(0, 9, 10), (WINDOW_S, 11, 11)], WINDOW_S)
    devices.run(Gossip(topology), 2, node_config=lambda node: {"peer-name": names[node]})
    assert devices.starts[2, 0].tolist() == [0.5, 0, 0.5]


def test_a_run_says_once_that_it_is_behind_its_windows_and_outlasts_the_trace(caplog):
    strategy = Gossip(topologies.from_contacts(PAIR, WINDOW_S))
    Devices(3).run(strategy, 5, network=Network(compute_s=160))
    repeats, behind = warnings_in(caplog)
    assert "They repeat from round 3 on" in repeats
    assert behind.startswith("Round 3 begins after 5 min 20 s")


@pytest.mark.parametrize(
    "make",
    [
        lambda topology: Gossip(topology, average_every=2),
        lambda topology: Gossip(topology, overlap=True),
        Steered,
        lambda topology: Gossip(topology, max_staleness=1),
        lambda topology: Gossip(topology, compare="cross-site"),
        lambda topology: Teleportation(3, topology),
        lambda topology: Teleportation(2, "contacts:trace.dat,window=20"),
        lambda topology: serverless(FedAvg(fraction_train=0.5), topology=topology),
    ],
)
def test_options_that_need_other_links_are_refused(make):
    with pytest.raises(PlanError, match="contact"):
        Devices(3).run(make(topologies.from_contacts(PAIR, WINDOW_S)), 2)


def test_a_node_gets_only_the_windows_that_it_needs():
    def bytes_with(num_windows):
        rows = [(window, window % 3, (window + 1) % 3) for window in range(num_windows)]
        result = Devices(3).run(Gossip(topologies.from_contacts(rows, 1)), 2)
        return result.traffic.bytes_through_server

    assert bytes_with(1000) < 1.1 * bytes_with(10)


@pytest.mark.parametrize(
    "where", ["process", "network", pytest.param("grpc", marks=pytest.mark.slow)]
)
def test_the_traffic_has_only_transfers_along_contacts(where):
    topology = topologies.from_contacts([(0, 0, 1), (900, 2, 3)], 10, 6)
    with peers(6 * (where == "grpc")) as hosts:
        grid = {"grpc": over_grpc(hosts), "network": {"network": Network()}}.get(where, {})
        strategy = Gossip(topology, evaluate_every=2)
        initial = ArrayRecord([np.zeros(1000)])
        result = play(
            strategy, Devices().app, 6, 6, initial, grid=grid, evaluate_fn=lambda *_: MetricRecord()
        )
    assert 16_000 <= result.traffic.bytes_between_clients < 17_000  # one model each way


@pytest.mark.parametrize(
    ("first_s", "start", "met_in"),
    [(200, "", 0), (200, ",start=0", 3), (200, ",start=200", 1), (50, "", 1), (2e9, "", 1)],
)
def test_a_late_file_beside_an_availability_trace_needs_its_start(first_s, start, met_in, tmp_path):
    (tmp_path / "trace").write_text(f"t,i,j\n{first_s},0,1\n{first_s + 900},0,1\n")
    strategy, devices = Gossip(f"contacts:{tmp_path / 'trace'},window=100{start}"), Devices(2)
    network = Network(availability=OnlineTrace({0: [(0, inf)], 1: [(0, inf)]}))
    if not met_in:
        with pytest.raises(PlanError, match=r"Give start=0 .* Or give start=200, and subtract 200"):
            devices.run(strategy, 4, network=network)
        assert not devices.starts
        return
    devices.run(strategy, 4, network=network)
    assert [devices.starts[round, 0][1] > 0 for round in (met_in, met_in + 1)] == [False, True]


def test_a_run_on_contacts_resumes_to_the_same_model(tmp_path):
    topology = topologies.from_contacts(draw(0)[0], WINDOW_S, NODES)
    Devices().run(Gossip(topology, checkpoint=tmp_path), 3)
    resumed = Devices().run(Gossip(topology, resume=tmp_path), 6)
    assert resumed.digest == Devices().run(Gossip(topology), 6).digest


@pytest.mark.parametrize("start", ["", ",start=0"])
def test_a_stored_run_on_a_late_file_keeps_its_start_at_time_0(start, tmp_path, caplog):
    (path := tmp_path / "trace").write_text("t,i,j\n200,0,1\n400,1,2\n900,0,2\n")
    spec = f"contacts:{path},window=100"
    from_zero = contacts.contacts_of(topologies.from_contacts(path, 100, start=0))
    stored = contacts.from_links(structs.replace(from_zero, spec=spec))
    Devices(3).run(Gossip(stored, checkpoint=tmp_path / "run"), 3)
    resumed = Devices(3).run(Gossip(spec + start, resume=tmp_path / "run"), 6)
    assert resumed.digest == Devices(3).run(Gossip(stored), 6).digest
    assert "wrong neighbours" not in caplog.text
    with pytest.raises(CheckpointError, match="start=200"):
        Devices(3).run(Gossip(f"{spec},start=200", resume=tmp_path / "run"), 7)
    path.write_text("t,i,j\n200,0,1\n500,1,2\n900,0,2\n")
    with pytest.raises(CheckpointError, match="rows of the topology"):
        Devices(3).run(Gossip(spec, resume=tmp_path / "run"), 7)


@pytest.mark.slow
@pytest.mark.parametrize("is_ordered", [False, True])
def test_the_frame_by_node_has_the_time_and_the_bytes_of_each_device(is_ordered, tmp_path):
    online = OnlineTrace({0: [(0, inf)], 1: [(0, inf)], 2: [(0, inf)]})
    network = Network(compute_s=[1, 2, 3], availability=online)
    strategy = Gossip(topologies.from_contacts(PAIR, WINDOW_S), evaluate_every=1, folder=tmp_path)
    if is_ordered:
        averaging = FedAvg(train_metrics_aggr_fn=lambda *_: MetricRecord(), min_available_nodes=3)
        strategy = serverless(averaging, folder=tmp_path)
    result = Devices(3).run(strategy, 2, network=network)
    frame = result.to_pandas(by_node=True)
    assert frame.equals(read_run(tmp_path).to_pandas(by_node=True))
    assert frame["training_seconds"].tolist() == [1, 2, 3, 2, 4, 6]
    last = frame[frame["round"] == 2]
    assert last["bytes_sent"].sum() == result.traffic.bytes_between_clients
    assert last["bytes_received"].sum() == result.traffic.bytes_between_clients
    if not is_ordered:
        assert frame["seconds"].tolist() == [100] * 3 + [200] * 3
        assert (frame["bytes_sent"] / frame["bytes_sent"][0]).tolist() == [1, 1, 0, 1, 2, 1]


def test_a_device_that_left_a_given_sequence_evaluates_no_strangers_model():
    devices = Devices(3)
    online = OnlineTrace({0: [(0, inf)], 1: [(0, inf)], 2: [(0, 1.5)]})
    strategy = Gossip(topologies.from_matrix(np.array([np.eye(3)] * 2)))
    devices.run(strategy, rounds=4, network=Network(availability=online))
    assert {node: model.tolist() for (_, node), model in devices.evaluated.items()} == {
        0: [4, 0, 0],
        1: [0, 4, 0],
    }


@pytest.mark.slow
@pytest.mark.parametrize("period", [9, None])
@pytest.mark.parametrize("spec", ["mine", "ring"])
def test_the_vectorized_simulation_keeps_the_links_of_a_function_too(spec, period):
    import torch

    from flwr_gossip.server_free.simulation import simulate

    weights = np.array([np.eye(3)] * 9)
    weights[4, :2, :2] = weights[8, 1:, 1:] = 0.5  # node 2 meets nobody in the six rounds

    def row(node, phase):
        return {int(j): weights[phase, node, j] for j in np.flatnonzero(weights[phase, node])}

    model = torch.nn.Linear(3, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    inputs = torch.eye(3, dtype=torch.float64)
    data = [(inputs[[node, node]], torch.zeros(2, dtype=torch.float64)) for node in range(3)]
    online = OnlineTrace({0: [(0, inf)], 1: [(0, inf)], 2: [(0, 30), (70, inf)]})

    def models(topology):
        return simulate(
            model,
            lambda outputs, targets: -outputs.mean(),
            data,
            Gossip(topology),
            num_rounds=6,
            learning_rate=1.0,
            network=Network(compute_s=20, availability=online),
            replan_every=1,
        ).models.numpy()[:, :3]

    of_function = models(topologies.Topology(spec, 3, period, row, None, 1, True))
    np.testing.assert_allclose(of_function, models(topologies.from_matrix(weights)))
    np.testing.assert_allclose(of_function[0], [3.5, 2.5, 0])
    assert not of_function[2, :2].any()
