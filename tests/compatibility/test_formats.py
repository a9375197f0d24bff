"""No format or protocol changes without a new number, a migration and a new version."""

import base64
import json
import re
import zlib
from collections import defaultdict
from dataclasses import replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from safetensors import safe_open
from safetensors.numpy import save_file

import flwr_gossip
from flwr_gossip.server_free import messages, simulation, topologies
from flwr_gossip.server_free.arrays import model_files
from flwr_gossip.server_free.errors import (
    CheckpointError,
    NoNodesLeft,
    PeerError,
    PlanError,
    PlanMismatch,
    RosterError,
    RunError,
)
from flwr_gossip.server_free.peers.late_models import AwaitedModel
from flwr_gossip.server_free.peers.server import host
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.saved_models import FORMAT_KEY, list_models
from support.apps import play
from support.stored_data import (
    all_formats,
    declared_fields,
    numbers,
    recorded,
    train,
    unpack,
    write_samples,
)

VERSION = flwr_gossip.__version__
WHAT_TO_DO = 'See "Change a format or a protocol" in CONTRIBUTING.md.'
NEWER = "was written by a newer release of flwr-gossip.* format 99, .* Upgrade flwr-gossip"
FREE = {"settings", "hyperparameters", "metrics", "train", "nodes", "record", "privacy"}
"""Fields whose content is up to the app, the options or the installed packages."""

IGNORABLE = {
    # They are only shown.
    "run folder": {"usage", "app", "verdict.lost_sums", "verdict.expects_outages", "search"},
    "checkpoint": {"model.change_from"},  # without it, a mean travels whole
    "strategy state": {"numbers", "num_rounds"},  # the last release takes each change for an edit
}
"""Format -> new fields without which the last release still reads a format rightly."""


def paths_in(value, path=""):
    """Yield the path and the type of each field in a JSON value."""
    if isinstance(value, str) and value.startswith(("{", "[")):
        value = json.loads(value)
    if isinstance(value, dict):
        path += str(value.get("type", value.get("kind", "")))
        for name, inner in value.items():
            if name not in FREE:
                yield from paths_in(inner, f"{path}/{'N' if name.isdecimal() else name}")
    elif isinstance(value, list):
        for inner in value:
            yield from paths_in(inner, f"{path}[]")
    elif value is not None:
        yield f"{path}: {'number' if isinstance(value, int | float) else 'text'}"


def records_in(file):
    """Return the name of a file's format and its JSON records, without the package's readers."""
    content = file.read_bytes()
    after_first_line = content.partition(b"\n")[2]
    if file.parent.name == "state":  # its variables are up to the app
        state = json.loads(content) | {"values": {}, "lost": {}, "digests": {}}
        # A piece is cut from a state's text at any place.
        pieces = ["text" if isinstance(one, str) else one for one in state.get("pieces", [])]
        return "strategy state", [json.dumps(state | {"pieces": pieces})]
    if file.parent.parent.name in ("trainings", "submissions"):
        return "supervised training", [content]
    if file.suffix == ".invite":
        return "invitation", [base64.b64decode(content.split(b"-----")[2])[:-4]]
    if file.suffix == ".safetensors":
        with safe_open(file, "numpy") as opened:
            return "saved model", [json.dumps(opened.metadata())]
    return {
        ".model": (
            "model file",
            [after_first_line[8:][: int.from_bytes(after_first_line[:4], "little")]],
        ),
        ".awaited": ("awaited model", [content]),
        ".payload": ("topology", [content]),
        "config": ("run folder", [content]),
        "metrics": ("run folder", content.splitlines()),
        "history": ("history", content.splitlines()),
        "run": ("checkpoint", [line[9:] for line in content.splitlines()]),
        "coordinator": ("coordinator", [content]),
        "site": ("site claim", [content]),
        "training": ("store", [after_first_line]),
    }[file.stem if file.suffix.startswith(".json") else file.suffix]


def layout(folder):
    """Return format -> the fields in its files."""
    found = defaultdict(set)
    for file in folder.rglob("[!.]*.*"):
        if file.name != "expected.json" and file.suffix != ".pem":
            name, records = records_in(file)
            found[name].update(*(paths_in(json.loads(record)) for record in records))
    return found


@pytest.mark.slow
def test_this_version_has_its_own_numbers():
    assert list(recorded())[-1] == VERSION, WHAT_TO_DO
    assert numbers() == {name: recorded()[VERSION][name] for name in numbers()}, WHAT_TO_DO


@pytest.mark.usefixtures("patient_probes")
@pytest.mark.slow
@pytest.mark.timeout(900)  # it makes about thirty runs
def test_files_have_the_fields_of_this_versions_samples(tmp_path_factory, monkeypatch):
    old, new = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("new")
    unpack(VERSION, old)
    monkeypatch.chdir(new)
    write_samples()
    assert layout(new) == layout(old), WHAT_TO_DO


@cache
def fields_of(version):
    """Return format -> the fields that a version has stored or declared."""
    with TemporaryDirectory() as folder:
        unpack(version, Path(folder))
        found = layout(Path(folder))
    for name, fields in recorded()[version].get("fields", {}).items():
        found[name].update(fields.split())
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "later"), list(pairwise(recorded())))
def test_each_change_has_a_new_number_and_a_migration(earlier, later):
    old, new = recorded()[earlier], recorded()[later]
    for name, (number, fields) in old["protocols"].items():
        assert new["protocols"][name] == [number, fields] or new["protocols"][name][0] > number
    before, after = fields_of(earlier), fields_of(later)
    for one in all_formats():
        if one.name in old["formats"]:
            number = old["formats"][one.name]
            if number == new["formats"][one.name]:  # readers ignore fields that they do not know
                assert before[one.name] <= after[one.name], WHAT_TO_DO
            else:
                assert number in one.steps, WHAT_TO_DO


def test_other_fields_than_in_the_last_release_need_a_higher_number():
    *_, release = (about for version, about in recorded().items() if version != VERSION)
    today = {one.name: one.number for one in all_formats()}
    for name, fields in declared_fields().items():
        if release["formats"].get(name) == today[name]:
            changed = set(fields.split()) ^ set(release["fields"][name].split())
            assert changed <= IGNORABLE.get(name, set()), f"{name}: {WHAT_TO_DO}"


# ----- data of a newer release


@pytest.mark.parametrize(
    ("pattern", "read", "error"),
    [
        ("runs/default/config.json", lambda file: read_run(file.parent), RunError),
        ("graph.payload", lambda file: topologies.from_bytes(file.read_bytes()), PlanError),
        ("history.jsonl", simulation.read_jsonl, PlanError),
        ("deployed-ring/models/*.awaited", AwaitedModel.read, PeerError),
    ],
)
def test_a_newer_file_says_so(pattern, read, error, tmp_path):
    unpack(VERSION, tmp_path, pattern.partition("*")[0])
    file = next(tmp_path.glob(pattern))
    file.write_text('{"format": 99}')
    with pytest.raises(error, match=NEWER):
        read(file)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "error"),
    [
        ("checkpoint/run.jsonl", CheckpointError),
        ("checkpoint/initial.model", CheckpointError),
        ("store-0/*/training.json", PeerError),
        ("store-0/*/*.model", PeerError),
    ],
)
def test_a_newer_checkpoint_or_store_says_so_and_stays(pattern, error, tmp_path):
    unpack(VERSION, tmp_path, "deployed-ring")
    folder = tmp_path / "deployed-ring"
    file = next(folder.glob(pattern))
    text = b'{"format": 99}'
    content = {
        ".jsonl": b"%08x %s\n" % (zlib.crc32(text), text),
        ".json": b"%08x\n%s" % (zlib.crc32(text), text),
        ".model": model_files.MAGIC + b"99\n",
    }[file.suffix]
    file.write_bytes(content)
    with pytest.raises(error, match=NEWER):
        train("deployed-ring", folder, resume=folder / "checkpoint")
    assert file.read_bytes() == content


def test_a_newer_privacy_count_says_so(tmp_path):
    unpack(VERSION, tmp_path, "noise")
    for file in tmp_path.rglob("*.model"):
        model, about = model_files.read_model(file)
        if "format" in model.metadata:
            newer = replace(model, metadata={"format": "99"})
            file.write_bytes(b"".join(model_files.to_parts(newer, about)))
    with pytest.raises(NoNodesLeft, match=NEWER):
        train("noise", tmp_path, resume=tmp_path / "noise/checkpoint")


def test_a_newer_saved_model_says_so(tmp_path, caplog):
    save_file({"w": np.ones(2)}, tmp_path / "a.safetensors", {FORMAT_KEY: "99"})
    assert list_models(tmp_path) == {}
    assert re.search(NEWER, caplog.text)


# ----- mixed versions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "protocol", "advice"),
    [
        ("0.1.0", 14, rf"upgrade clinic to {VERSION}"),
        ("99.0", 999, "upgrade the ServerApp to 99.0"),
    ],
)
def test_mixed_versions_name_the_side_to_upgrade(version, protocol, advice):
    reply = {"kind": "join reply", "version": version, "protocol": protocol, "name": "clinic"}
    content = RecordDict({messages.RECORD: ConfigRecord(reply)})
    app = ClientApp()
    app.train()(lambda msg, context: Message(content, reply_to=msg))
    with pytest.raises(PlanMismatch, match=f"{version} .* the ServerApp runs {VERSION} .*{advice}"):
        play(flwr_gossip.Gossip(), app, 2, 1)


@pytest.mark.slow
def test_a_peer_that_was_not_restarted_is_named_before_round_1(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "WIRE_VERSION", 5)
    monkeypatch.setattr(host, "plugin_version", lambda: "0.1.0")
    says = (
        rf"partition-id \d.* runs flwr-gossip 0.1.0 .* upgrade its peer to {VERSION}, and restart"
    )
    with pytest.raises(RosterError, match=says):
        train("deployed-ring", tmp_path)
