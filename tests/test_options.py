"""The table of options has every option, and the runtimes follow it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, fields
from functools import cache, partial
from pathlib import Path
from time import sleep
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.compression import Codec
from flwr_gossip.server_free.errors import GossipError, PlanError
from flwr_gossip.server_free.options import (
    TABLE,
    Ignored,
    Limited,
    Option,
    OptionScope,
    Refused,
    Rule,
    check_run,
)
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, Settings, Teleportation, TeleportationSearch, serverless
from flwr_gossip.strategies.runtimes.shared_peer import SharedPeer
from flwr_gossip.strategies.settings import Options
from own_rules_kit import Bent
from support.apps import Calls, over_grpc, peers, play, quadratic_app, to_vector, wide_matrix
from support.logs import warnings_in

pytestmark = pytest.mark.usefixtures("no_small_arrays")

NODES, ROUNDS = 4, 3
NETWORK = Network(upload_bytes_per_s=100, latency_s=0.1, message_s=1.0)
OPTIONS = [field.name for field in fields(Settings)]


def counted(records: list[Any], key: str) -> MetricRecord:
    return MetricRecord({"nodes": len(records)})


CASES: list[tuple[str, Any]] = [
    ("seed", 5),
    ("evaluate_every", 2),
    ("fraction_evaluate", 0.5),
    ("min_available_nodes", NODES + 1),
    ("admit_new_nodes", True),
    ("rounds_per_message", 3),
    ("fetch_models", 1),
    ("final_average", False),
    ("peer_timeout", 60.0),
    ("join_timeout", 0.02),
    ("weighting", "examples"),
    ("algorithm", "gradient-tracking"),
    ("momentum", 0.9),
    ("overlap", True),
    ("robust", 1),
    ("max_staleness", 2),
    ("wait_for", 0.5),
    ("secure", True),
    ("site_metrics", True),
    ("codec", "bf16"),
    ("codec", "choco:bf16"),
    ("codec", "update:int4"),
    ("codec", "auto"),
    ("unreachable", "report"),
    ("relay", "127.0.0.1:9500"),
    ("compare", "alone"),
    ("folder", "mine"),
    ("tensorboard", True),
    ("checkpoint", "saved"),
    ("resume", "nowhere"),
    ("travelling", ["optimizer"]),
    ("private", ["b"]),
    ("unreturned", "drop"),
    ("roles", {"*": "statistics"}),
    ("max_epsilon", 1.0),
    ("weighted_by_key", "loss"),
    ("arrayrecord_key", "weights"),
    ("configrecord_key", "told"),
    ("train_metrics_aggr_fn", counted),
    ("evaluate_metrics_aggr_fn", counted),
    ("mixer", Bent(0.5)),
    ("average_every", 2),
]
"""A value of each option that is not its default."""

BESIDE: dict[str, dict[str, Any]] = {
    "seed": {"codec": "bf16"},
    "roles": {"momentum": 0.9},
    "min_available_nodes": {"join_timeout": 0.01},
    "join_timeout": {"min_available_nodes": NODES + 1, "join_timeout": 0.01},
    "overlap": {"topology": "complete"},
    "robust": {"topology": "complete"},
    "wait_for": {"topology": "complete"},
    "secure": {"topology": "complete"},
    "site_metrics": {"topology": "complete", "secure": True},
    "codec=update:int4": {"topology": "complete"},
    "tensorboard": {"folder": "mine"},
}
"""Further options without which one of ``CASES`` would make no difference."""

NEEDS_A_SLOW_NODE = [
    ("peer_timeout", 60.0),
    ("max_staleness", 2),
    ("codec", "auto"),
    ("wait_for", 0.5),
]
"""With Flower clients, their effect is tested in test_concurrent, test_over_grpc, test_codecs and
test_wait_for."""

NEEDS_A_PARTIAL_REPLY = ("unreturned", "drop")
"""Its effect is tested in test_reply_forms."""

NEEDS_A_BROKEN_LINK = ("unreachable", "report")
"""Tested in ``strategies/nodes/test_unreachable.py``."""

NEEDS_A_NEW_NODE = ("admit_new_nodes", True)
"""Its effect is tested in test_members."""


@dataclass(frozen=True)
class Outcome:
    """The final model of a run, or its error, and all else that a user can see of it."""

    model: list[float] | None
    seen: Any


def with_clients(strategy: Gossip, grid: dict[str, Any]) -> Outcome:
    calls, messages, records = Calls(), [], set()

    def note_records(message: Message, context: Context, call_next: Any) -> Message:
        records.update(message.content)
        message.content.pop("optimizer", None)
        reply = call_next(message, context)
        if strategy.settings.travelling and "arrays" in reply.content:
            reply.content["optimizer"] = ArrayRecord([np.ones(1)])
        return reply

    app = quadratic_app(calls, mods=[gossip_mod, note_records])
    app.on_message = lambda message: messages.append(message.metadata.message_type)
    result = play(strategy, app, NODES, ROUNDS, grid=grid)
    evaluated = {key: model.tolist() for key, model in calls.evaluated.items()}
    metrics = result.train_metrics_clientapp, result.evaluate_metrics_clientapp
    seen = sorted(messages), records, evaluated, metrics, result.simulated_seconds
    return Outcome(to_vector(result.arrays).tolist(), seen)


def vectorized(strategy: Any, *, on_network: bool = False, **arguments: Any) -> Outcome:
    torch = pytest.importorskip("torch")
    from flwr_gossip.server_free.simulation import simulate

    if on_network:
        arguments["network"] = Network(compute_s=[1.0, 1.0, 1.0, 5.0])
    result = simulate(*problem(torch), strategy, num_rounds=ROUNDS, learning_rate=0.1, **arguments)
    return Outcome(result.models.flatten().tolist(), result.history)


def problem(torch: Any, width: int = 72) -> tuple[Any, Any, list[Any]]:
    """Return a model, a loss and the data of the nodes, the same in each call."""
    model = torch.nn.Linear(width, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    data = np.random.default_rng(0).normal(size=(NODES, 5, width + 1)) / 3
    return (
        model,
        torch.nn.functional.mse_loss,
        [(own[node:, :-1], own[node:, -1:]) for node, own in enumerate(data)],
    )


Run = Callable[..., Outcome]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """Return a function that trains in a runtime, in a new directory, with these options."""
    with peers(NODES) as hosts, pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLWR_GOSSIP_RUNS", "")
        runtimes: dict[str, Callable[[Gossip], Outcome]] = {
            "deployment": lambda strategy: with_clients(strategy, over_grpc(hosts)),
            "in-process": lambda strategy: with_clients(strategy, {}),
            "threads": lambda strategy: with_clients(strategy, {"max_workers": NODES}),
            "vectorized": vectorized,
            "simulated network": lambda strategy: with_clients(strategy, {"network": NETWORK}),
            "vectorized with a network": lambda strategy: vectorized(strategy, on_network=True),
        }

        def train(
            runtime: str, topology: str = "ring", is_wide: bool = False, **options: Any
        ) -> Outcome:
            with pytest.MonkeyPatch.context() as inner, wide_matrix() if is_wide else nullcontext():
                inner.chdir(tmp_path_factory.mktemp("run"))
                try:
                    outcome = runtimes[runtime](Gossip(topology, **options))
                except PlanError:
                    raise
                except GossipError as error:  # too few nodes, no checkpoint, or no noise
                    return Outcome(None, re.findall(r"join_timeout=.* are needed", str(error)))
                files = sorted(map(str, [*Path().glob("*"), *Path().glob("*/tensorboard")]))
            return Outcome(outcome.model, (outcome.seen, files))

        yield train


@pytest.fixture(scope="module")
def usual(run: Run) -> Run:
    return cache(run)


def test_every_option_has_a_row_and_a_case() -> None:
    assert list(TABLE) == ["num_active", "configure_round", "schedule", *OPTIONS]
    assert set(Options.__annotations__) == set(OPTIONS)
    assert {name for name, _ in CASES} == set(OPTIONS)


def test_rules_name_only_options_that_exist() -> None:
    for name, rules in TABLE.items():
        assert {rule.only.name for rule in rules if rule.only} <= {name}
        others = {rule.where.name for rule in rules if isinstance(rule.where, Option)}
        assert others <= {*TABLE, "topology", "Teleportation's topology", f"simulate's {name}"}


RUNTIMES = {
    "deployment": (OptionScope.DEPLOYMENT,),
    "Flower's simulation": (OptionScope.SIMULATION,),
    "in-process": (OptionScope.IN_PROCESS, OptionScope.FEW_WORKERS),
    "threads": (OptionScope.IN_PROCESS,),
    "sharded": (OptionScope.SHARDED,),
    "simulated network": (OptionScope.IN_PROCESS, OptionScope.FEW_WORKERS, OptionScope.CLOCK),
    "vectorized": (OptionScope.SIMULATE, OptionScope.NO_NETWORK),
    "vectorized with a network": (OptionScope.SIMULATE, OptionScope.NETWORK),
}


def rules_in(option: str, places: Sequence[OptionScope]) -> list[Rule]:
    """Return the rules for an option that hold in one of the places."""
    in_places = (rule for rule in TABLE[option] if not isinstance(rule.where, Option))
    return [
        rule for rule in in_places if set(rule.where) & set(places) and rule.unless not in places
    ]


CHEAP = [name for name in RUNTIMES if name not in ("Flower's simulation", "sharded")]


@pytest.mark.parametrize("runtime", CHEAP)
@pytest.mark.slow
def test_defaults_cause_no_warning(
    run: Run, runtime: str, caplog: pytest.LogCaptureFixture
) -> None:
    defaults = {name: getattr(Settings(), name) for name in OPTIONS}
    off = {"checkpoint": False, "resume": "", "folder": "", "private": []}
    assert run(runtime, **defaults | off).model
    assert warnings_in(caplog) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runtime", "name", "value"),
    [
        pytest.param(
            runtime,
            name,
            value,
            id=f"{runtime}-{name}",
            marks=() if runtime == "in-process" else pytest.mark.slow,
        )
        for runtime in CHEAP
        for name, value in CASES
        # Real peers cost the most, so they get only the options for which the peers matter.
        if runtime != "deployment" or name == "travelling" or rules_in(name, RUNTIMES["sharded"])
    ],
)
def test_a_runtime_does_what_the_table_says(
    run: Run, usual: Run, runtime: str, name: str, value: Any, caplog: pytest.LogCaptureFixture
) -> None:
    if name == "tensorboard":
        pytest.importorskip("tensorboardX")
    places, beside = RUNTIMES[runtime], BESIDE.get(f"{name}={value}", BESIDE.get(name, {}))
    rules = [r for r in rules_in(name, places) if not r.only or r.only.is_in({name: value})]
    if any(isinstance(rule, Refused) for rule in rules):
        with pytest.raises(PlanError, match=f"^{name} is "):
            run(runtime, beside.get("topology", "ring"), **{name: value})
        return
    if "codec" in (name, *beside):
        beside = beside | {"is_wide": True}
    without = usual(runtime, **beside)
    assert without.model or "join_timeout" in beside
    caplog.clear()
    outcome = run(runtime, **beside | {name: value})
    warned = [line for line in warnings_in(caplog) if line.startswith(f"{name} is ")]
    if any(isinstance(rule, Ignored) for rule in rules):
        (line,) = warned
        assert "no effect" in line
        assert any(place.value in line for place in places)
        assert outcome == without
    else:
        assert len(warned) == sum(isinstance(rule, Limited) for rule in rules)
        is_exact = runtime == "vectorized with a network"
        needs_more = (name, value) in (*NEEDS_A_SLOW_NODE, NEEDS_A_NEW_NODE, NEEDS_A_PARTIAL_REPLY)
        needs_more = needs_more or (name, value) == NEEDS_A_BROKEN_LINK
        assert outcome != without or (needs_more and not is_exact)


def test_flowers_simulation_looks_up_its_column() -> None:
    assert (
        SharedPeer("simulation", True, host=None, policy=None, sums_of=None).option_scopes
        == RUNTIMES["Flower's simulation"]
    )


class OneShard(InProcessGrid):
    """A grid that strategies take for a ``ShardedGrid``, without the cost of starting Ray."""

    def shared_peer(self) -> InProcessPeer:
        peer = InProcessPeer()
        peer.max_bytes = 1 << 30
        return peer


def test_a_sharded_grid_refuses_a_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(PlanError, match="a simulation on Ray writes no checkpoints"):
        play(Gossip(checkpoint=tmp_path), quadratic_app(), NODES, 2, grid_type=OneShard)


@pytest.mark.parametrize("make", [Gossip, partial(Teleportation, 2), partial(serverless, FedAvg())])
def test_the_removed_rehearsal_names_its_replacement(make: Any) -> None:
    with pytest.raises(TypeError, match=r"rehearsal was removed.*watch.*run --continue"):
        make(rehearsal=True)


@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Gossip(compare="alone", **options),
        lambda **options: TeleportationSearch(
            metric="first", maximize=False, learning_rates=[1, 2], **options
        ),
    ],
    ids=["compare", "search"],
)
@pytest.mark.slow
def test_each_start_warns_once_however_often_it_trains(
    make: Any, caplog: pytest.LogCaptureFixture
) -> None:
    strategy = make(unreachable="report")
    for starts in (1, 2):
        play(strategy, quadratic_app(), NODES, 2)
        assert caplog.text.count("unreachable is 'report', which has no effect") == starts


def test_teleportation_that_searches_is_refused_as_a_search() -> None:
    with pytest.raises(PlanError, match=r"private is \['b'\], but a search "):
        Teleportation("auto", private=["b"])


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda **on: serverless(FedAvg(), topology="ring", **on), "and topology 'ring'"),
        (lambda **on: serverless(FedAvg(0.5), topology="ring", **on), "and topology 'ring'"),
        (lambda **on: serverless(FedAvg(), robust=1, **on), "and robust 1"),
        (lambda **on: Gossip("ring", **on), "and topology 'ring'"),
        (lambda **on: Gossip(topologies.ring(NODES), **on), "and topology 'ring'"),
        (lambda **on: Teleportation(3, "ring", **on), "and Teleportation's topology 'ring'"),
        (lambda **on: Teleportation("auto", **on), "but a search"),
        (lambda **on: TeleportationSearch(**on), "but a search"),
    ],
)
def test_what_defeats_secure_sums_is_refused_before_any_training(make: Any, text: str) -> None:
    calls = Calls()
    with pytest.raises(PlanError, match=f"^secure is True,? {text}"):
        play(make(secure=True), quadratic_app(calls), NODES, ROUNDS)
    assert not calls.given


@pytest.mark.slow
def test_a_vectorized_search_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    torch = pytest.importorskip("torch")
    from flwr_gossip.server_free.simulation import simulate_search

    model, loss, data = problem(torch)
    strategy = TeleportationSearch(fetch_models=1, evaluate_every=2, learning_rates=[0.1])
    found = simulate_search(model, loss, data, strategy, num_rounds=3, validation_data=data[0])
    (line,) = warnings_in(caplog)
    assert line.startswith("fetch_models is 1, which has no effect: the vectorized simulation ")
    for trial in found.trials:
        assert [row["round"] for row in trial.result.history if "consensus_distance" in row] == [
            2,
            3,
        ]


@pytest.mark.slow
def test_the_vectorized_simulation_warns_once_of_a_codec_that_saves_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    torch = pytest.importorskip("torch")
    from flwr_gossip.server_free.simulation import simulate, simulate_search

    model, loss, data = problem(torch, width=64)
    simulate(model, loss, data, Gossip(codec="bf16"), num_rounds=1, learning_rate=0.1)
    assert caplog.text.count("saves almost nothing") == 1
    strategy = TeleportationSearch(codec="bf16", learning_rates=[0.1])
    simulate_search(model, loss, data, strategy, num_rounds=1, validation_data=data[0])
    assert caplog.text.count("saves almost nothing") == 2


@pytest.mark.slow
def test_simulate_takes_the_codec_of_a_planner_of_the_users_own() -> None:
    own: Any = SimpleNamespace(plan=Gossip("one-peer-exponential").plan, codec=Codec("bf16"))
    assert (
        vectorized(own).seen
        == vectorized(Gossip("one-peer-exponential", codec="bf16")).seen
        != vectorized(Gossip("one-peer-exponential")).seen
    )


def test_an_interval_without_any_evaluation_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    play(Gossip(evaluate_every=2, fraction_evaluate=0.0), quadratic_app(), 2, 1)
    (line,) = warnings_in(caplog)
    assert line.startswith("evaluate_every is 2, which has no effect")


@pytest.mark.slow
def test_arguments_of_simulate_take_precedence(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    strategy = Gossip(evaluate_every=2, folder=tmp_path / "strategy", peer_timeout=3.0)
    history = vectorized(strategy, evaluate_every=1, folder=tmp_path / "own", peer_timeout=3.0).seen
    assert all("consensus_distance" in row for row in history)
    assert [path.name for path in tmp_path.iterdir()] == ["own"]
    without_network, *others = warnings_in(caplog)
    assert without_network == "peer_timeout is 3.0, which has no effect without a network."
    assert [line.split()[0] for line in others] == ["evaluate_every", "folder"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"tensorboard": True, "folder": ""}, "tensorboard is True and folder ''; no event files"),
        ({"site_metrics": True}, "site_metrics is True and secure False; each node reports"),
    ],
)
def test_a_pair_of_options_is_warned_of_by_the_run(
    options: dict[str, Any], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    chosen = Gossip(**options).settings.changed()
    assert warnings_in(caplog) == []
    check_run(chosen, *RUNTIMES["deployment"])
    (line,) = warnings_in(caplog)
    assert line.startswith(text)


@pytest.mark.slow
def test_max_staleness_loses_no_model_in_threads() -> None:
    """A node that falls behind needs old models, which a peer drops if the option is applied."""
    app = quadratic_app(before_train=lambda node, round: sleep(0.02 * (node > 3)))
    strategy = Gossip(
        "one-peer-exponential", max_staleness=3, rounds_per_message=5, fraction_evaluate=0
    )
    result = play(strategy, app, 6, 10, grid={"max_workers": 6})
    assert result.missing_models == []
    expected = play(Gossip("one-peer-exponential", fraction_evaluate=0), quadratic_app(), 6, 10)
    assert result.digest == expected.digest
