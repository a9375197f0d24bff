"""Records every layer of a ``drawn_projects`` model that a site gets to see, by whatever way.

A layer is found by its tag in any bytes, so neither ids nor file formats matter.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
import numpy as np
from flwr.app import Message

from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.addons.serverless.client.directed_exchange import DirectedExchange
from flwr_gossip.clients.exchange.fetcher import without_waiting
from flwr_gossip.server_free.peers.client.grpc_client import GrpcPeerClient
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from support.drawn_projects import TAG, Project, site_of
from support.secure_sites import held

ASKED = "asked for"
NEAR = 1000
"""A curious site tries all numbers that are this close to 0, or to one that it has seen."""


class Sighting(NamedTuple):
    """A layer at a site. ``way`` says how it came there, and ``run`` counts the earlier runs."""

    site: int
    run: int
    way: str
    detail: str
    numbers: np.ndarray


@dataclass
class Watcher:
    """Watches the sites of ``hosts``. Their app must call :meth:`on_message`."""

    project: Project
    hosts: Sequence[PeerHost]
    sightings: list[Sighting] = field(default_factory=list)
    run: int = 0
    _known: set[tuple[Any, ...]] = field(default_factory=set)
    _contexts: dict[int, RunContext] = field(default_factory=dict)
    _numbers: dict[int, set[int]] = field(default_factory=lambda: defaultdict(lambda: {0}))
    _asked: set[tuple[int, ModelId]] = field(default_factory=set)
    _layers: dict[ModelId, list[np.ndarray]] = field(default_factory=dict)  # at the peers
    _thread: threading.local = field(default_factory=threading.local)

    def on_message(self, message: Message) -> None:
        """Search a message, and remember whose thread this is."""
        site = self._thread.site = site_of(message.metadata.dst_node_id)
        for name, record in message.content.array_records.items():
            for array in record.values():
                self._search(site, "order", name, array.data)
        for name, record in message.content.config_records.items():
            for value in record.values():
                if isinstance(value, bytes):
                    self._search(site, "order", name, value)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record what the clients publish, fetch and decode, and the numbers in their orders."""
        publish_all, fetch_each = GrpcPeerClient.publish_all, GrpcPeerClient.fetch_each
        mean, model = StartModel.mean, DirectedExchange.model

        def published(client, publications, **options):
            for publication in publications:
                self._note(client, "published", publication.id, publication.message)
            return publish_all(client, publications, **options)

        def fetched(client, wants, *others, **options):
            answers = fetch_each(client, wants, *others, **options)
            try:
                for id, answer in zip(wants, answers, strict=True):
                    self._note(client, "fetched", id, {} if isinstance(answer, Missing) else answer)
                    yield answer
            finally:
                answers.close()

        def decoded(*arguments, **options):
            result = mean(*arguments, **options)
            if hasattr(self._thread, "site"):  # else this is the ServerApp
                self._search_model(self._thread.site, "decoded", "a sum", result)
            return result

        def ordered(exchange, *arguments, **options):
            order = msgspec.to_builtins(exchange.model_order.order)
            self._numbers[self._site_with(exchange.peer_client)].update(_integers(order))
            return model(exchange, *arguments, **options)

        with ExitStack() as stack:
            stack.enter_context(patch.object(GrpcPeerClient, "publish_all", published))
            stack.enter_context(patch.object(GrpcPeerClient, "fetch_each", fetched))
            stack.enter_context(patch.object(StartModel, "mean", decoded))
            stack.enter_context(patch.object(DirectedExchange, "model", ordered))
            yield

    def next_run(self) -> None:
        """Forget the keys of the run that has ended."""
        self.run += 1
        self._contexts.clear()
        self._asked.clear()
        self._layers.clear()

    def search_stores(self) -> None:
        """Search the files of each site's store."""
        for site, host in enumerate(self.hosts):
            for file in Path(host.mailbox.trainings.store.folder).rglob("*"):
                with suppress(OSError):  # a folder, or deleted meanwhile
                    self._search(site, "stored", file.name, file.read_bytes())

    def ask_around(self) -> None:
        """Let each site ask the other peers for the models whose ids it can guess, of any kind.

        Trying each guess would take hours. So it asks only for those under which the test finds a
        layer at a peer, and for each of them once.
        """
        for site, context in list(self._contexts.items()):
            wants = [
                id
                for host in self.hosts
                if host.is_serving and host is not self.hosts[site]
                for id in host.mailbox.stored_ids(context.training)
                if id.node >= 0 and (site, id) not in self._asked and self._can_guess(site, id)
                if self._has_news(site, host, context.training, id)
            ]
            if wants:
                self._ask(site, context, wants)

    def _can_guess(self, site: int, id: ModelId) -> bool:
        return any(abs(id.slot - number) <= NEAR for number in list(self._numbers[site]))

    def _has_news(self, site: int, host: PeerHost, training: str, id: ModelId) -> bool:
        if id not in self._layers:
            self._layers[id] = list(_layers_in(held(host, training, id), self.project))
        keys = {(site, self.run, ASKED, numbers.tobytes()) for numbers in self._layers[id]}
        return not keys <= self._known

    def _ask(self, site: int, context: RunContext, wants: Sequence[ModelId]) -> None:
        reading = replace(context, segment="", first=0, last=0, known={}, readers=frozenset())
        local, timeouts = self.hosts[site].local_address, without_waiting(FetchTimeouts())
        with GrpcPeerClient(local, reading, timeout_s=60, return_s=60) as client:
            for id, answer in zip(wants, _FETCH_EACH(client, wants, timeouts), strict=True):
                self._asked.add((site, id))
                if not isinstance(answer, Missing):
                    self._search_model(site, ASKED, str(id), answer)

    def _site_with(self, client: Any) -> int:
        return [host.address for host in self.hosts].index(client.info.address)

    def _note(self, client: GrpcPeerClient, way: str, id: ModelId, model: Any) -> None:
        site = self._site_with(client)
        self._contexts[site] = client.context
        self._numbers[site].add(id.slot)
        self._search_model(site, way, str(id), model)

    def _search_model(self, site: int, way: str, detail: str, model: Any) -> None:
        for numbers in _layers_in(model, self.project):
            self._add(site, way, detail, numbers)

    def _search(self, site: int, way: str, detail: str, data: bytes) -> None:
        for numbers in _tagged(data, self.project):
            self._add(site, way, detail, numbers)

    def _add(self, site: int, way: str, detail: str, numbers: np.ndarray) -> None:
        key = (site, self.run, way, numbers.tobytes())
        if key not in self._known:
            self._known.add(key)
            self.sightings.append(Sighting(site, self.run, way, detail, numbers.astype(float)))


_FETCH_EACH = GrpcPeerClient.fetch_each
"""The method without the watcher, so that a site learns no ids from the test's own look."""


def _layers_in(model: Any, project: Project) -> Iterator[np.ndarray]:
    for array in model.values():
        # An update has the size of a layer, but no tag.
        if array.dtype.kind == "f" and array.size == project.size and array.any():
            yield array.ravel()
        else:
            yield from _tagged(array.tobytes(), project)


def _tagged(data: bytes, project: Project) -> Iterator[np.ndarray]:
    """Yield the layers in some bytes, at any offset."""
    width = np.dtype(project.dtype).itemsize
    if len(data) < width * project.size:
        return
    for shift in range(width):
        numbers = np.frombuffer(data, project.dtype, (len(data) - shift) // width, shift)
        with np.errstate(all="ignore"):
            starts = np.flatnonzero(np.abs(numbers - TAG[0]) < 1e-4)
            layers = [numbers[start : start + project.size] for start in starts]
            layers = [layer for layer in layers if layer.size == project.size]
            tagged = [layer for layer in layers if np.abs(layer[: TAG.size] - TAG).max() < 1e-4]
        yield from tagged


def _integers(value: Any) -> Iterator[int]:
    if isinstance(value, int):
        yield value
    elif isinstance(value, dict):
        yield from _integers(list(value.items()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _integers(item)
