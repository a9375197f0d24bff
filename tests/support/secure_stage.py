"""Secure runs over gRPC in which sites die and calls get lost, with a thread for each client.

Each site moves one number of the model, its own, by 1. So the change of the model in a round shows
whose updates were in the mean and with which weights, without a look at the run's own reports.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import grpc
import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.secure.client.transport import Purpose, Transport
from flwr_gossip.addons.secure.protocol import Step, StepMessages
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.network_service import NetworkService
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.strategies import serverless
from support.apps import Crash, CrashingApp, over_grpc, play

__all__ = ["Death", "LostCalls", "dying", "losing_calls", "members_by_round", "own_peers"]


@dataclass(frozen=True, slots=True)
class Death:
    """The end of a site's client in a step of a sum, before or after it has sent its message."""

    node: int
    round: int
    purpose: Purpose
    step: Step
    has_sent: bool
    with_peer: bool = False
    """True if the whole site is gone for good, and its messages with it."""


@dataclass(slots=True)
class LostCalls:
    """The calls between peers so far, and how many of them were lost."""

    total: int = 0
    lost: int = 0


@contextmanager
def own_peers(number: int) -> Iterator[list[PeerHost]]:
    """Run peers with self-made keys and open ports, on loopback."""
    with ExitStack() as stack:
        hosts = (PeerHost(advertise="127.0.0.1:0", own_key=True) for _ in range(number))
        yield [stack.enter_context(host) for host in hosts]


@contextmanager
def dying(deaths: Sequence[Death], hosts: Sequence[PeerHost]) -> Iterator[list[Death]]:
    """Let each death happen once; yields those that are still to come."""
    pending = list(deaths)
    sent, heard = Transport._publications, Transport._receive

    def die(transport: Transport, step: int, has_sent: bool) -> None:
        now = transport.peer_client.context.node, transport.round, transport.purpose, step, has_sent
        for death in list(pending):
            if now == (death.node, death.round, death.purpose, death.step, death.has_sent):
                pending.remove(death)
                if death.with_peer:
                    hosts[death.node].stop()
                raise Crash("killed")

    def send(transport: Transport, turn: StepMessages, *rest: Any) -> Any:
        die(transport, turn.step, has_sent=False)
        return sent(transport, turn, *rest)

    def hear(transport: Transport, place: int, *rest: Any) -> Any:
        die(transport, place % len(Step), has_sent=True)
        return heard(transport, place, *rest)

    with patch.object(Transport, "_publications", send), patch.object(Transport, "_receive", hear):
        yield pending


@contextmanager
def losing_calls(share: float, seed: int = 0) -> Iterator[LostCalls]:
    """Let peers that start in the block fail calls: half before they act, half afterwards."""
    calls, draw = LostCalls(), random.Random(seed).random

    def unreliable(serve: Callable[..., Any]) -> Callable[..., Any]:
        async def call(service: NetworkService, request: Any, context: Any) -> Any:
            calls.total += 1
            luck = draw()
            answer = await serve(service, request, context) if luck >= share / 2 else None
            if luck < share:
                calls.lost += 1
                await context.abort(grpc.StatusCode.UNAVAILABLE, "lost")
            return answer

        return call

    with (
        patch.object(NetworkService, "Ask", unreliable(NetworkService.Ask)),
        patch.object(NetworkService, "Fetch", unreliable(NetworkService.Fetch)),
    ):
        yield calls


@dataclass(slots=True)
class _Sites:
    given: defaultdict[int, list[np.ndarray]] = field(default_factory=lambda: defaultdict(list))

    def train(self, msg: Message, ctxt: Context) -> Message:
        node = int(ctxt.node_config["partition-id"])
        model = from_record(msg.content["arrays"])["w"]
        self.given[int(msg.content["config"]["server-round"])].append(model.copy())
        trained = model + (np.arange(model.size) == node)
        records = {"arrays": ArrayRecord({"w": Array(trained)})}
        metrics = MetricRecord({"num-examples": node + 1})
        return Message(RecordDict({**records, "metrics": metrics}), reply_to=msg)


def members_by_round(
    hosts: Sequence[PeerHost],
    num_rounds: int,
    kind: type[FedAvg] = FedAvg,
    secure: bool | None = True,
    **options: Any,
) -> list[tuple[int, ...]]:
    """Run masked FedAvg, and return the members of each round's mean; none if it was skipped.

    Raises ``AssertionError`` if sites have begun a round with different models, or if a change is
    not the weighted mean of a group's updates.
    """
    sites, app = _Sites(), CrashingApp(mods=[gossip_mod])
    app.train()(sites.train)
    strategy = serverless(kind(fraction_evaluate=0.0), secure=secure, folder="", **options)
    first = ArrayRecord({"w": Array(np.zeros(len(hosts)))})
    result = play(strategy, app, len(hosts), num_rounds, first, grid=over_grpc(hosts))
    models = []
    for round in range(1, num_rounds + 1):
        model, *others = sites.given[round]
        for other in others:
            np.testing.assert_array_equal(other, model, f"round {round} has two models")
        models.append(model)
    return [_members(change) for change in np.diff([*models, result.arrays["w"].numpy()], axis=0)]


def _members(change: np.ndarray) -> tuple[int, ...]:
    members = np.flatnonzero(np.abs(change) > 1e-7)
    if 0 < members.size < SMALLEST_GROUP:
        raise AssertionError(f"a mean of the nodes {members} only")
    np.testing.assert_allclose(change[members], (members + 1) / (members + 1).sum(), atol=1e-7)
    return tuple(members.tolist())
