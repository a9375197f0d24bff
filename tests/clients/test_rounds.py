"""A round returns an outcome without models, and reports are built from any number of them."""

import gc

import msgspec
import numpy as np
import pytest
from flwr.app import ArrayRecord

from flwr_gossip.addons.privacy.client.budget import PrivacyBudget
from flwr_gossip.clients import reports, segment
from flwr_gossip.clients.outcomes import Usage, Work
from flwr_gossip.server_free.errors import MailboxFull
from flwr_gossip.server_free.messages import RECORD, read
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeerClient
from flwr_gossip.strategies import Gossip, Teleportation
from support.apps import play, quadratic_app

NODES, ROUNDS = 3, 4


def fails_once(node, round):
    if (node, round) == (0, 2):
        raise ValueError("no data")


@pytest.fixture
def works(monkeypatch):
    """Collect the arguments from which the segments' reports are built."""
    found = []

    def report_of(work, usage, run):
        if work.rounds:
            found.append((work, run))
        return reports.report_of(work, usage, run)

    monkeypatch.setattr(segment, "report_of", report_of)
    return found


def run(kind, *arguments, app=None, **options):
    strategy = kind(*arguments, rounds_per_message=ROUNDS, evaluate_every=1, **options)
    app = app or quadratic_app(before_train=fails_once)
    return play(strategy, app, NODES, ROUNDS, grid={"max_workers": NODES})


def has_arrays(value):
    if isinstance(value, np.ndarray | ArrayRecord):
        return True
    parts = (one for one in gc.get_referents(value) if not isinstance(one, type))
    return any(map(has_arrays, parts))


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        lambda: run(Gossip, "ring", momentum=0.5),
        lambda: run(Gossip, "complete", private=["scale"], codec="bf16"),
        lambda: run(Teleportation, 2, "ring"),
    ],
)
@pytest.mark.usefixtures("wide_model")
def test_an_outcome_is_frozen_and_holds_no_model(start, works):
    start()
    outcomes = [outcome for work, _ in works for outcome in work.rounds]
    assert any(outcome.evaluation for outcome in outcomes)
    assert has_arrays(msgspec.structs.replace(outcomes[0], sketches={1: [np.zeros(1)]}))
    assert not any(map(has_arrays, outcomes))
    with pytest.raises(AttributeError, match="immutable"):
        outcomes[0].round = 0


def test_the_reports_of_single_rounds_add_up_to_that_of_the_segment(works):
    run(Gossip, "ring")
    work, setup = next(one for one in works if one[0].rounds[1].training.fault)

    def report_on(*rounds):
        content = reports.report_of(Work(rounds), Usage(), setup)
        return read(Report, dict(content[RECORD]), "node 0"), content["metrics"].get("loss", [])

    whole, losses = report_on(*work.rounds)
    singles, single_losses = zip(*map(report_on, work.rounds), strict=True)
    assert (whole.rounds, whole.evaluations.evaluated) == ([1, 3, 4], [1, 2, 3])
    assert [one.rounds for one in singles] == [[1], [], [3], [4]]
    assert [one.evaluations.evaluated for one in singles] == [[], [1], [2], [3]]
    assert [one.failed_rounds for one in singles] == [{}, whole.failed_rounds, {}, {}]
    assert "no data" in whole.failed_rounds[2]
    assert whole.traceback == singles[1].traceback != ""
    assert len(losses) == 3 and losses == [loss for one in single_losses for loss in one]


def test_each_call_has_a_message_of_its_own_which_is_emptied_afterwards():
    messages = []

    def meddle(msg, ctxt, call_next):
        messages.append((msg, msg.metadata.group_id))
        msg.metadata.group_id = "changed"
        return call_next(msg, ctxt)

    run(Gossip, "ring", app=quadratic_app(train_mods=[meddle]))
    assert len({id(msg) for msg, _ in messages}) == NODES * ROUNDS
    assert {(len(msg.content), group) for msg, group in messages} == {(0, "")}


def full_peer(monkeypatch):
    """Let node 0 fail to publish in round 2."""
    publish = InProcessPeerClient.publish

    def failing(link, id, *arguments, **options):
        if (id.node, id.round) == (0, 2):
            raise MailboxFull("no room")
        publish(link, id, *arguments, **options)

    monkeypatch.setattr(InProcessPeerClient, "publish", failing)


def lost_count(monkeypatch):
    """Let node 0 fail to count its privacy in round 2."""
    charged = []

    def failing(budget, metrics, noise):
        charged.append(budget.peer_client.context.node)
        if (budget.peer_client.context.node, charged.count(0)) == (0, 2):
            raise MailboxFull("no room")
        return True

    monkeypatch.setattr(PrivacyBudget, "charge", failing)


@pytest.mark.slow
@pytest.mark.parametrize("break_round", [full_peer, lost_count])
def test_a_round_that_ends_the_segment_still_reports_on_the_one_before(break_round, monkeypatch):
    right = run(Gossip, "ring", app=quadratic_app())
    break_round(monkeypatch)
    found = run(Gossip, "ring", app=quadratic_app())
    assert found.failures == {0: ["round 2: no room"]}
    assert found.evaluate_metrics_clientapp[1] == right.evaluate_metrics_clientapp[1]
    assert found.consensus_distance[1] == right.consensus_distance[1]
    assert found.train_metrics_clientapp[2] != right.train_metrics_clientapp[2]


def test_a_failed_publication_does_not_hide_the_failure_of_the_training(monkeypatch):
    full_peer(monkeypatch)
    training, publication = run(Gossip, "ring").failures[0]
    assert "no data" in training
    assert publication == "round 2: no room"
