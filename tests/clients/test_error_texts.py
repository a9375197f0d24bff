"""An error's text may quote a record. No other site gets it, nor a real site's coordinator."""

import logging
import sys

import numpy as np
import pytest
from flwr.app import Context, Error, Message, MetricRecord, RecordDict
from flwr.client import Client, NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import Code, FitRes, Status
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Mixer, gossip_mod, serverless
from flwr_gossip.clients import mod, session
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.clients.user import withheld_errors
from flwr_gossip.server_free.errors import ModError, NoNodesLeft, PlanError
from flwr_gossip.server_free.peers.client import channels
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.server_free.rules import MixerSpec
from flwr_gossip.strategies.loop import carrier
from support.apps import over_grpc, peers, play

SECRET = "Erika Mustermann"


def raises(message):
    raise ValueError(SECRET)


def raises_ours(message):
    raise ModError(SECRET)


def raises_with_cause_and_note(message):
    try:
        raises(message)
    except ValueError as cause:
        cause.add_note(SECRET)
        message.content["config"][SECRET]  # our advice for this would quote the key


def replies(message):
    return Message(Error(0, SECRET), reply_to=message)


def app_with(fail, evaluates=True):
    app = ClientApp(mods=[gossip_mod])

    def work(message, context):
        if context.node_config["partition-id"] == 1:
            return fail(message)
        metrics = MetricRecord({"num-examples": 1})
        records = {"arrays": message.content["arrays"], "metrics": metrics}
        return Message(RecordDict(records), reply_to=message)

    app.train()(work)
    if evaluates:
        app.evaluate()(work)
    return app


@pytest.fixture
def heard(monkeypatch):
    """All that the sites learn of each other's failures, from their peers and from their orders."""
    found, accept, context = [], ModelValidator.accept, session.RunContext

    def accepting(self, id, answer, part=None):
        found.append(answer if isinstance(answer, Missing) else dict(answer.metadata))
        found.append(result := accept(self, id, answer, part))
        return result

    monkeypatch.setattr(ModelValidator, "accept", accepting)
    monkeypatch.setattr(
        session, "RunContext", lambda **given: found.append(given) or context(**given)
    )
    return found


@pytest.fixture
def real_site(monkeypatch):
    monkeypatch.setattr(withheld_errors, "_IS_REAL_SITE", True)


def deploy(strategy, app):
    with peers(3) as hosts:
        return play(strategy, app, 3, 3, grid=over_grpc(hosts))


@pytest.mark.parametrize("fail", [raises, raises_ours, replies])
@pytest.mark.parametrize("make", [Gossip, lambda: serverless(FedAvg())], ids=["gossip", "ordered"])
def test_in_a_simulation_only_the_coordinator_gets_the_text(fail, make, heard):
    result = deploy(make(), app_with(fail))
    assert heard and SECRET not in repr(heard)
    assert all(SECRET in reason for reason in result.failures[1])
    assert all(SECRET in one.reason for one in result.missing_models if one.kind == "failed")


def test_an_error_that_ends_a_segment_stays_away_from_the_others_too(heard, monkeypatch):
    sketch = session.Session.sketch

    def failing(self, model):
        return raises(None) if self.peer_client.context.node == 1 else sketch(self, model)

    monkeypatch.setattr(session.Session, "sketch", failing)
    result = deploy(Gossip(evaluate_every=1, rounds_per_message=2), app_with(raises))
    assert any(one.get("known") for one in heard if isinstance(one, dict))
    assert SECRET not in repr(heard) and SECRET in result.failures[1][-1]


@pytest.mark.parametrize(
    ("fail", "kind"),
    [
        (raises, "ValueError (tests/clients/test_error_texts.py, line "),
        (raises_ours, "ModError"),
        (raises_with_cause_and_note, "KeyError"),
        (replies, "error reply"),
    ],
)
def test_a_real_site_sends_only_the_type(fail, kind, real_site, caplog):
    result = deploy(Gossip(), app_with(fail))
    assert SECRET not in repr([result.failures, result.missing_models])
    assert all(kind in reason for reason in result.failures[1])
    assert SECRET in caplog.text


def test_the_status_of_an_older_client_is_withheld(real_site):
    class Failing(Client):
        def fit(self, ins):
            return FitRes(Status(Code.FIT_NOT_IMPLEMENTED, SECRET), ins.parameters, 0, {})

    with pytest.raises(NoNodesLeft, match="error reply") as raised:
        deploy(Gossip(), ClientApp(client_fn=lambda context: Failing(), mods=[gossip_mod]))
    assert SECRET not in str(raised.value)


class OnlyFits(NumPyClient):
    def fit(self, parameters, config):
        return parameters, 1, {}


def test_a_missing_evaluate_function_is_still_recognized(real_site, caplog):
    app = ClientApp(client_fn=lambda context: OnlyFits().to_client(), mods=[gossip_mod])
    with caplog.at_level(logging.WARNING):
        assert not deploy(Gossip(), app).failures
    assert "fraction_evaluate=0" in caplog.text


class Broken(Mixer):
    def mix(self, *given, **named):
        raise ValueError(SECRET)


def test_a_failed_mixer_is_still_recognized(real_site, heard):
    with pytest.raises(NoNodesLeft, match="the mixer has failed: ValueError") as raised:
        deploy(Gossip(mixer=Broken()), app_with(lambda message: 1 / 0))
    assert SECRET not in str(raised.value) + repr(heard)


LIBRARIES = {
    "import": f"raise TypeError({SECRET!r})",
    "constructor": (
        "from flwr_gossip import Mixer\n"
        f"class Mine(Mixer):\n    def __init__(self):\n        raise TypeError({SECRET!r})"
    ),
}


@pytest.fixture(params=LIBRARIES)
def library_mixer(request, tmp_path, monkeypatch):
    folder = tmp_path / "site-packages"
    folder.mkdir()
    (folder / "failing_library.py").write_text(LIBRARIES[request.param])
    monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
    yield MixerSpec("failing_library:Mine")
    sys.modules.pop("failing_library", None)


def test_a_librarys_text_in_our_error_is_withheld(real_site, library_mixer):
    with pytest.raises(PlanError, match=SECRET) as raised:
        library_mixer.make()
    reason = withheld_errors.withheld_error(raised.value)
    assert reason.startswith("cannot ") and "TypeError (failing_library.py, line " in reason
    assert SECRET not in reason


def test_the_reply_to_the_initial_model_has_only_the_type(
    real_site, library_mixer, monkeypatch, caplog
):
    monkeypatch.setattr(mod, "read", lambda *given: library_mixer.make())
    report = mod._take_initial({}, RecordDict(), Context(1, 1, {}, RecordDict(), {}))
    assert "TypeError" in report.failure and SECRET not in report.failure
    assert SECRET in caplog.text


def test_a_site_withholds_the_text_whatever_the_server_app_claims(real_site):
    result = play(Gossip(), app_with(raises), 3, 3)  # its orders say that this is a simulation
    assert result.failures[1] and SECRET not in repr(result.failures)


def test_our_own_error_keeps_its_text_if_it_passes_the_users_code(real_site):
    result = deploy(Gossip(), app_with(lambda message: Gossip(topology="no-such-graph")))
    assert all("no-such-graph" in reason for reason in result.failures[1])


def test_our_own_reason_arrives_if_a_dependency_has_caused_it(real_site):
    with pytest.raises(PlanError) as raised:
        try:
            np.stack([])
        except ValueError as error:
            raise PlanError("there are no arrays") from error
    raised.value.__traceback__ = None  # this file counts as the user's code
    cause = raised.value.__cause__
    cause.__traceback__ = cause.__traceback__.tb_next
    assert cause.__traceback__ and withheld_errors.withheld_error(raised.value) == ""


@pytest.mark.parametrize("address", ["unix:/run/own.sock", "unix-abstract:own", "dns:///a:1"])
def test_a_site_takes_only_a_host_and_a_port_for_a_peer(address, monkeypatch):
    nodes = carrier.RunNodes
    monkeypatch.setattr(
        carrier, "RunNodes", lambda **given: nodes(**given | {"addresses": (address,) * 3})
    )
    with pytest.raises(NoNodesLeft, match="must be HOST:PORT"):
        deploy(Gossip(), app_with(raises))


def test_a_host_is_never_taken_for_a_scheme():
    assert channels._node_target("unix:80") == "dns:///unix:80"
    assert channels._node_target("[::1]:80") == "dns:///[::1]:80"
