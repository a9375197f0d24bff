"""A run's folder and its report have no secret of a config."""

from __future__ import annotations

import json

import pytest
from flwr.app import ConfigRecord

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import Gossip
from flwr_gossip.tools.report import read_all, write_report
from support.apps import play, shifting_app

pytestmark = pytest.mark.usefixtures("no_charts")

URL = "postgresql://study:MADEUP@db.invalid/records"
SECRETS = {
    "wandb-key": "MADEUP",
    "hfToken": "MADEUP",
    "db.pwd": "MADEUP",
    "psw": "MADEUP",
    "pin": 91827364,
    "database": URL,
    "hosts": ["first", URL],
    "blobs": [b"MADEUP"],
    "client-command": "client.py --login MADEUP",
    "tracker": "MADEUP-0a1b2c3d4e5f",
    "account": "me:MADEUP",
}
PLAIN = {
    "lr": 0.1,
    "max-tokens": 128,
    "pin-memory": True,
    "tokenizer": "distilbert/distilgpt2",
    "model": "efficientnet-b0",
    "layers": ["conv1", "fc"],
}


def has_secret(content: bytes) -> bool:
    return b"MADEUP" in content or b"91827364" in content or b"TUFERVVQ" in content


def test_neither_a_setting_nor_an_error_shows_a_secret(tmp_path):
    def evaluate(round, arrays):
        if round:
            raise ConnectionError(f"cannot reach {URL}")

    folder = tmp_path / "run"
    strategy = Gossip(folder=folder, checkpoint=True, fraction_evaluate=0)
    config = ConfigRecord(SECRETS | PLAIN)
    with pytest.raises(ConnectionError):
        play(strategy, shifting_app(), 2, 2, train_config=config, evaluate_fn=evaluate)
    write_report(read_all([folder]), folder / "report.html")

    run = read_run(folder)
    assert PLAIN.items() <= run.config.hyperparameters.items()
    assert run.end.error.endswith("cannot reach (hidden)")
    assert [f for f in folder.rglob("*") if f.is_file() and has_secret(f.read_bytes())] == []
    assert (folder / "report.html").stat().st_mode == (folder / "config.json").stat().st_mode


@pytest.mark.parametrize("quoted", ["the-MADEUP-word", URL])
def test_an_error_shows_no_secret_that_the_folder_has_never_seen(tmp_path, quoted):
    def evaluate(round, arrays):
        if round:
            raise ConnectionError(f"cannot use {quoted}")

    config = ConfigRecord({"password": "the-MADEUP-word"})
    strategy = Gossip(folder=tmp_path / "run", fraction_evaluate=0)
    with pytest.raises(ConnectionError):
        play(strategy, shifting_app(), 2, 2, evaluate_config=config, evaluate_fn=evaluate)
    assert "(hidden)" in read_run(tmp_path / "run").end.error
    assert [f for f in tmp_path.glob("run/*") if has_secret(f.read_bytes())] == []


def test_the_report_hides_the_secrets_in_an_older_folder(tmp_path):
    folder = tmp_path / "run"
    play(Gossip(folder=folder, fraction_evaluate=0), shifting_app(), 2, 1)
    config = json.loads((folder / "config.json").read_text())
    config["hyperparameters"] = SECRETS | PLAIN | {"blobs": ""}
    config["strategy"]["settings"]["relay"] = "me:MADEUP@relay.invalid:9400"
    (folder / "config.json").write_text(json.dumps(config))

    write_report(read_all([folder]), tmp_path / "report.html")

    page = (tmp_path / "report.html").read_bytes()
    assert b"efficientnet-b0" in page and not has_secret(page)
