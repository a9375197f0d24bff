"""Test that the likely mistakes of a newcomer give one line that says what to write instead.

Other files test more mistakes: tests/clients/test_bad_input.py has wrong places for the mod and bad
models, tests/strategies/test_bad_input.py has values of options and rosters, and
tests/tools/cli/test_cli.py and test_simulate_command.py have command lines. In tests/integration,
test_examples.py and test_secure_deployment.py check that ``flwr run`` shows the line only once.
"""

from __future__ import annotations

import json
import logging
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients import mod as half_done
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import initial, play, quadratic_app


def metrics(**values: Any) -> RecordDict:
    return RecordDict({"metrics": MetricRecord(values)})


def good_train(msg: Message, ctxt: Context) -> Message:
    content = metrics(loss=1.0, **{"num-examples": 3})
    content["arrays"] = msg.content["arrays"]
    return Message(content, reply_to=msg)


def good_evaluate(msg: Message, ctxt: Context) -> Message:
    return Message(metrics(loss=1.0, **{"num-examples": 3}), reply_to=msg)


def app_of(
    train: ClientAppCallable | None = good_train,
    evaluate: ClientAppCallable | None = good_evaluate,
    mods: Iterable[Any] = (gossip_mod,),
) -> ClientApp:
    app = ClientApp(mods=list(mods))
    if train is not None:
        app.train()(train)
    if evaluate is not None:
        app.evaluate()(evaluate)
    return app


def secagg_of_train() -> ClientApp:
    app = app_of(train=None)
    app.train(mods=[secaggplus_mod])(good_train)
    return app


def run(app: ClientApp, strategy: Decentralized | None = None, **start: Any) -> GossipResult:
    """Play two rounds on three nodes."""
    return play(strategy or Gossip("ring"), app, 3, 2, **start)


def reading(get: Callable[[Message, Context], object]) -> ClientApp:
    """Return an app whose train function calls ``get`` before it trains."""

    def train(msg: Message, ctxt: Context) -> Message:
        get(msg, ctxt)
        return good_train(msg, ctxt)

    return app_of(train)


def replying(content: Callable[[Message], object]) -> ClientApp:
    """Return an app whose train function replies with ``content(msg)``."""

    def train(msg: Message, ctxt: Context) -> Any:
        found = content(msg)
        return Message(found, reply_to=msg) if isinstance(found, RecordDict) else found

    return app_of(train)


class OtherVersion(InProcessGrid):
    """Sends messages as from a ServerApp with a newer flwr-gossip than the nodes have."""

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        messages = list(messages)
        for message in messages:
            message.content.config_records[RECORD].update(protocol=99, version="9.9")
        return super().push_messages(messages)


MISTAKES: dict[str, tuple[Callable[[], object], str]] = {
    # A Flower app that was converted only in part.
    "mod forgotten": (
        lambda: run(app_of(mods=[])),
        r"KeyError: 'arrays'\. .*made with app = ClientApp\(mods=\[gossip_mod\]\)",
    ),
    "strategy wrapped": (
        lambda: list(Gossip().configure_evaluate(1, ArrayRecord(), None, None)),  # type: ignore[arg-type]
        r"call that method directly, since another strategy cannot",
    ),
    "no train function": (
        lambda: run(app_of(train=None)),
        r"No train function registered .*write @app\.train\(\) above it",
    ),
    # Features that need a server that sees the models.
    "secure aggregation": (
        lambda: run(app_of(mods=[gossip_mod, secaggplus_mod])),
        r"Write serverless\(strategy, secure=True\) .* gossip_mod in place of secaggplus_mod",
    ),
    "secure aggregation, its mod first": (
        lambda: run(app_of(mods=[secaggplus_mod, gossip_mod])),
        r"mod of Flower's secure aggregation, .*Write serverless\(strategy, secure=True\)",
    ),
    "secure aggregation of one function": (
        lambda: run(secagg_of_train()),
        r"mod of Flower's secure aggregation, .*Write serverless\(strategy, secure=True\)",
    ),
    "central differential privacy": (
        lambda: run(app_of(mods=[gossip_mod, fixedclipping_mod])),
        r"uses central differential privacy.*FixedClipping.*docs/security\.md",
    ),
    "central differential privacy, its mod first": (
        lambda: run(app_of(mods=[adaptiveclipping_mod, gossip_mod])),
        r"uses central differential privacy.*FixedClipping.*docs/security\.md",
    ),
    "XGBoost": (
        lambda: run(app_of(), arrays=ArrayRecord([np.frombuffer(b"", np.uint8)])),
        r"has only bytes .*XGBoost.*cannot be averaged.*docs/how-it-works\.md",
    ),
    # Peers and versions.
    "peer not started": (
        lambda: run(app_of(), grid={"node_config": lambda i: {"gossip-peer": "memory:none"}}),
        r"partition-id 0.* cannot take part: .*gossip-peer.*started with: flwr-gossip peer",
    ),
    "another version": (
        lambda: run(app_of(), grid_type=OtherVersion),
        r"runs flwr-gossip 9\.9 \(protocol 99\), .* install the same version on both",
    ),
    # Records and keys that do not exist, or have other names.
    "another arrays key": (
        lambda: run(app_of(), Gossip("ring", arrayrecord_key="model")),
        r"KeyError: 'arrays' \(\w+\.py, line \d+\): the message has the records 'model' and "
        r"'config'\. .*arrayrecord_key='arrays'",
    ),
    "another config key": (
        lambda: run(reading(lambda msg, _: msg.content["settings"])),
        r"KeyError: 'settings' .*'arrays' and 'config'.*configrecord_key='settings'",
    ),
    "no train_config": (
        lambda: run(reading(lambda msg, _: msg.content["config"]["lr"])),
        r"KeyError: 'lr' .*the config has 'server-round'.*train_config=ConfigRecord\(\{\"lr\"",
    ),
    "no such key in the run config": (
        lambda: run(reading(lambda _, ctxt: ctxt.run_config["epochs"])),
        r"KeyError: 'epochs' .*give epochs a value in \[tool\.flwr\.app\.config\]",
    ),
    "no such key in the node config": (
        lambda: run(reading(lambda _, ctxt: ctxt.node_config["dataset"])),
        r"KeyError: 'dataset' .*give --node-config \"dataset=\.\.\.\" to each site",
    ),
    "no arrays returned": (
        lambda: run(replying(lambda _: metrics(loss=1.0))),
        r"exactly one ArrayRecord, got 0 .*\"arrays\": ArrayRecord",
    ),
    "no message returned": (
        lambda: run(replying(lambda msg: None)),
        r"must return a Message, got NoneType: return Message\(content, reply_to=msg\)",
    ),
    "another model returned": (
        lambda: run(
            replying(lambda _: RecordDict({"arrays": ArrayRecord([np.zeros(2)])})),
            Gossip("ring", momentum=0.5),
        ),
        r"its trained model .* Every node must use the same model",
    ),
    # Arguments.
    "a state_dict": (
        lambda: run(app_of(), arrays=OrderedDict(weight=np.ones((2, 3)))),
        r"initial_arrays must be .* of type OrderedDict: .*ArrayRecord\(model\.state_dict\(\)\)",
    ),
    "a dict": (
        lambda: run(app_of(), train_config={"lr": 0.1}),
        r"train_config must be a ConfigRecord\(\{\.\.\.\}\), got an object of type dict",
    ),
    "no grid": (
        lambda: Gossip().start(initial(), initial()),  # type: ignore[arg-type]
        r"grid must be .* of type ArrayRecord: .*strategy\.start\(grid=grid, initial_arrays=",
    ),
    "a misspelt topology": (
        lambda: Gossip("rng"),
        r"'rng' is unknown \(did you mean 'ring'\?\)",
    ),
    "another number of nodes": (
        lambda: run(app_of(), Gossip("torus:4x4")),
        r"has 16 nodes, but num_nodes is 3; rows times columns must be 3",
    ),
    "more active than nodes": (
        lambda: run(app_of(), Teleportation(8)),
        r"num_active must be .*3 nodes.*, got 8\. Lower it, or .*num-supernodes=8",
    ),
    "the topology first": (
        lambda: Teleportation("ring"),  # type: ignore[arg-type]
        r"num_active must be .*, got 'ring'\. The topology is the second argument",
    ),
    "fewer nodes than awaited": (
        lambda: run(app_of(), Gossip(min_available_nodes=16)),
        r"3 of the grid's 3 node\(s\) .*16 are needed.*num-supernodes=16.*--nodes 16",
    ),
    "an option of FedAvg": (
        lambda: Gossip(fraction_train=0.5),  # type: ignore[call-arg]
        r"'fraction_train' \(leave it out: Gossip trains all nodes",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_one_line_says_what_to_write(mistake: str) -> None:
    do, says = MISTAKES[mistake]
    with pytest.raises((GossipError, TypeError), match=says) as caught:
        do()
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_the_log_says_after_which_rounds_the_model_is_evaluated(
    log: pytest.LogCaptureFixture,
) -> None:
    """An ``evaluate_fn`` that saves the model in every fifth round needs ``evaluate_every=5``."""
    seen: list[int] = []
    play(Gossip(), app_of(), 2, 25, evaluate_fn=lambda round, _: seen.append(round))
    (line,) = lines(log, "evaluation after rounds")
    assert line.endswith("rounds 3, 6, 9, ..., 25 (evaluate_every=3)")
    assert seen == [0, 3, 6, 9, 12, 15, 18, 21, 24, 25]


# --- mistakes that do not stop the run --------------------------------------------------------


def lines(caplog: pytest.LogCaptureFixture, says: str) -> list[str]:
    return [line for line in caplog.messages if re.search(says, line)]


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, logger="flwr")
    half_done._log_once.cache_clear()
    return caplog


def test_the_strategy_forgotten(log: pytest.LogCaptureFixture) -> None:
    says = r"all models go through the server\. .*write strategy = serverless\(strategy\) in"
    with InProcessGrid(app_of(), 3) as grid:
        result = FedAvg(min_available_nodes=2).start(grid, initial(), num_rounds=3)
    assert result.train_metrics_clientapp
    assert len(lines(log, says)) == 1
    # It may be intended, for a comparison.
    assert not [record for record in log.records if record.levelno >= logging.WARNING]


@pytest.mark.slow
@pytest.mark.parametrize("mods", [[gossip_mod], [gossip_mod, gossip_mod]])
def test_with_both_lines_changed_nothing_is_said(
    mods: list[Any], log: pytest.LogCaptureFixture
) -> None:
    result = run(quadratic_app(mods=mods), Gossip())
    assert not result.failures
    assert not [record for record in log.records if record.levelno >= logging.WARNING]


def test_no_number_of_examples(log: pytest.LogCaptureFixture) -> None:
    def train(msg: Message, ctxt: Context) -> Message:
        records = {"arrays": msg.content["arrays"], "metrics": MetricRecord({"loss": 1.0})}
        return Message(RecordDict(records), reply_to=msg)

    result = run(app_of(train))
    assert result.train_metrics_clientapp[2] == {"loss": 1.0}
    assert len(lines(log, r"no metric 'num-examples'.*weighted_by_key")) == 1


@pytest.mark.slow
def test_no_evaluate_function(log: pytest.LogCaptureFixture) -> None:
    """Thirteen nodes without it cause one line in the log, and no node is asked to evaluate."""
    result = play(Gossip("ring", evaluate_every=1), app_of(evaluate=None), 13, 4)
    line, verdict = [one.getMessage() for one in log.records if one.levelno > logging.INFO]
    assert verdict == "The final model is the untrained one."  # this app changes nothing
    assert re.search(r"No node evaluates.*@app\.evaluate\(\).*fraction_evaluate=0", line)
    assert not result.failures


def test_no_metrics_from_an_evaluation(log: pytest.LogCaptureFixture) -> None:
    def evaluate(msg: Message, ctxt: Context) -> Message:
        return Message(RecordDict(), reply_to=msg)

    run(app_of(evaluate=evaluate), Gossip("ring", evaluate_every=2))
    says = r"no node evaluated after round 2: no reply has metrics.*MetricRecord"
    assert len(lines(log, says)) == 1


def test_two_mistakes_are_told_apart(log: pytest.LogCaptureFixture) -> None:
    def train(msg: Message, ctxt: Context) -> Message:
        if int(ctxt.node_config["partition-id"]) < 3:
            return [][0]
        return json.loads("{x")

    with pytest.raises(GossipError):
        play(Gossip("ring"), app_of(train), 6, 1)
    first, second = lines(log, "failed: round 1|the same on")
    assert "IndexError" in first and "return [][0]" in first
    assert first.startswith("nodes 0 to 2 failed: round 1: IndexError")
    assert "JSONDecodeError" in second and 'json.loads("{x")' in second
    assert second.startswith("nodes 3 to 5 failed: round 1: JSONDecodeError")


def test_one_node_without_evaluate_does_not_end_the_evaluations_of_others() -> None:
    class Silent(NumPyClient):
        def fit(self, parameters: Any, config: Any) -> Any:
            return parameters, 3, {}

    class Whole(Silent):
        def evaluate(self, parameters: Any, config: Any) -> Any:
            return 1.0, 3, {}

    def client_fn(context: Context) -> Any:
        return (Whole() if context.node_config["partition-id"] else Silent()).to_client()

    app = ClientApp(client_fn=client_fn, mods=[gossip_mod])
    result = run(app, Gossip("ring", evaluate_every=1))
    assert result.evaluate_metrics_clientapp.keys() == {1, 2}


def test_a_legacy_client_without_evaluate(log: pytest.LogCaptureFixture) -> None:
    class Client(NumPyClient):
        def fit(self, parameters: Any, config: Any) -> Any:
            return parameters, 3, {}

    app = ClientApp(client_fn=lambda _: Client().to_client(), mods=[gossip_mod])
    run(app, Gossip("ring", evaluate_every=1))
    line, verdict = [one.getMessage() for one in log.records if one.levelno > logging.INFO]
    assert verdict == "The final model is the untrained one."  # this app changes nothing
    assert re.search(r"no node evaluated .*not implement `evaluate`.*fraction_evaluate=0", line)


@pytest.mark.slow
def test_a_model_in_bfloat16_is_told_to_convert_it() -> None:
    import torch

    def train(msg: Message, ctxt: Context) -> Message:
        arrays = ArrayRecord(torch.nn.Linear(3, 2, dtype=torch.bfloat16).state_dict())
        return Message(RecordDict({"arrays": arrays}), reply_to=msg)

    with pytest.raises(GossipError, match=r'BFloat16.*\.float\(\); see "Models in bfloat16"'):
        play(Gossip(), app_of(train), 2, 3, ArrayRecord(torch.nn.Linear(3, 2).state_dict()))
