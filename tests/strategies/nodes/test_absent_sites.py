"""Runs that begin without some of their sites, and go on while a site loads its app."""

import re
from threading import Event

import numpy as np
import pytest
from flwr.app import Context, Error, Message, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import ModError, RosterError
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.simulation import app_folder
from flwr_gossip.server_free.sites.invited import InvitedSite
from flwr_gossip.strategies.nodes import joining
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from support.apps import (
    TIMEOUT_S,
    initial,
    local_update,
    over_grpc,
    peers,
    quadratic_app,
    to_vector,
)
from support.reference import dense
from support.subclasses import OwnConfigs

X0 = initial("float64")
WITHOUT_1 = "The run began without partition-id 1."
NAMES = ["paris", "berlin", "oslo", "lima"]


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    """Let ``join_timeout`` expire as soon as all connected sites have replied."""

    class Impatient(PendingMessages):
        def poll_until(self, deadline):
            return super().poll_until(lambda: deadline() if self.messages else 0.0)

    monkeypatch.setattr(joining, "PendingMessages", Impatient)


class Sites(InProcessGrid):
    """Four sites. The ``offline`` ones connect while round ``until`` is trained."""

    def __init__(self, offline=(1,), until=None, app=None, **options):
        self.offline = set(offline)

        def connect(node, round):
            if round == until:
                self.offline = set()

        super().__init__(app or quadratic_app(before_train=connect), 4, **options)

    def get_node_ids(self):
        return [one for one in super().get_node_ids() if one - 1000 not in self.offline]


def assert_fedavg(result, partitions=(0, 2, 3, 1)):
    """Compare with a FedAvg of the same sites; runs as short as these average in every round."""
    assert not result.missing_models
    x = to_vector(X0)
    for round in range(1, result.plan.num_rounds + 1):
        sites = [partitions[node] for node in result.plan.active(round) if node >= 0]
        trained = [local_update(x, site, round) for site in sites]
        x = np.average(trained, axis=0, weights=np.add(sites, 1))
    np.testing.assert_allclose(to_vector(result.arrays), x, atol=1e-10)


@pytest.mark.parametrize("until", [None, 2])
@pytest.mark.parametrize(
    "make",
    [
        Gossip,
        lambda: Teleportation(2),
        lambda: Gossip(strategy=FedAvg(min_available_nodes=3)),
        lambda: Teleportation(2, strategy=OwnConfigs()),
    ],
)
def test_three_of_four_sites_train_and_admit_the_fourth(make, until, caplog):
    with Sites(until=until) as grid:
        result = make().start(grid, X0, 4)
    assert result.plan.joined == ((3,) if until else ())
    assert_fedavg(result)
    assert str(result.verdict) == WITHOUT_1
    assert caplog.text.count("begins with 3 sites; not ready: partition-id 1.") == 1


@pytest.mark.parametrize("kind", [FedAvg, OwnConfigs])
def test_serverless_has_the_model_of_flower(kind):
    with Sites(until=2) as grid:
        theirs = kind(min_available_nodes=3).start(grid, X0, 4)
    with Sites(until=2) as grid:
        ours = serverless(kind(min_available_nodes=3)).start(grid, X0, 4)
    np.testing.assert_allclose(to_vector(ours.arrays), to_vector(theirs.arrays), atol=1e-10)
    assert ours.verdict.absent_sites == ("partition-id 1",)


def test_a_strategy_that_waits_by_itself_sees_the_site_come():
    class Waiting(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            sites.offline.clear()
            assert len(grid.get_node_ids()) == 4
            return super().configure_train(server_round, arrays, config, grid)

    with Sites() as sites:
        result = Gossip(strategy=Waiting()).start(sites, X0, 3)
    assert result.plan.num_nodes == 4
    assert_fedavg(result)


def test_a_site_that_has_just_come_is_offered_for_evaluations_and_gives_no_error():
    class Waiting(FedAvg):
        def configure_evaluate(self, server_round, arrays, config, grid):
            sites.offline.clear()
            assert len(grid.get_node_ids()) == 4
            return super().configure_evaluate(server_round, arrays, config, grid)

        def aggregate_evaluate(self, server_round, replies):
            assert not any(reply.has_error() for reply in replies)
            return super().aggregate_evaluate(server_round, replies)

    with Sites() as sites:
        assert_fedavg(Gossip(strategy=Waiting()).start(sites, X0, 3))


def trained_under_old_server(strategy):
    trained = []

    class Client(NumPyClient):
        def __init__(self, context):
            self.partition = context.node_config["partition-id"]

        def get_parameters(self, config):
            return [np.zeros(2)]

        def fit(self, parameters, config):
            trained.append(self.partition)
            grid.offline.clear()
            return [parameters[0] + 1], 1, {}

    app = ClientApp(client_fn=lambda context: Client(context).to_client(), mods=[gossip_mod])
    parts = ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=2))
    with Sites(app=app) as grid:
        ServerApp(server_fn=lambda context: parts)(grid, Context(1, 0, {}, RecordDict(), {}))
    return sorted(trained)


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap", [serverless, lambda own: Gossip(strategy=own), lambda _: Gossip(fraction_evaluate=0.0)]
)
def test_the_old_api_does_the_same(wrap, caplog):
    strategy = wrap(old.FedAvg(min_available_clients=3, fraction_evaluate=0.0))
    assert trained_under_old_server(strategy) == [0, 0, 1, 2, 2, 3, 3]
    assert WITHOUT_1 in caplog.text


@pytest.mark.slow
def test_a_minimum_in_the_code_of_an_old_strategy_counts():
    class NeedsFour(old.FedAvg):
        def num_fit_clients(self, num_available_clients):
            return 2, 4

    own = NeedsFour(initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
    with pytest.raises(RosterError, match=r"NeedsFour asks for 4 nodes.*without partition-id 1"):
        trained_under_old_server(Gossip(strategy=own))


class OwnRounds(Gossip):
    def configure_round(self, *arguments):
        return None


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip(min_available_nodes=4),
        lambda: Gossip(admit_new_nodes=False),
        lambda: Gossip(strategy=FedAvg(), admit_new_nodes=False),
        lambda: serverless(FedAvg(), admit_new_nodes=False),
        lambda: serverless(FedAvg(min_train_nodes=4)),
        lambda: serverless(DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 4)),
        lambda: Gossip(secure=True),
        lambda: Gossip(algorithm="gradient-tracking"),
        lambda: Gossip(topologies.ring(4)),
        lambda: Gossip("alone"),
        lambda: Teleportation(4),
        lambda: Teleportation("auto"),
        lambda: Teleportation("auto", strategy=FedAvg()),
        OwnRounds,
    ],
)
def test_some_runs_need_all_sites(make):
    with Sites() as grid, pytest.raises(RosterError, match=r"^3 node.* 4 are needed"):
        make().start(grid, X0, 2)


def test_half_of_the_sites_are_too_few():
    with Sites([1, 2]) as grid, pytest.raises(RosterError, match=r"^2 node.* 4 are needed"):
        Gossip().start(grid, X0, 2)


def test_a_command_must_simulate_all_nodes(monkeypatch, tmp_path):
    server = ServerApp()
    server.main()(lambda grid, context: Gossip().start(grid, X0, 1))
    app = app_folder.FlowerApp(server, quadratic_app(), {})
    monkeypatch.setattr(app_folder, "load_flower_app", lambda *_: app)
    with pytest.raises(RosterError, match="--nodes 4"):
        app_folder.run_flower_app(tmp_path, 3, node_config=lambda _: {"num-partitions": 4})


def test_the_log_names_options_that_skip_the_wait(monkeypatch, caplog):
    monkeypatch.setattr(joining.WaitLog, "update", lambda _, text: lines.append(text))
    lines = []
    with Sites() as grid:
        Gossip().start(grid, X0, 1)
    assert re.match("3 of 4 nodes.*join_timeout=.*min_available_nodes.* skips it", lines[-1])
    with Sites(until=1) as grid:
        result = Gossip(min_available_nodes=3).start(grid, X0, 3)
    assert_fedavg(result)
    assert str(result.verdict) == WITHOUT_1


@pytest.mark.slow
@pytest.mark.parametrize(("until", "joined"), [(1, 2), (None, 3)])
def test_a_resumed_run_still_admits_and_names_the_site(until, joined, tmp_path):
    with Sites(until=until) as grid:
        Gossip(checkpoint=tmp_path).start(grid, X0, 2)
    with Sites([]) as grid:
        result = Gossip(resume=tmp_path).start(grid, X0, 5)
    assert result.plan.joined == (joined,)
    assert str(result.verdict) == WITHOUT_1
    assert_fedavg(result)


class Broken(Sites):
    """Invited sites, of which the ``broken`` ones cannot import their app."""

    def __init__(self, monkeypatch, broken, offline=(), invited=NAMES):
        super().__init__(offline, node_config=lambda node: {"peer-name": NAMES[node]})
        self.broken = broken
        sites = {name: InvitedSite(node, 4, 1000 + node) for node, name in enumerate(invited)}
        monkeypatch.setattr(joining, "invited_sites", lambda: sites)

    def call(self, message):
        if message.metadata.dst_node_id - 1000 in self.broken:
            error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, "OSError: disk full")
            return Message(error, reply_to=message)
        return super().call(message)


def test_a_site_whose_app_fails_is_absent_too(monkeypatch, caplog):
    with Broken(monkeypatch, [1]) as grid:
        result = Gossip().start(grid, X0, 2)
    assert str(result.verdict) == "The run began without berlin."
    assert "disk full" in caplog.text
    assert_fedavg(result)
    with Broken(monkeypatch, [0, 1]) as grid, pytest.raises(ModError, match="disk full"):
        Gossip().start(grid, X0, 2)


@pytest.mark.slow
def test_a_revocation_before_a_resume_does_not_shut_out_the_absent_site(monkeypatch, tmp_path):
    with Broken(monkeypatch, [], [1]) as grid:
        Gossip(checkpoint=tmp_path).start(grid, X0, 2)
    with Broken(monkeypatch, []) as grid:
        joining.invited_sites()["lima"] = InvitedSite(3, 4, 1003, is_revoked=True)
        monkeypatch.setattr(
            "flwr_gossip.server_free.sites.invited.invited_sites", joining.invited_sites
        )
        result = Gossip(resume=tmp_path).start(grid, X0, 4)
    assert result.plan.joined == (3,) and result.verdict.absent_sites == ("berlin",)


def test_a_site_that_was_never_invited_cannot_come(monkeypatch):
    with Broken(monkeypatch, [], [3], NAMES[:3]) as grid, pytest.raises(RosterError, match="4 are"):
        Gossip().start(grid, X0, 2)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "running_clock")
@pytest.mark.parametrize(
    ("returns", "options"),
    [
        (False, {"fraction_evaluate": 0.0}),
        (True, {"fraction_evaluate": 0.0}),
        (False, {"fraction_evaluate": 0.0, "wait_for": 0.99, "weighting": "examples"}),
        (False, {"strategy": OwnConfigs(fraction_evaluate=0.0)}),
    ],
)
def test_the_others_gossip_while_a_site_loads_its_app(returns, options):
    """Each start of that app lasts until the others have finished three more segments."""
    starts, is_slow, has_trained, is_back = [], Event(), Event(), Event()

    class Loading(Sites):
        def call(self, message):
            if message.metadata.dst_node_id == 1001 and is_slow.is_set():
                for _ in range(3):
                    has_trained.clear()
                    starts.append(has_trained.wait(TIMEOUT_S))
            try:
                return super().call(message)
            except SystemExit:
                return Message(Error(ErrorCode.CLIENT_APP_CRASHED, "it died"), reply_to=message)

    def before_train(node, round):
        if (node, round) == (int(returns), 2):
            is_slow.set()
            grid.offline.clear()
            if returns:
                raise SystemExit
        elif node == 1 and round > 2:
            is_back.set()

    def should_stop(round, result):
        has_trained.set()
        return is_back.is_set() or not all(starts)

    app = quadratic_app(before_train=before_train)
    topology = "complete" if "wait_for" in options else "one-peer-exponential"
    strategy = Gossip(topology, evaluate_every=1, peer_timeout=10 * TIMEOUT_S, **options)
    with peers(4) as hosts, Loading([] if returns else [1], app=app, **over_grpc(hosts)) as grid:
        result = strategy.start(
            grid, X0, 5000, evaluate_fn=lambda *_: None, should_stop=should_stop
        )
    assert is_back.is_set()
    assert starts == [True] * 6  # for its join request, and for its lease
    if not returns and "wait_for" not in options:
        plan, sites = result.plan, (0, 2, 3, 1)
        z = dense(
            plan, to_vector(X0), lambda z, n, t: local_update(z, sites[n], t), plan.num_rounds
        )
        assert not result.missing_models
        np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-10)
