"""What the sites keep when a run of ``flwr-gossip run`` has finished."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from unittest.mock import Mock, patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from flwr_gossip.addons.resume.server import checkpointer
from flwr_gossip.addons.resume.supervised import release, training
from flwr_gossip.clients import gossip_mod, last_model
from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.peers import late_models
from flwr_gossip.server_free.peers.server import trainings
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import CLEARED, INITIAL, Kind, ModelId, final_id
from flwr_gossip.server_free.runs.saved_models import list_models, save_model
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import Crash, initial, over_grpc, play, quadratic_app
from support.patience import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("no_charts", "whole_segments", "running_clock", "patient_probes"),
]

NODES, ROUNDS = 3, 3
NOTHING, FINAL, ALL = set(), {Kind.FINAL}, {Kind.HALF_STEP, Kind.STATE}


class Killed(BaseException):
    """Stands for the end of the ServerApp's process."""


class Sites:
    """Real peers, each with a store and a folder for final models."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.hosts = [self.start(node) for node in range(NODES)]

    def start(self, node, listen="127.0.0.1:0", saves=True):
        models = str(self.folder / str(node)) if saves else None
        store = Store(self.folder / f"store-{node}")
        host = PeerHost(listen, store=store, save_models=models, own_key=True)
        return self._stack.enter_context(host)

    def restart(self, node, **options):
        self.hosts[node].stop()
        self.hosts[node] = self.start(node, self.hosts[node].address, **options)

    def run(self, strategy, app=None, arrays=None, name="one", **start):
        app, arrays = app or quadratic_app(), initial() if arrays is None else arrays
        with training.working_on(name):
            grid = over_grpc(self.hosts)
            return play(strategy, app, len(self.hosts), ROUNDS, arrays, grid=grid, **start)

    def kept(self, node):
        """Return the kinds in a peer's memory, and check that its store has no other files."""
        states = self.hosts[node].mailbox.trainings.states.values()
        ids = [id for one in states for id in one.ids()]
        assert len(list(self.folder.glob(f"store-{node}/*/*.model"))) == len(ids)
        return {id.kind for id in ids}

    def all_kept(self):
        return [self.kept(node) for node in range(NODES)]

    def saved(self, node):
        ((path, info),) = list_models(self.folder / str(node)).items()
        return load_file(path).keys(), info.digest

    def fetch_late_models(self):
        with patch.object(late_models, "IDLE_S", 0.1):
            wait_until(lambda: not list(self.folder.glob("*/*.awaited")))

    def pass_a_week(self):
        with patch.object(trainings, "MAX_AGE_S", -1.0):
            for node in range(NODES):
                self.restart(node)


@pytest.fixture
def sites(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(late_models, "FIRST_S", 0.1)
    with ExitStack() as stack:
        yield Sites(tmp_path, stack)


class OwnStart(FedAvg):
    """Its runs have no checkpoint."""

    def start(self, grid, initial_arrays, num_rounds, **options):
        return super().start(grid, initial_arrays, num_rounds)


@pytest.mark.parametrize(
    "make",
    [
        partial(Gossip, private=["b"]),
        partial(Gossip, "ring", final_average=False),
        partial(Teleportation, 2),
        lambda: serverless(FedAvg()),
        lambda: serverless(OwnStart()),
    ],
)
def test_only_the_final_model_stays(sites, make):
    sites.run(make())
    assert sites.all_kept() == [NOTHING] * NODES
    assert [sites.saved(node)[0] for node in range(NODES)] == [set(initial())] * NODES


def test_robust_sites_need_only_their_own_models(sites):
    sites.hosts.append(sites.start(NODES))
    result = sites.run(Gossip("complete", robust=1))
    assert {sites.saved(node)[1] for node in range(NODES)} != {result.digest}
    assert sites.all_kept() == [NOTHING] * NODES


def test_nothing_stays_of_a_first_round_with_other_shapes(sites):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        arrays, metrics = ArrayRecord([np.ones(3)]), MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    sites.run(Gossip(fraction_evaluate=0.0), app, ArrayRecord())
    assert len(sites.hosts[0].mailbox.trainings.states) == 2
    assert sites.all_kept() == [NOTHING] * NODES


def test_the_ledger_of_secure_sums_stays_for_good(sites):
    sites.run(serverless(FedAvg(), secure=True))
    assert sites.all_kept() == [{Kind.ACCOUNT}] * NODES
    sites.pass_a_week()
    assert sites.all_kept() == [{Kind.ACCOUNT}] * NODES


def test_a_users_own_checkpoint_can_go_on(sites, tmp_path):
    make = partial(Gossip, "ring", private=["b"])
    sites.run(make(checkpoint=tmp_path / "own"))
    sites.pass_a_week()
    longer = (quadratic_app(), NODES, ROUNDS + 1, initial())
    resumed = play(make(resume=tmp_path / "own"), *longer, grid=over_grpc(sites.hosts))
    assert resumed.digest == play(make(), *longer).digest


def test_a_site_that_cannot_save_its_model_keeps_its_store(sites, monkeypatch, caplog):
    def save(folder, node, *rest):
        if node == 2:
            raise OSError(28, "No space left on device")
        return save_model(folder, node, *rest)

    monkeypatch.setattr(last_model, "save_model", save)
    sites.run(Gossip(private=["b"]))
    assert "2 may lack the final model" in caplog.text
    assert sites.all_kept()[:2] == [FINAL, FINAL]
    sites.fetch_late_models()  # without the private layer
    sites.pass_a_week()
    assert sites.kept(0) == NOTHING
    assert sites.kept(2) >= ALL


@pytest.mark.parametrize("private", [[], ["b"]])
def test_a_site_that_saves_no_models_keeps_its_own_for_a_week(sites, private):
    sites.restart(2, saves=False)
    sites.run(Gossip(private=private))
    assert sites.kept(2) >= ALL if private else sites.kept(2) == FINAL
    sites.pass_a_week()
    assert sites.kept(2) == NOTHING


def crash_at_the_end(node, round):
    if (node, round) == (2, ROUNDS):
        raise Crash("out of memory")


@pytest.mark.parametrize("case", ["plain", "private", "own checkpoint", "false proof"])
def test_a_site_that_was_away_gets_the_model(sites, tmp_path, case):
    has_own = case in ("own checkpoint", "false proof")
    strategy = Gossip(
        private=["b"] if case == "private" else [], checkpoint=has_own and tmp_path / "own"
    )
    result = sites.run(strategy, quadratic_app(before_train=crash_at_the_end))
    assert sites.kept(2) >= ALL
    for node in (0, 1):
        sites.restart(node)
        assert has_own or sites.kept(node) == FINAL
        if case == "false proof":  # the signature of the model itself
            mailbox = sites.hosts[node].mailbox
            (name,) = mailbox.trainings.states
            about = dict(mailbox.peek(name, final_id(node), node).model.metadata)
            mailbox.put(name, late_models.release_id(node), encode(with_metadata({}, **about)))
    sites.fetch_late_models()
    assert sites.saved(2)[1] == result.digest
    assert sites.kept(2) == FINAL if case == "plain" else sites.kept(2) >= ALL


def die_after_release(*arguments):
    release.release_sites(*arguments)
    raise Killed


def test_it_gets_the_model_although_the_server_app_has_died_at_the_end(sites):
    with patch.object(checkpointer, "release_sites", die_after_release), pytest.raises(Killed):
        sites.run(Gossip(), quadratic_app(before_train=crash_at_the_end))
    result = sites.run(Gossip())
    sites.fetch_late_models()
    assert sites.saved(2)[1] == result.digest


def test_the_next_attempt_leaves_a_site_its_only_copy(sites):
    sites.restart(2, saves=False)
    with patch.object(checkpointer, "release_sites", die_after_release), pytest.raises(Killed):
        sites.run(Gossip())
    sites.run(Gossip())
    (training,) = sites.hosts[2].mailbox.trainings.states.values()
    assert final_id(2) in training.ids()


@pytest.mark.parametrize("death", [Mock(side_effect=Killed), die_after_release])
def test_the_next_attempt_completes_the_release(sites, death):
    with patch.object(checkpointer, "release_sites", death), pytest.raises(Killed):
        sites.run(Gossip(private=["b"]))
    assert sites.run(Gossip(private=["b"])).digest == sites.saved(0)[1]
    assert sites.all_kept() == [NOTHING] * NODES


def test_a_run_that_has_ended_early_does_not_go_on_without_its_models(sites):
    with patch.object(checkpointer, "release_sites", die_after_release), pytest.raises(Killed):
        sites.run(Gossip(evaluate_every=1), should_stop=Mock(return_value=True))
    result = sites.run(Gossip(evaluate_every=1), should_stop=Mock(return_value=False))
    assert (result.served_round, result.digest) == (1, sites.saved(0)[1])


def test_nothing_is_deleted_unless_the_end_is_recorded(sites):
    with patch.object(training, "write_stored", side_effect=OSError(28, "No space left on device")):
        sites.run(Gossip())
    assert all(kinds >= ALL for kinds in sites.all_kept())


def test_a_run_that_the_superlink_may_have_forgotten_keeps_its_models(sites):
    revoke = Mock(side_effect=lambda *_: training.current_training().note_stop(is_revoked=True))
    sites.run(Gossip(), on_round=revoke)
    assert all(kinds >= ALL for kinds in sites.all_kept())


def press_ctrl_c(*_):
    (training.current_training().folder / "stop").touch()


def test_the_sites_keep_only_the_last_stopped_run_and_all_final_models(sites):
    sites.restart(2, saves=False)
    for name in ("12345678-first", "12345678-second"):
        strategy = Gossip(private=["b"], rounds_per_message=1)
        sites.run(strategy, name=name, on_round=Mock(side_effect=press_ctrl_c))
    for node, expected in enumerate([[True], [True], [False, True]]):
        states = sites.hosts[node].mailbox.trainings.states.values()
        assert [state.checkpointed for state in states] == expected
        assert sites.kept(node) >= ALL
    assert len(list_models(sites.folder / "0")) == 2


def test_a_deployments_checkpoint_is_refused_in_a_simulation(sites, tmp_path):
    grid = over_grpc(sites.hosts)
    named = grid | {"node_config": lambda n: grid["node_config"](n) | {"peer-name": f"site-{n}"}}
    play(Gossip(checkpoint=tmp_path / "own"), quadratic_app(), NODES, 1, grid=named)
    with pytest.raises(RosterError, match=r"site-0.*a simulation cannot resume it"):
        play(Gossip(resume=tmp_path / "own"), quadratic_app(), NODES, 2)


def test_a_node_releases_only_its_own_part_of_a_shared_peer(sites):
    mailbox = sites.hosts[0].mailbox
    mailbox.open("t", bytes(32), checkpoint=1)
    kept = {INITIAL, ModelId.account(0), ModelId(1, 1, 1)}
    for id in (*kept, ModelId(1, 0, 0)):
        mailbox.put("t", id, encode({"w": np.ones(1)}))
    mailbox.trainings.release("t", 0, CLEARED)
    sites.pass_a_week()
    assert set(sites.hosts[0].mailbox.stored_ids("t")) == kept
