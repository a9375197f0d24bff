"""Pickled results of earlier releases load whole, while their strategies are refused.

Each of ``FILES`` has three rounds of ``Gossip("ring")`` on four nodes, of which one fails in
round 2. Before 0.9, pickling a result failed.
"""

import pickle
from copy import copy
from dataclasses import fields
from pathlib import Path

import pytest
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation, serverless
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.migrations import pickles
from flwr_gossip.strategies import GossipResult
from support.apps import play, quadratic_app
from support.stored_data import unpack
from support.stored_features import ARCHIVE

FILES = sorted((Path(__file__).parent / "pickled_results").iterdir())


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_pickled_result_loads(file):
    result = pickle.loads(file.read_bytes())  # noqa: S301
    assert result.arrays["0"].numpy() == pytest.approx([0.42] * 3, abs=1e-4)
    assert [missing.kind for missing in result.missing_models] == ["failed"] * 3
    assert result.plan.topology.spec == "ring"
    assert "Node 1 failed" in repr(result)


@pytest.mark.parametrize("name", ["Plan", "Source", "BoundedCache", "_Members", "_PlanCache"])
def test_the_classes_in_a_pickled_plan_keep_their_import_path(name):
    reference = f"cflwr_gossip.server_free.plans\n{name}\n.".encode()
    assert pickle.loads(reference).__name__ == name  # noqa: S301


def test_the_attributes_of_a_result_are_its_fields():
    result = play(Gossip("ring", folder=""), quadratic_app(), 3, 2)
    for duplicate in (result, pickle.loads(pickle.dumps(result)), copy(result)):  # noqa: S301
        assert vars(duplicate).keys() == {field.name for field in fields(GossipResult)}
        assert GossipResult(**vars(duplicate)).digest == result.digest


def test_the_strategies_that_version_0_14_has_pickled_are_refused(tmp_path):
    unpack(ARCHIVE, tmp_path, "strategies.pickle")
    stored = pickle.loads((tmp_path / "strategies.pickle").read_bytes())  # noqa: S301
    assert {"gossip", "teleportation", "serverless", "gossip-of-strategy"} <= stored.keys()
    for name, content in stored.items():
        error, text = PlanError, r"0\.14 or earlier.* Create the strategy anew"
        if name.endswith(("serverless", "of-strategy")):  # their class has moved to the add-ons
            error, text = ModuleNotFoundError, r"strategies\.bridge"
        with pytest.raises(error, match=text):
            pickle.loads(content)  # noqa: S301


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("ring", momentum=0.5),
        lambda: Teleportation("auto"),
        lambda: Teleportation(2, strategy=OldFedAvg()),
        lambda: serverless(FedAvg(), codec="bf16"),
        lambda: serverless(OldFedAvg()),
    ],
)
def test_a_strategy_loads_only_in_the_release_that_has_pickled_it(make, monkeypatch):
    strategy = make()
    content = pickle.dumps(strategy)
    loaded = pickle.loads(content)  # noqa: S301
    for name in vars(strategy).keys() & {"settings", "_arguments"}:
        assert getattr(loaded, name) == getattr(strategy, name)
    monkeypatch.setattr(pickles, "plugin_version", lambda: "99.0")
    with pytest.raises(PlanError, match=r"99\.0 cannot load it"):
        pickle.loads(content)  # noqa: S301
