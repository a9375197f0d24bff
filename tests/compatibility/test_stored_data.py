"""What any release has stored opens whole; ``stored_data.py`` wrote the samples."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from importlib import import_module

import numpy as np
import pytest
from flwr import serverapp
from safetensors.numpy import load_file
from typer.testing import CliRunner

from flwr_gossip.server_free import simulation, topologies
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.compression import Direct, codec
from flwr_gossip.server_free.compression.half import Float16
from flwr_gossip.server_free.peers.late_models import AwaitedModel
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import Kind, ModelId
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.sites.invited import InvitedSite, read_record
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.deploy import certificates
from flwr_gossip.tools.deploy.invitations import read_invitation
from flwr_gossip.tools.report import read_all
from support.stored_data import (
    HOME,
    NODES,
    ROUNDS,
    SAVED,
    Death,
    about_result,
    about_run,
    graph,
    insisting_sites,
    recorded,
    submitted,
    train,
    unpack,
)

pytestmark = pytest.mark.usefixtures("patient_probes")

VERSIONS = recorded()
FIRST = next(iter(VERSIONS))
WITH_SITES = list(VERSIONS)[list(VERSIONS).index("0.9.0+1f0f9b4") :]
"""The versions whose samples have a ledger and a supervised training."""
ROUNDING_ALL = list(VERSIONS)[: list(VERSIONS).index("0.12.0+2fff27e") + 1]
"""The versions in which "bf16" and "fp16" rounded small arrays too."""


CHECKPOINTS = [
    (version, name)
    for version, about in VERSIONS.items()
    for name in about["scenarios"].split()
    if name != "noise"
]
counts_privacy = pytest.mark.skipif(
    not hasattr(serverapp, "RdpAccountant"), reason="Flower counts privacy from 1.39 on"
)


def having(format):
    return [version for version, about in VERSIONS.items() if format in about["formats"]]


def resume(folder, name, **options):
    last_year = time.time() - 365 * 86400
    for path in folder.rglob("*"):
        os.utime(path, (last_year, last_year))
    return train(name, folder / name, resume=folder / name / "checkpoint", **options)


def command(*arguments):
    done = CliRunner().invoke(app, [str(one) for one in arguments])
    assert done.exit_code == 0, done.output
    return done.output


def check_result(result, right):
    found = about_result(result)
    for name in ("model", "train", "server"):
        np.testing.assert_allclose(found.pop(name), right[name], rtol=1e-12, err_msg=name)
    assert found == {name: right[name] for name in found}


@pytest.mark.parametrize(("version", "name"), CHECKPOINTS)
@pytest.mark.slow
@pytest.mark.usefixtures("no_small_arrays")  # the samples have rounded their tiny models
def test_a_run_resumes_after_a_year_as_if_it_had_never_died(version, name, tmp_path, monkeypatch):
    if version in ROUNDING_ALL:  # nothing else may change a bit; the next test does without this
        monkeypatch.setitem(codec._CODECS, "fp16", (Direct, Float16()))
    right = unpack(version, tmp_path, name)["results"][name]
    result = resume(tmp_path, name)
    if name in ("int8", "failure"):
        # These runs begin at zero, so their differences are rounded as their weights were. Only the
        # last round is no longer rounded, which may move the final model by one step of the codec.
        model = about_result(result)["model"]
        step = np.abs(model).max() * (1 / 127 if name == "int8" else 2**-10)
        np.testing.assert_allclose(model, right["model"], rtol=0, atol=step)
        right = right | {"model": model, "server": [*right["server"][:-1], model[0]]}
    check_result(result, right)


@pytest.mark.parametrize(
    ("archive", "name"),
    [("0.12.0+2fff27e", "failure"), ("0.12.0+2fff27e-bf16", "deployed-bf16")],
)
@pytest.mark.slow
def test_a_run_that_has_rounded_small_arrays_goes_on_exactly(archive, name, tmp_path):
    """That release wrote the second archive too, with only this scenario."""
    rounded = unpack(archive, tmp_path, name)["results"][name]
    result = resume(tmp_path, name)
    found, num_saved = about_result(result), 1 + SAVED // 2
    assert found["server"][:num_saved] == rounded["server"][:num_saved]
    assert found["missing"] == rounded["missing"]
    x = found["server"][-2]
    for round in (ROUNDS - 1, ROUNDS):
        curvatures = 1 + np.array(result.plan.active(round))
        x -= 0.1 * np.mean(curvatures * (x - curvatures**2))
    assert found["model"][0] == pytest.approx(x, rel=1e-12)
    assert found["model"] != rounded["model"]
    np.testing.assert_allclose(found["model"], rounded["model"], rtol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["default", pytest.param("deployed-large", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("version", list(VERSIONS)[:-1])
def test_an_upgraded_checkpoint_can_be_resumed_again(version, name, tmp_path):
    right = unpack(version, tmp_path, name)["results"][name]
    with pytest.raises(Death):
        resume(tmp_path, name, dies=True)
    # From now on, the release that began it has to refuse it.
    head = (tmp_path / name / "checkpoint/run.jsonl").read_bytes().splitlines()[0]
    assert json.loads(head[9:])["format"] == list(VERSIONS.values())[-1]["formats"]["checkpoint"]
    resume(tmp_path, name, rounds=SAVED + 2)
    check_result(resume(tmp_path, name), right)


@pytest.mark.slow
def test_an_old_training_keeps_unreturned_arrays_in_each_resume_unless_told(tmp_path):
    name = "unreturned-optional"
    right = unpack("0.8.0+42b278d", tmp_path, name)["results"][name]
    assert len(resume(tmp_path, name, rounds=SAVED + 2).arrays) == 2
    check_result(resume(tmp_path, name), right)
    assert list(resume(tmp_path, name, rounds=ROUNDS + 1, unreturned="drop").arrays) == ["0"]


@pytest.mark.slow
@pytest.mark.parametrize("version", WITH_SITES)
def test_a_supervised_training_goes_on(version, tmp_path, caplog):
    right = unpack(version, tmp_path, "home")["results"]["default"]
    (note,) = tmp_path.glob("home/gossip/trainings/*/training.json")
    note.write_text(note.read_text().replace(HOME, str(tmp_path / "home")))
    with submitted(tmp_path / "home") as submission:
        assert (submission.is_new, submission.content.run_id) == (False, "12")
        check_result(train("default", tmp_path), right)
    assert f"Resuming after round {SAVED}" in caplog.text


@pytest.mark.slow
def test_flwr_gossip_run_resumes_an_app_that_asks_for_forwarding(tmp_path):
    right = unpack(WITH_SITES[0], tmp_path, "home")["results"]["default"]
    (note,) = tmp_path.glob("home/gossip/trainings/*/training.json")
    note.write_text(note.read_text().replace(HOME, str(tmp_path / "home")))
    with submitted(tmp_path / "home"):
        check_result(train("default", tmp_path, unreachable="forward"), right)


@pytest.mark.slow
def test_an_app_that_had_to_drop_an_option_resumes_from_the_trainings_folder(tmp_path, caplog):
    """An edited app is a new run for ``flwr-gossip run``, so it names the checkpoint itself."""
    caplog.set_level("INFO", "flwr")
    right = unpack(WITH_SITES[0], tmp_path, "home")["results"]["default"]
    (checkpoint,) = tmp_path.glob("home/gossip/trainings/*/1")
    check_result(train("default", tmp_path, resume=checkpoint), right)
    assert f"Resuming after round {SAVED}" in caplog.text


@pytest.mark.parametrize("version", [v for v in VERSIONS if "invitation" in VERSIONS[v]["formats"]])
def test_a_coordinator_keeps_its_sites_and_their_invitations_hold(version, tmp_path):
    unpack(version, tmp_path, "coordinator")
    folder = tmp_path / "coordinator"
    sites = read_record(folder / "coordinator.json").sites
    assert sites == {"a": InvitedSite(0, 2, 7, True), "b": InvitedSite(1, 2, 8, False)}
    invitation = read_invitation(folder / "b.invite")
    assert (invitation.name, invitation.partition, invitation.node_id) == ("b", 1, 8)
    assert invitation.ca == (folder / certificates.CA).read_text()
    assert certificates.renew(folder, "10.0.0.1", certificates.LIFETIME)


@pytest.mark.parametrize("version", WITH_SITES)
@pytest.mark.slow
def test_a_ledger_still_binds_its_sums(version, tmp_path):
    unpack(version, tmp_path, "ledger")
    with insisting_sites(tmp_path / "ledger") as num_summed:
        assert num_summed(NODES - 1, start=7.0) == 0
        assert num_summed(NODES - 1, start=8.0) == NODES - 1
        assert num_summed(NODES, start=7.0) == NODES


@pytest.mark.slow
def test_a_peer_lists_the_trainings_in_its_store(tmp_path):
    unpack(FIRST, tmp_path, "deployed-ring/store-0")
    (folder,) = tmp_path.glob("*/store-0/*")
    options = ["--listen", "127.0.0.1:0", "--insecure", "--store", folder.parent]
    program = [sys.executable, "-m", "flwr_gossip.tools.cli", "peer", *options]
    with subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as peer:
        peer.stdout.readline()
        peer.terminate()
        logged = peer.communicate(timeout=120)[1].decode()
    assert f"loaded {len(list(folder.glob('*.model')))} models from {folder}, last used" in logged


@contextmanager
def opened(store, num_slots=NODES):
    """Yield a mailbox on a store, and the name of its training, which a client has opened."""
    box = Mailbox(store=Store(store))
    with closing(box.trainings.disk):
        box.memory.restore()
        (name,) = box.trainings.states
        box.open(name, box.key(name), num_slots=num_slots)
        yield box, name


@pytest.mark.parametrize(
    ("store", "num_slots", "kinds"),
    [
        ("momentum/checkpoint/peer", 2, {Kind.PRIVATE, Kind.MIXED, Kind.MEAN}),
        ("deployed-large/store-0", NODES, {Kind.PART, Kind.AVERAGE}),
        ("finished/deployed-ring/store-1", NODES, {Kind.FINAL}),
    ],
)
def test_old_ids_get_the_kinds_that_this_version_writes(store, num_slots, kinds, tmp_path):
    held, last = {}, ROUNDS if store.startswith("finished/") else SAVED + 2
    # New trainings have other parts since then, but a resumed one keeps these.
    later = "0.8.0+42b278d" if Kind.PART in kinds else list(VERSIONS)[-1]
    for version in ("0.1.0+12380d0", later):
        unpack(version, tmp_path, f"{store}/")
        with opened(tmp_path / store, num_slots) as (box, name):
            # Which older models are left depends on who was faster.
            held[version] = {id for id in box.stored_ids(name) if id.round in (0, last)}
        (tmp_path / store).rename(tmp_path / version)
    old, new = held.values()
    assert old == {id for id in new if id.kind is not Kind.STATE}  # that release saved no states
    assert kinds <= {id.kind for id in old}


def test_old_ids_keep_their_kinds_when_the_peer_is_restarted(tmp_path):
    unpack("0.1.0+12380d0", tmp_path, "momentum/")
    with opened(tmp_path / "momentum/checkpoint/peer", 2) as (box, name):
        before = box.stored_ids(name)
    with opened(tmp_path / "momentum/checkpoint/peer", num_slots=0) as (box, name):
        assert box.stored_ids(name) == before


def test_a_replaced_privacy_count_does_not_come_back(tmp_path):
    """The new file has another name, and a crash may leave the old one beside it."""
    store, id = tmp_path / "noise/checkpoint/peer", ModelId.account(1)
    unpack("0.1.0+12380d0", tmp_path, "noise/")
    (old,) = store.glob("*/r00000000-s0-n1.model")
    content, newer = old.read_bytes(), encode({"spent": np.ones(1)})
    with opened(store) as (box, name):
        assert id in box.stored_ids(name)
        box.put(name, id, newer)
    assert not old.exists()
    old.write_bytes(content)
    with opened(store) as (box, name):
        assert box.peek(name, id, 1).model.same_bytes(newer)
        box.put(name, id, newer)
    assert not old.exists()


def test_the_default_topology_is_that_of_the_checkpoint(tmp_path, caplog):
    unpack(FIRST, tmp_path, "default")
    assert resume(tmp_path, "default").plan.topology.spec == "ring"
    assert "topology: ring" in caplog.text
    assert "one-peer" not in caplog.text


@counts_privacy
@pytest.mark.parametrize("version", having("privacy count"))
@pytest.mark.slow
def test_privacy_is_counted_on(version, tmp_path, caplog):
    right = unpack(version, tmp_path, "noise")["results"]["noise"]
    # The two rounds before the death have released models too.
    result = resume(tmp_path, "noise", rounds=ROUNDS - 2)
    assert about_result(result)["epsilon"] == pytest.approx(right["epsilon"])
    assert "no privacy count" not in caplog.text


@pytest.mark.slow
@counts_privacy
def test_rounds_whose_privacy_nobody_counted_are_named(tmp_path, caplog):
    unpack(FIRST, tmp_path, "noise")
    resume(tmp_path, "noise")
    assert caplog.text.count(f"epsilon may leave out rounds 1 to {SAVED}") == 1


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.slow
def test_run_folders_open_and_stay_unchanged(version, tmp_path, monkeypatch):
    if version != FIRST:  # the charts are built from the runs, but rendering them takes long
        monkeypatch.setattr(import_module("flwr_gossip.tools.report.page"), "as_svg", lambda *_: "")
    right = unpack(version, tmp_path, "runs")["runs"]
    runs = tmp_path / "runs"
    before = {path: path.read_bytes() for path in runs.glob("*/*")}
    assert right["failure"]["missing"]
    for name, about in right.items():
        assert about_run(runs / name) == about
        assert command("watch", runs / name).endswith("Finished.\n")
        digest = content_digest(load_file(runs / name / "model.safetensors"))
        assert digest[:8] in command("models", runs)
    page = tmp_path / "report.html"
    assert "skipped" not in command("report", runs / "failure", runs / "vectorized", "--out", page)
    assert "out of coffee" in page.read_text()
    assert {path: path.read_bytes() for path in runs.glob("*/*")} == before


def test_a_report_takes_the_old_name_of_forwarding_for_the_new_one(tmp_path):
    unpack("0.8.0+42b278d", tmp_path, "runs")
    folders = [tmp_path / mode for mode in ("relay", "forward", "report")]
    for folder in folders:
        shutil.copytree(tmp_path / "runs" / "failure", folder)
        config = json.loads((folder / "config.json").read_text())
        config["strategy"]["settings"]["unreachable"] = folder.name
        (folder / "config.json").write_text(json.dumps(config))
    old, new, other = read_all(folders)
    assert old.settings == new.settings != other.settings


def test_a_report_ignores_the_removed_option_rehearsal(tmp_path):
    unpack("0.8.0+42b278d", tmp_path, "runs")
    old, new = tmp_path / "runs" / "failure", tmp_path / "new"
    shutil.copytree(old, new)
    config = json.loads((new / "config.json").read_text())
    del config["strategy"]["settings"]["rehearsal"]
    (new / "config.json").write_text(json.dumps(config))
    with_option, without = read_all([old, new])
    assert with_option.settings == without.settings


def test_options_that_an_old_run_lacks_do_not_hide_what_differs_from_it(tmp_path):
    unpack(FIRST, tmp_path, "runs/failure")
    old, new = tmp_path / "runs" / "failure", tmp_path / "new"
    shutil.copytree(old, new)
    config = json.loads((new / "config.json").read_text())
    settings = config["strategy"]["settings"]
    config["strategy"]["settings"] = {"secure": False, **settings, "codec": "bf16"}
    (new / "config.json").write_text(json.dumps(config))
    assert [one.name for one in read_all([new, old])] == ["codec=bf16", "codec=fp16"]


def test_the_count_of_unlisted_missing_models_is_kept(tmp_path):
    unpack(FIRST, tmp_path, "runs/failure")
    file = tmp_path / "runs/failure/metrics.jsonl"
    *rows, end = file.read_text().splitlines(keepends=True)
    file.write_text("".join([*rows, '{"kind":"losses-left-out","count":7}\n', end]))
    assert read_run(file.parent).missing_left_out == 7


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_a_run_that_diverged_opens(version, tmp_path):
    unpack(version, tmp_path, "runs")
    for file in tmp_path.glob("runs/*/metrics.jsonl"):
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        for row in rows:
            if row["kind"] == "simulated":
                row.get("record", row)["test_loss"] = None
            elif "consensus_distances" in row:
                row["consensus_distances"] = {row["last"]: None}
        file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    assert np.isnan(read_run(tmp_path / "runs/vectorized").simulated[-1]["test_loss"])
    assert read_run(tmp_path / "runs/default").last_round == ROUNDS


@pytest.mark.parametrize("version", VERSIONS)
def test_histories_and_topologies(version, tmp_path):
    right = unpack(version, tmp_path, ("history", "graph"))
    assert simulation.read_jsonl(tmp_path / "history.jsonl") == right["history"]
    topology = topologies.from_bytes((tmp_path / "graph.payload").read_bytes())
    np.testing.assert_array_equal(topology.matrix(1), graph().matrix(1))


@pytest.mark.parametrize("version", having("awaited model"))
def test_saved_and_awaited_models_of_sites(version, tmp_path):
    right = unpack(version, tmp_path, ("finished/deployed-ring", "deployed-ring"))
    saved = list_models(tmp_path / "finished/deployed-ring/models")
    assert len(saved) == NODES
    for path, info in saved.items():
        model = load_file(path)
        assert model["0"].tolist() == right["results"]["deployed-ring"]["model"]
        assert (info.round, info.digest) == (ROUNDS, content_digest(model))
    awaited = [AwaitedModel.read(path) for path in tmp_path.glob("deployed-ring/models/*.awaited")]
    assert sorted(one.context.node for one in awaited) == list(range(NODES))
