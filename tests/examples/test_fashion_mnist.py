"""Test the example with ResNet-18. The first run downloads the model, but never the data."""

import gzip
import re
import shutil
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from threading import Thread

import numpy as np
import pytest

from support.simulated_apps import run_app_in_process, run_command
from support.source_tree import ROOT

APP = ROOT / "examples" / "fashion_mnist"
DATA = Path("/usr/share/datasets/fashion-mnist")
LABELS = "t10k-labels-idx1"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not DATA.is_dir(), reason="needs the package dataset-fashion-mnist"),
]


@pytest.mark.usefixtures("offline_convert")
def test_the_converted_app_learns_the_same_model_as_the_original(tmp_path, monkeypatch):
    import torch

    monkeypatch.chdir(tmp_path)
    app = shutil.copytree(APP, tmp_path / "app")
    assert not any("gossip" in file.read_text() for file in app.glob("fashion/*.py"))

    def train():
        config = f"data-dir='{DATA}' num-server-rounds=2 local-steps=3 test-images=200"
        output = run_app_in_process(app, 3, config)
        accuracies = [float(one) for one in re.findall(r"Round \d: accuracy ([\d.]+)%", output)]
        return accuracies, torch.load("final_model.pt")

    accuracies, original = train()
    assert accuracies[0] < 15 and accuracies[2] > 35
    run_command(["convert", str(app), "--apply"])
    assert "serverless(strategy)" in (app / "fashion" / "server_app.py").read_text()
    same_accuracies, converted = train()
    assert same_accuracies == pytest.approx(accuracies, abs=1)
    assert sum(tensor.numel() for tensor in converted.values()) > 11_000_000
    torch.testing.assert_close(converted, original, atol=1e-3, rtol=1e-3, check_dtype=False)


@pytest.fixture
def served(tmp_path):
    """A folder with one of the files."""
    folder = tmp_path / "served"
    folder.mkdir()
    shutil.copy(DATA / f"{LABELS}-ubyte.gz", folder)
    return folder


@pytest.fixture
def data(served, tmp_path, monkeypatch):
    """The app's module, with an empty home, which downloads from a server on loopback."""
    spec = spec_from_file_location("data", APP / "fashion" / "data.py")
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("no_proxy", "*")
    handler = partial(SimpleHTTPRequestHandler, directory=served)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        module.URL = f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield module
        server.shutdown()


def test_a_file_is_downloaded_once(data, served, tmp_path):
    (file,) = served.iterdir()
    content = gzip.decompress(file.read_bytes())
    assert data.read(LABELS, "") == content
    file.unlink()
    assert data.read(LABELS, "") == content
    assert [one.name for one in tmp_path.glob("home/.cache/fashion-mnist/*")] == [file.name]


@pytest.mark.parametrize(
    "damage",
    [lambda packed: gzip.compress(b"other labels"), lambda packed: packed[:-100], lambda _: b"<p>"],
    ids=["other content", "cut off", "not packed"],
)
def test_a_damaged_file_is_refused_and_not_kept(data, served, tmp_path, damage):
    (file,) = served.iterdir()
    file.write_bytes(damage(file.read_bytes()))
    for folder in ("", str(served)):
        with pytest.raises(ValueError, match=f"{file.name} is damaged"):
            data.read(LABELS, folder)
    assert not (tmp_path / "home").exists()


def test_nothing_is_downloaded_if_a_folder_is_given(data, tmp_path):
    with pytest.raises(FileNotFoundError, match=LABELS):
        data.read(LABELS, str(tmp_path / "misspelt"))


def test_the_sites_have_equally_many_images_of_different_classes(data):
    _, labels = data.load("t10k", str(DATA))
    sites = data.split(labels, 12, alpha=0.3, seed=0)
    assert sorted(np.concatenate(sites)) == list(range(10_000))
    assert [len(rows) for rows in sites] == pytest.approx([10_000 / 12] * 12, rel=0.02)
    largest_shares = [labels[rows].bincount().max().item() / len(rows) for rows in sites]
    assert np.mean(largest_shares) > 0.3
