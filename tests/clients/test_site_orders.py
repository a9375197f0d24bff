"""A site's answers to single orders: what it refuses, saves and keeps, and when it gives up."""

import math
from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
from flwr.app import ConfigRecord, Context, Message, Metadata, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from msgspec import structs

from flwr_gossip import Mixer
from flwr_gossip.addons.privacy.client.budget import PrivacyBudget
from flwr_gossip.clients import (
    assembly,
    gossip_mod,
    initial_parts,
    last_model,
    overlapping,
)
from flwr_gossip.clients.exchange import ModelMetadata
from flwr_gossip.clients.exchange.mean import MeanExchange
from flwr_gossip.clients.lease import notices, reporter, run_watch, serving
from flwr_gossip.clients.outcomes import Progress
from flwr_gossip.clients.repetitions import repeatable, take_copy
from flwr_gossip.clients.session import context_of
from flwr_gossip.server_free.arrays import broadcast
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import (
    content_digest,
    signature,
)
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.errors import (
    MailboxFull,
    PeerError,
)
from flwr_gossip.server_free.flower_internals import (
    message_with,
    pack,
    to_record,
    unpack,
)
from flwr_gossip.server_free.messages import (
    BUDGET_RECORD,
    RECORD,
    ExchangeOptions,
    JoinReply,
    JoinRequest,
    read,
)
from flwr_gossip.server_free.messages.leases import LeaseReply, LeaseRequest
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import (
    EvaluationRequest,
    InitialRequest,
    Routes,
    RunAttempt,
    RunNodes,
    RunSetup,
    Save,
    SegmentRequest,
    Storage,
)
from flwr_gossip.server_free.peers.late_models import RELEASE, awaited_path, release_id
from flwr_gossip.server_free.peers.orders.inbox import LeaseEnded
from flwr_gossip.server_free.peers.types import (
    CLEARED,
    EXPIRING,
    INITIAL,
    RELEASED,
    WIRE_VERSION,
    FetchTimeouts,
    Kind,
    LeftBehind,
    ModelId,
    final_id,
)
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.rules import MixerSpec
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.sections.model_orders import ModelOrder
from flwr_gossip.server_free.sections.secure_sums import MIN_GROUP_KEY
from flwr_gossip.server_free.support import garbage
from support.shelves import SIGNATURE, Link, Shelf, gossip, model, value

RUN = RunSetup(
    training="t",
    attempt=RunAttempt(key=bytes(32), discarded="earlier"),
    plan_content=PlanContent.of(gossip("complete", 3)),
    options=ExchangeOptions(),
    nodes=RunNodes(addresses=("site:1",) * 3),
    local="",
    signature=SIGNATURE,
    arrays_key="arrays",
    config_key="config",
)
METADATA = Metadata(1, "order", 1, 2, "", "", 4e9, 1e9, "train")
FINAL, MEAN = model(5), ModelId(9, 0, 1, Kind.MEAN)
DIGEST = content_digest(FINAL)


class Site:
    """The ClientApp of node 0, with a shelf in place of all peers."""

    def __init__(self, folder):
        self.shelf, self.folder, self.links, self.trained = Shelf(RUN.plan), folder, [], []
        self.info = Mock(address="site:1", save_models=str(folder), failed_writes=0)
        self.context = Context(1, 2, {"gossip-peer": "memory:site"}, RecordDict(), {})
        self.app = ClientApp(mods=[gossip_mod])
        self.app.train()(self._train)
        self.training = lambda: model(1)

    def _train(self, message, context):
        self.trained.append(message.content["config"]["server-round"])
        content = RecordDict({"arrays": to_record(self.training()), "m": MetricRecord({"n": 0})})
        return Message(content, reply_to=message)

    def connect(self, peer, context, **options):
        self.links.append(Link(self.shelf, context))
        self.links[-1].info = self.info
        return self.links[-1]

    def answer(self, request, kind=Report, **records):
        content = {RECORD: ConfigRecord(request.to_values()), "config": ConfigRecord(), **records}
        reply = self.app(message_with(RecordDict(content), METADATA), self.context).content
        return read(kind, dict(reply[RECORD]), "node 0")

    def saved(self):
        return [info.digest for info in list_models(self.folder).values()]


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path)
    for module in (assembly, initial_parts, last_model):
        monkeypatch.setattr(module, "connect", site.connect)
    for name in (
        "last_model.describe",
        "session.describe",
        "mod.describe_peer",
        "lease.serving.describe",
    ):
        monkeypatch.setattr(f"flwr_gossip.clients.{name}", lambda *_, **__: site.info)
    return site


@pytest.fixture
def inbox(monkeypatch):
    """Let the orders seem to come over a lease."""
    inbox = Mock(is_hung_up=False, silent_s=0.0, deserted_s=0.0, ended_at=math.inf)
    inbox.is_dismissed.return_value, inbox.notices.return_value = False, []
    work = serving._Work(inbox, 1, run_watch.RunWatch(inbox, 10))
    monkeypatch.setattr(serving, "_in_work", {METADATA.message_id: work})
    return inbox


def segment(first=8, run=RUN, **fields):
    digest = run.plan.digest(0, first, 9)
    return SegmentRequest(
        run=run, node=0, segment="s", first=first, last=9, digest=digest, **fields
    )


def saving(**changes):
    fields = {"run": RUN, "holders": [1], "digest": DIGEST, "save_as": "Gossip"} | changes
    return EvaluationRequest(node=0, round=9, slot=0, evaluate=False, **fields)


@pytest.mark.parametrize("order", [segment(), saving()], ids=["segment", "evaluation"])
def test_a_site_does_not_work_without_the_peer_that_the_others_know(site, order):
    site.info.address = "site:2"
    assert "restarted with another address" in site.answer(order).failure
    site.context.node_config.clear()
    assert "gossip-peer" in site.answer(order).failure
    assert not (site.trained or site.saved())


def test_a_site_with_a_peer_of_another_protocol_does_not_join(site):
    site.info.protocol, site.info.version = WIRE_VERSION - 1, "0.1.0"
    assert "restart it" in site.answer(JoinRequest(), JoinReply).failure


def test_each_order_is_refused_behind_another_mod(site):
    site.app = ClientApp(mods=[lambda msg, ctxt, call_next: call_next(msg, ctxt), gossip_mod])
    site.app.train()(site._train)
    assert "not the first mod" in site.answer(segment()).failure
    assert "not the first mod" in site.answer(JoinRequest(), JoinReply).failure


def test_other_nodes_may_send_little_more_than_a_model():
    context = context_of(segment())
    assert RUN.model_bytes < context.max_bytes < 2 << 20
    assert context.max_tensors == 2 * len(SIGNATURE)


def test_an_order_that_may_be_repeated_keeps_the_models_before_it():
    assert not context_of(segment()).may_repeat
    repeatable = context_of(segment(run=structs.replace(RUN, layout=ArrayLayout(attempt="a"))))
    assert repeatable.may_repeat and repeatable.readers


def test_a_repeated_order_gets_the_earlier_state_but_not_the_earlier_privacy_count():
    state = RecordDict({"mine": ConfigRecord({"n": 0}), BUDGET_RECORD: ConfigRecord({"n": 0})})
    for attempt in range(2):
        with repeatable(state, "a", attempt, take_copy(state)) as begin:
            begin()
            assert {key: one["n"] for key, one in state.items()} == {
                "mine": 0,
                BUDGET_RECORD: attempt,
            }
            state["mine"]["n"] = state[BUDGET_RECORD]["n"] = 1
            state["new"] = ConfigRecord({"n": 1})


def test_a_site_that_was_left_behind_trains_no_further_round(site, inbox):
    inbox.is_dismissed.side_effect = lambda number: bool(site.trained)
    assert "went on without it" in site.answer(segment()).failure
    assert site.trained == [8]


@pytest.mark.parametrize(("method", "answer"), [("is_used_up", True), ("charge", False)])
def test_beyond_its_privacy_budget_a_site_passes_its_start_on(site, monkeypatch, method, answer):
    monkeypatch.setattr(PrivacyBudget, method, lambda *_: answer)
    site.answer(segment(first=9))
    assert value(site.shelf[ModelId(9, 0, 0)]) == -1


def test_a_site_that_computes_another_plan_does_not_train(site):
    assert "another plan" in site.answer(structs.replace(segment(), digest="other")).failure
    assert not site.trained


@pytest.mark.parametrize("method", ["fetch_each", "publish"])
def test_an_error_is_reported_to_the_server_and_to_the_readers(site, monkeypatch, method):
    monkeypatch.setattr(Link, method, Mock(side_effect=OSError("broken")))
    monkeypatch.setattr(Link, "close", close := Mock())
    monkeypatch.setattr("flwr_gossip.clients.session.describe", None)  # it might not answer
    site.shelf[MEAN] = FINAL
    for order in (segment(), saving(final_signature=b"signed")):
        close.reset_mock()
        assert "broken" in site.answer(order).failure
        close.assert_any_call("it has failed")


def test_a_peer_that_goes_down_after_the_work_costs_no_round(site, monkeypatch):
    monkeypatch.setattr("flwr_gossip.clients.session.describe", Mock(side_effect=PeerError("down")))
    assert site.answer(segment()).rounds == [8, 9]


def test_a_trained_model_with_nan_is_not_published(site):
    site.training = lambda: model(np.nan)
    assert "NaN" in site.answer(segment(first=9)).failed_rounds[9]
    assert not site.shelf[ModelId(9, 0, 0)]


def test_nan_from_a_training_without_examples_is_no_failure(site):
    site.training = lambda: model(np.nan)
    run = structs.replace(RUN, ordered=ModelOrder(), options=ExchangeOptions(weighted_by="n"))
    assert site.answer(segment(9, run)).rounds == [9]
    assert value(site.shelf[ModelId(9, 0, 0)]) == -1


def test_zeros_that_stand_in_for_the_initial_arrays_are_never_passed_on(site, monkeypatch):
    monkeypatch.setattr(PrivacyBudget, "is_used_up", lambda *_: True)
    site.answer(segment(9, structs.replace(RUN, layout=ArrayLayout(has_stand_ins=True))))
    assert not site.shelf[ModelId(9, 0, 0)]


def test_after_other_shapes_a_site_trains_only_if_another_has_a_trained_model(site):
    site.training = lambda: model(1) | {"w": np.ones(3)}
    site.shelf[ModelId(8, 1, 1)] = model(4)
    site.answer(segment(1, structs.replace(RUN, layout=ArrayLayout(follows_shapes=True))))
    assert site.trained == [1, 9]


def test_a_round_whose_interim_report_fails_is_reported_again(site, inbox):
    inbox.report.side_effect = [PeerError("too much is waiting"), None]
    site.answer(segment())
    assert inbox.report.call_count == 2


class ByLoss(Mixer):
    shares = ("loss",)

    def mix(self, own, others, context):
        raise NotImplementedError


def test_a_model_without_the_metrics_for_the_mixer_is_not_passed_on(site, monkeypatch):
    monkeypatch.setattr(PrivacyBudget, "is_used_up", lambda *_: True)
    plan = PlanContent.of(gossip("complete", 3, mixer=MixerSpec.of(ByLoss())))
    site.answer(segment(9, structs.replace(RUN, plan_content=plan)))
    assert not site.shelf[ModelId(9, 0, 0)]


@pytest.mark.filterwarnings("ignore:Casting complex")  # no error for a user
def test_complex_numbers_are_not_taken_for_real_weights(site):
    site.training = lambda: model(1) | {"w": np.ones(192, np.complex64)}
    assert "complex" in site.answer(segment(first=9)).failed_rounds[9]


def test_an_error_outside_the_rounds_is_reported(site, monkeypatch):
    monkeypatch.setattr(assembly, "connect", Mock(side_effect=OSError("broken")))
    assert "broken" in site.answer(segment()).failure


def test_a_site_that_insists_on_secure_sums_does_not_train_for_another_strategy(site):
    site.context.node_config[MIN_GROUP_KEY] = 3
    reply = site.app(message_with(RecordDict(), METADATA), site.context)
    assert MIN_GROUP_KEY in reply.error.reason


def test_an_error_between_two_rounds_does_not_cost_the_finished_ones(site, monkeypatch):
    monkeypatch.setattr(Link, "begin_training", Mock(side_effect=[None, OSError("broken")]))
    report = site.answer(segment())
    assert report.rounds == [8] and "broken" in report.failure


def test_a_round_is_reported_when_it_is_due_without_waiting_for_a_thread(site, inbox, monkeypatch):
    monkeypatch.setattr(reporter.InterimReporter, "_send_when_due", Mock())
    reported = []
    site.training = lambda: reported.append(inbox.report.call_count) or model(1)
    site.answer(segment())
    assert reported == [0, 1]


# ----- the initial model

PARTS = [part.of(model(3)) for part in broadcast.split_model(SIGNATURE, 2)]


def initial(site, second=PARTS[1], **changes):
    """Send one part and let node 1 have the ``second``; return the failure."""
    if second:
        site.shelf[ModelId(0, 1, 1, Kind.INITIAL_PART)] = second
    fields = {"sources": {0: broadcast.FROM_SERVER, 1: 1}, "digests": [*map(content_digest, PARTS)]}
    request = InitialRequest(run=RUN, node=0, **fields | changes)
    return site.answer(request, **{"0": to_record(PARTS[0])}).failure


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"second": None}, "it is not there"),
        ({"second": {"w": PARTS[1]["w"] + 1}}, "does not match its digest"),
        ({"second": {"w": np.ones(5)}}, "does not match its digest"),
        ({"sources": {2: 1}}, "cannot have"),
        ({"digests": ["0"] * 17}, "cannot have"),
    ],
)
def test_the_initial_model_is_taken_only_with_the_right_parts(site, changes, says):
    assert says in initial(site, **changes)
    assert value(site.shelf[INITIAL]) == -1
    assert not initial(site)
    assert value(site.shelf[INITIAL]) == 3
    assert set(site.shelf.asked.values()) == {FetchTimeouts(10, 10, 10, 900)}


def test_a_site_that_insists_on_secure_sums_takes_no_model_of_a_plain_run(site):
    site.context.node_config[MIN_GROUP_KEY] = 3
    assert MIN_GROUP_KEY in initial(site)


# ----- the final model

SAVE = Save(final_key=bytes(32), mean_holder=1, save_as="Gossip")


def test_only_the_model_with_the_servers_digest_ends_the_wait_for_the_final_one(site):
    awaited, discarded = (awaited_path(site.folder, name, 0) for name in ("t", "earlier"))
    awaited.touch()
    discarded.touch()
    site.shelf.update(dict.fromkeys([MEAN, final_id(2), ModelId(9, 0, 0, Kind.MIXED)], model(6)))
    order = saving(holders=[2, 1], is_offered=True)
    assert site.answer(order).evaluations.lacks_mean
    assert awaited.exists() and not discarded.exists()
    site.shelf[MEAN] = FINAL
    assert not site.answer(order).evaluations.lacks_mean
    assert DIGEST in site.saved() and not awaited.exists()


@pytest.mark.parametrize("number", [5, 6])
def test_a_mean_from_its_parts_needs_the_servers_digest_too(site, monkeypatch, number):
    monkeypatch.setattr(MeanExchange, "assemble", lambda *_: model(number))
    report = site.answer(saving(routes=Routes(mean_parts=((2, 1),))))
    assert report.evaluations.lacks_mean == (number != 5)


def test_a_site_that_has_the_mean_itself_needs_no_holder(site):
    site.shelf[ModelId(9, 0, 0, Kind.MIXED)] = FINAL
    assert not site.answer(saving(is_offered=True)).evaluations.lacks_mean
    assert MEAN not in site.shelf.asked


def test_the_server_cannot_name_a_folder_at_a_real_site(site):
    site.shelf[MEAN], site.info.save_models = FINAL, ""
    for local in ("", "memory:site"):
        storage = Storage(save_in=str(site.folder))
        order = saving(run=structs.replace(RUN, local=local), storage=storage)
        assert not site.answer(order).failure
    assert not site.saved()


def test_a_full_peer_does_not_cost_a_site_its_final_model(site, monkeypatch):
    site.shelf[MEAN] = FINAL
    monkeypatch.setattr(Link, "publish", Mock(side_effect=MailboxFull("no room")))
    assert not site.answer(saving(final_signature=b"signed")).failure
    assert site.saved() == [DIGEST]


def test_an_unusable_folder_is_reported_and_fails_no_order(site):
    (site.folder / "file").touch()
    site.shelf[MEAN], site.info.save_models = FINAL, str(site.folder / "file" / "models")
    assert site.answer(segment(save=SAVE)).rounds == [8, 9]
    report = site.answer(saving())
    assert "could not be saved" in repr(report) and not report.failure


@pytest.mark.parametrize("fault", ["", "lost", "minority", "restart"])
def test_without_the_server_a_site_saves_only_the_mean_of_a_majority(site, inbox, fault):
    site.answer(segment(save=SAVE))
    if fault != "lost":
        site.shelf[MEAN] = ModelMetadata(is_minority=fault == "minority").attached_to(
            FINAL, SIGNATURE
        )
    if fault == "restart":
        site.info.address = "site:2"
    serving._in_work[METADATA.message_id].if_silent()
    assert site.saved() == ([] if fault else [DIGEST])
    assert awaited_path(site.folder, "t", 0).exists()


def test_a_site_that_has_not_trained_saves_no_model_by_itself(site, inbox):
    site.training = Mock(side_effect=ValueError("no data"))
    assert site.answer(segment(save=SAVE)).failed_rounds
    assert not serving._in_work[METADATA.message_id].if_silent


def test_a_store_is_released_only_when_the_final_model_is_on_disk(site):
    order = saving(save_as=RELEASE, checkpoint=CLEARED)
    assert site.answer(order).evaluations.lacks_mean
    assert not site.links
    site.shelf[MEAN] = FINAL
    site.answer(saving())
    site.answer(order)
    marks = [(link.context.training, link.context.checkpoint) for link in site.links[1:]]
    assert marks == [("t", CLEARED), ("earlier", CLEARED)]


@pytest.mark.parametrize(
    ("changes", "mark"),
    [
        ({}, RELEASED),
        ({"digest": ""}, EXPIRING),
        ({"run": structs.replace(RUN, signature=signature({"private": np.empty(0)}))}, EXPIRING),
    ],
)
def test_a_site_without_a_folder_keeps_its_only_copy_of_a_model(site, changes, mark):
    site.info.save_models = ""
    site.answer(saving(save_as=RELEASE, checkpoint=CLEARED, **changes))
    assert site.links[0].context.checkpoint == mark
    assert (release_id(0) in site.shelf) == (mark == RELEASED)


def test_a_nearly_full_disk_is_told_to_the_site_and_to_the_server(site, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda path: Mock(free=1))
    monkeypatch.setattr("flwr_gossip.clients.last_model.log", log := Mock())
    site.shelf[MEAN] = FINAL
    assert "has only" in repr(site.answer(saving()))
    assert "has only" in str(log.call_args)


def test_a_site_that_waits_for_other_shapes_saves_no_model_by_itself(site, inbox):
    site.training = Mock(side_effect=[model(1) | {"w": np.ones(3)}, model(1)])
    site.shelf[ModelId(8, 1, 1)] = model(4)
    run = structs.replace(RUN, layout=ArrayLayout(follows_shapes=True))
    assert not site.answer(segment(1, run, save=SAVE)).failure
    assert not serving._in_work[METADATA.message_id].if_silent


# ----- notices and leases

LEASE = LeaseRequest(
    invitation=b"",
    address="site:1",
    certificate="key",
    call_s=20,
    silence_s=90,
    hung_up_s=10,
    return_s=1,
)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(run_watch, "time", clock)
    return clock


def test_without_a_lease_a_site_gets_no_notices_and_sends_no_interims():
    assert notices.notices_of(METADATA) is None
    assert not serving.send_interim(METADATA, RecordDict())


def test_the_latest_notice_counts(inbox):
    news = notices.notices_of(METADATA)
    assert news.failed() == news.unheard() == set()
    inbox.notices.return_value = [b'{"failed": [2]}', b'{"failed": [1], "unheard": [2]}']
    assert (news.failed(), news.unheard()) == ({1}, {2})


def test_an_interim_that_the_peer_refuses_may_be_sent_again(inbox):
    inbox.report.side_effect = [PeerError("too much is waiting"), None]
    assert [serving.send_interim(METADATA, RecordDict()) for _ in range(2)] == [False, True]


def test_a_site_that_was_left_behind_stops_waiting(inbox):
    poll = notices.notices_of(METADATA).failed
    poll()
    inbox.is_dismissed.return_value = True
    with pytest.raises(LeftBehind):
        poll()


def serve(app, inbox, clock):
    """Give a lease one order, and then nothing but silence; return its reply."""
    orders = iter([(1, b"".join(pack(message_with(RecordDict(), METADATA))))])

    def next_order(timeout_s):
        clock.now += 1
        inbox.silent_s += 1
        assert clock.now < 1000
        return next(orders, None)

    inbox.next, inbox.is_delivered, inbox.close.return_value = next_order, False, False
    return serving._Lease(inbox, app, None, LEASE, RecordDict()).serve()


@pytest.mark.parametrize(("is_hung_up", "seconds"), [(False, 90), (True, 10)])
def test_a_silent_lease_ends_with_the_reply_that_was_not_delivered(
    inbox, clock, is_hung_up, seconds
):
    inbox.is_hung_up = is_hung_up
    ending = serve(Mock(side_effect=ValueError("no data")), inbox, clock)
    assert (ending.ending, ending.taken, clock.now) == ("silent", 1, seconds)
    assert "no data" in unpack(ending.reply).error.reason


@pytest.mark.parametrize(("is_told", "seconds"), [(True, 2), (False, 10)])
def test_a_wait_in_a_run_that_is_gone_ends_with_its_lease(inbox, clock, is_told, seconds):
    def app(message, context):
        callbacks = notices.notices_of(METADATA)
        inbox.is_hung_up, inbox.ended_at = not is_told, clock.now if is_told else math.inf
        for _ in range(100):  # as a fetch polls them
            clock.now += 1
            inbox.silent_s = inbox.deserted_s = inbox.deserted_s + 1
            callbacks.failed()

    ending = serve(app, inbox, clock)
    assert "its ServerApp" in unpack(ending.reply).error.reason
    assert inbox.deserted_s == seconds
    assert is_told or clock.now == seconds + 2  # no time for another call


def test_a_site_publishes_no_update_that_has_outlasted_its_run(site, inbox):
    def training():
        inbox.ended_at = -math.inf
        return model(1)

    site.training = training
    with serving._in_work[METADATA.message_id].watch.working():
        assert "has ended the run" in site.answer(segment()).failure
    assert site.trained == [8]
    assert ModelId(8, 0, 0) not in site.shelf


def test_a_site_whose_rounds_end_trains_on_without_its_server(site, inbox, clock):
    def training():
        clock.now += 9
        return model(1)

    site.training, inbox.deserted_s = training, 1000.0
    with serving._in_work[METADATA.message_id].watch.working():
        assert not site.answer(segment()).failure
    assert site.trained == [8, 9]


def test_the_work_for_a_silence_is_done_once_and_not_before_it(inbox, clock):
    times = []

    def app(message, context):
        serving.if_server_is_silent(METADATA, lambda: times.append(clock.now))
        return message

    serve(app, inbox, clock)
    assert times == [LEASE.call_s]


@pytest.mark.parametrize("peer", [("site:2", "key"), ("site:1", "new key")])
def test_a_lease_for_another_peer_ends_at_once(site, peer, monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.peers.orders.inbox.OrderInbox", None)
    site.info.address, site.info.certificate = peer
    assert "another address or key" in site.answer(LEASE, LeaseReply).reason


def test_a_lease_whose_peer_is_down_ends_with_the_reason(site, monkeypatch):
    monkeypatch.setattr(serving, "describe", Mock(side_effect=PeerError("it is down")))
    assert site.answer(LEASE, LeaseReply) == LeaseReply(ending="cut", reason="it is down")


def test_a_mod_outside_a_client_app_takes_no_lease(site):
    site.app = lambda message, context: gossip_mod(message, context, site._train)
    assert site.answer(LEASE, LeaseReply).ending == "uncalled"


@pytest.mark.parametrize(("error", "ending"), [(LeaseEnded, "told"), (PeerError, "cut")])
def test_a_lease_says_whether_its_end_was_a_failure(inbox, error, ending):
    inbox.next.side_effect = error("over")
    assert serving._Lease(inbox, None, None, LEASE, RecordDict()).serve().ending == ending


def test_a_lease_freezes_its_imports_until_it_ends(site, monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.peers.orders.inbox.OrderInbox", MagicMock())
    monkeypatch.setattr(garbage, "gc", steps := Mock(get_freeze_count=lambda: 0))
    monkeypatch.setattr(serving._Lease, "serve", steps.serve)
    site.info.certificate, steps.serve.return_value = "key", LeaseReply(ending="told")
    site.answer(LEASE, LeaseReply)
    assert [name for name, *_ in steps.mock_calls] == ["collect", "freeze", "serve", "unfreeze"]


@pytest.mark.parametrize("has_lease", [False, True])
def test_only_a_lease_collects_garbage_after_a_message_of_the_project(
    site, inbox, monkeypatch, has_lease
):
    if not has_lease:
        serving._in_work.clear()
    monkeypatch.setattr(garbage.Collector, "_collect", lambda *_: site.trained.append("collect"))
    content = RecordDict({"config": ConfigRecord({"server-round": 2})})
    site.app(message_with(content, METADATA), site.context)
    assert site.trained == ([2, "collect"] if has_lease else [2])


def test_a_training_that_crashes_does_not_wait_for_the_mixing_beside_it(monkeypatch):
    monkeypatch.setattr(overlapping.ThreadPoolExecutor, "submit", lambda *_, **__: Future())
    node = Mock()
    node.trainer.train.side_effect = SystemExit
    with pytest.raises(SystemExit):
        overlapping.train_while_mixing(node, None, 0, 2, model(0), Progress(ArrayLayout()))
    assert node.session.abort.called


def test_a_node_that_pauses_after_failures_does_not_train_ahead():
    before = Progress(ArrayLayout(), Backoff(paused_until=3))
    assert overlapping.overlap_start(Mock(overlaps=True), 0, 3, before) is None
