"""What version 0.14 stored opens whole, also if it used a default or a feature that has changed."""

import json
import pickle
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE
from flwr_gossip.strategies import settings
from flwr_gossip.tools.deploy.decisions import RECORD, Decision
from support.stored_data import about_run, unpack
from support.stored_features import ARCHIVE, SCENARIOS, about_result, train
from support.tapped_relay import running

pytestmark = pytest.mark.usefixtures("patient_probes")


def load(file):
    return pickle.loads(file.read_bytes())  # noqa: S301


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_an_interrupted_run_keeps_its_weights_graph_and_averages(name, tmp_path):
    right = unpack(ARCHIVE, tmp_path, f"{name}/")["results"][name]
    result = train(name, tmp_path / name / "peers", resume=tmp_path / name / "checkpoint")
    found = about_result(result)
    # The rounds after the checkpoint are now rounded otherwise. Each run is within a step of bf16
    # of the exact one, whereas a stored model that was read as a difference would be 1 too large.
    rtol = 2 * 2**-7 if "bf16" in name else 1e-12
    np.testing.assert_allclose(found.pop("model"), right.pop("model"), rtol=rtol)
    assert found == right


@pytest.mark.slow
def test_a_run_that_forwarded_resumes_through_the_coordinators_relay(tmp_path, monkeypatch, caplog):
    name = "deployed-forward"
    right = unpack(ARCHIVE, tmp_path, f"{name}/")["results"][name]
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with running(tmp_path / "relay") as relay:
        monkeypatch.setenv(TOKEN_VARIABLE, relay.relay.token.text)
        monkeypatch.setattr(settings, "own_coordinator", lambda: Mock(relay=relay.address))
        result = train(name, tmp_path / name / "peers", resume=tmp_path / name / "checkpoint")
    np.testing.assert_allclose(about_result(result)["model"], right["model"], rtol=1e-12)
    assert result.relayed[0, 1] and not (result.unreachable or result.missing_models)
    assert caplog.text.count('"forward" was removed') == 1


def test_a_pickled_result_has_the_pairs_that_were_forwarded(tmp_path):
    unpack(ARCHIVE, tmp_path, "runs/deployed-forward/")
    result = load(tmp_path / "runs" / "deployed-forward" / "result.pickle")
    pairs = [(pair.reader, pair.holder, pair.kind) for pair in result.unreachable]
    assert pairs == [(0, 1, "certificate"), (1, 0, "certificate")]
    assert "Pairs of nodes that cannot connect: 2" in repr(result)


@pytest.mark.slow
def test_run_folders_and_pickled_results_open(tmp_path):
    right = unpack(ARCHIVE, tmp_path, "runs/")
    for name in SCENARIOS:
        folder = tmp_path / "runs" / name
        assert about_run(folder) == right["runs"][name]
        assert about_result(load(folder / "result.pickle")) == right["results"][name]


def test_the_result_of_a_rehearsal_opens(tmp_path):
    right = unpack(ARCHIVE, tmp_path, "rehearsal")["rehearsal"]
    result = load(tmp_path / "rehearsal.pickle")
    assert result.arrays["0"].numpy().tolist() == right
    assert len(result.forecast.sites) == 4


def test_a_topology_of_contacts_opens(tmp_path):
    right = unpack(ARCHIVE, tmp_path, "contacts.")["contacts"]
    stored = topologies.from_bytes((tmp_path / "contacts.payload").read_bytes())
    for topology in (stored, load(tmp_path / "contacts.pickle")):
        assert [topology.matrix(round).tolist() for round in range(1, 6)] == right


def test_a_site_continues_its_record_of_approvals(tmp_path):
    unpack(ARCHIVE, tmp_path, RECORD)
    file = tmp_path / RECORD
    before = file.read_bytes()
    Decision(13).append_to(file, "abc")
    assert file.read_bytes().startswith(before)
    approved, refused, new = map(json.loads, file.read_bytes().splitlines())
    assert (approved["decision"], refused["decision"]) == ("approved", "refused")
    assert approved.keys() <= new.keys()
