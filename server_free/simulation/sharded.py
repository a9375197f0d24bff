"""A Flower ``Grid`` for more nodes than one process can simulate, on all cores or on a Ray cluster.

Each *shard* is a Ray actor that simulates some of the nodes like an :class:`.InProcessGrid`. It
keeps their contexts and their models. After each round, a shard puts the models that others need
into one object in Ray's object store. All shards of a machine read it there without a copy.

``flwr-gossip simulate --ray`` has Ray copy the app to the cluster, without ``runs/`` and the files
in ``.gitignore``. The copy may have at most 512 MiB, so keep data where all machines see them. The
clients' working directory is the app's folder.

Runs of Ray Tune write their folders on the machines that run them. For a report of all, set
``FLWR_GOSSIP_RUNS`` to a folder that all machines see before you start Ray, and run
``flwr-gossip report FOLDER/*`` afterwards. The vectorized simulation needs the argument ``folder``.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import chdir, suppress
from dataclasses import dataclass, replace
from logging import WARNING
from pathlib import Path
from typing import Any, Self

import ray
from flwr.app import Message, UserConfig
from flwr.clientapp import ClientApp

from flwr_gossip.server_free.arrays.models import Model, ReadOnlyModel, raw_metadata_of, signature
from flwr_gossip.server_free.arrays.serialization import ModelBuffer, SharedModel, encoded_bytes
from flwr_gossip.server_free.errors import PlanError, one_line
from flwr_gossip.server_free.flower_internals import unavailable
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer, new_address
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import Answer, ModelId, NotComing, NotReady, Ready
from flwr_gossip.server_free.support.child_imports import without_shadowing
from flwr_gossip.server_free.support.logs import WaitLog, log, sanitize
from flwr_gossip.server_free.support.platforms import machine_bytes

from . import local_ray
from .in_process import FIRST_NODE_ID, InProcessGrid
from .network.networks import Network

KEPT_ROUNDS = 2
"""How many rounds of other shards' models a shard keeps."""

_POLL_S = 0.5
"""Longest time to wait for a reply in one call of ``pull_messages``."""

READING = "reading"
"""Ray's concurrency group in which a shard serves its models, even while its clients run."""

_MAX_ARRIVING = 1_000
"""Limit of the model references queued for a shard. A rarely used shard needs no old models."""

Export = dict[tuple[str, ModelId], tuple[dict[str, Any], dict[str, str]]]
"""(training, model id) -> arrays and metadata of a model that other shards may read."""


@dataclass(frozen=True, slots=True)
class Training:
    """The facts about a training that each shard needs, also after a restart."""

    name: str
    key: bytes
    resumed: int
    run_no: int
    initial: Any  # reference to the initial arrays in the object store
    pinned: Collection[ModelId] = ()


class ShardMailbox(Mailbox):
    """A shard's store of published models, which also caches the models of other shards.

    The models of its own ``nodes`` may take ``max_bytes``. ``ask(training, key, id, reader)`` asks
    another shard for a model.
    """

    def __init__(self, nodes: range, max_bytes: int, ask: Callable[..., Export]) -> None:
        super().__init__(max_bytes, "Use more machines, fewer nodes or a smaller model")
        self._nodes, self._ask = nodes, ask
        self._leaving: Export = {}
        self._arrived: dict[tuple[str, ModelId], SharedModel] = {}

    def put(
        self,
        training: str,
        id: ModelId,
        model: ModelBuffer,
        readers: Collection[int] = (),
        **options: Any,
    ) -> None:
        """Store a model, and queue it for export if nodes of other shards will read it.

        After the last round, any node may read any model.
        """
        super().put(training, id, model, readers, **options)
        is_final = self.trainings.state(training).finished
        if id.round and (is_final or any(reader not in self._nodes for reader in readers)):
            self._leaving |= exported(training, id, model)

    def take_leaving(self) -> Export:
        """Return the models for other shards that were stored since the last call."""
        leaving, self._leaving = self._leaving, {}
        return leaving

    def get(self, training: str, key: bytes, id: ModelId, reader: int, segment: str) -> Answer:
        """Return a model of any shard, or why it is not here."""
        answer = super().get(training, key, id, reader, segment)
        if isinstance(answer, Ready) or id.node < 0 or id.node in self._nodes:
            return answer
        if (training, id) not in self._arrived:
            # Nobody knew that it would be read here. A node may have been absent until now.
            self._add(self._ask(training, key, id, reader))
        if (training, id) not in self._arrived:
            return NotComing("gone", "its shard does not have it")
        state = NotReady(started=True, round=id.round, known_missing={})
        return Ready(self._arrived[training, id], state)

    def receive(self, exports: Iterable[Export]) -> None:
        """Add other shards' models, and evict such models from old rounds or earlier trainings."""
        for export in exports:
            self._add(export)
        rounds = {key: key[1].round for key in self._arrived if key[0] in self._states}
        newest = max(rounds.values(), default=0)
        for key in list(self._arrived):
            if rounds.get(key, 0) <= newest - KEPT_ROUNDS or key not in rounds:
                del self._arrived[key]

    def _add(self, export: Export) -> None:
        for key, (arrays, metadata) in export.items():
            model = ReadOnlyModel(arrays)
            model.metadata = metadata
            specs = signature(model)
            self._arrived[key] = SharedModel(specs, encoded_bytes(specs), model)


def exported(training: str, id: ModelId, model: ModelBuffer) -> Export:
    """Return a model in the form in which it travels between shards."""
    arrays = model.decoded()
    return {(training, id): (dict(arrays), dict(raw_metadata_of(arrays)))}


class Shard:
    """Simulates some of the nodes in a process of its own.

    Parameters
    ----------
    app : tuple
        The ClientApp, and further options of :class:`.InProcessGrid`.
    ends : list of int
        The end of each shard's range of nodes.
    number : int
        The index of this shard in that list.
    address : str
        The address that the clients' peer has in all shards.
    """

    def __init__(
        self, app: tuple[ClientApp, dict[str, Any]], ends: list[int], number: int, address: str
    ) -> None:
        client_app, options = app
        self._ends = ends
        self._grid = InProcessGrid(client_app, ends[-1], progress=False, **options)
        nodes = range(ends[number - 1] if number else 0, ends[number])
        self._mailbox = ShardMailbox(nodes, machine_bytes(), self._ask)
        self._peer = InProcessPeer(mailbox=self._mailbox, address=address).start()
        self._training = ""
        self._key = b""  # of its run, which changes if the model takes another form
        self._shards: Any = None

    def machine(self) -> str:
        """Return the host name. ``ShardedGrid`` calls this to learn that the shard has started."""
        return socket.gethostname()

    def play(
        self,
        training: Training | None,
        messages: Sequence[Message],
        references: Sequence[Any],
    ) -> tuple[list[Message], Export]:
        """Run the clients; return their replies, and the models for other shards.

        The first reference is to the list of all shards, and the others are to their exports. An
        export is skipped if its machine is gone.
        """
        self._shards, *arriving = references
        if training and (training.name, training.key) != (self._training, self._key):
            if self._training not in ("", training.name):
                self._mailbox.trainings.close(self._training)
            self._training, self._key = training.name, training.key
            self._peer.open(training.name, training.key, training.resumed, training.run_no)
            self._peer.put_initial(training.name, ray.get(training.initial))
        if training:
            self._peer.pin(training.name, training.pinned)
        exports = []
        for reference in arriving:
            with suppress(ray.exceptions.RayError):
                exports.append(ray.get(reference))
        self._mailbox.receive(exports)
        replies = [self._grid.call(message) for message in messages]
        return replies, self._mailbox.take_leaving()

    def _ask(self, training: str, key: bytes, id: ModelId, reader: int) -> Export:
        """Return a model of another shard; the result is empty if it is not there."""
        try:
            shard = ray.get(self._shards)[bisect_right(self._ends, id.node)]
            if shard is None:
                return {}
            read = shard.read.options(concurrency_group=READING)
            export: Export = ray.get(read.remote(training, key, id, reader))
            return export
        except ray.exceptions.RayError:  # it has died
            return {}

    def read(self, training: str, key: bytes, id: ModelId, reader: int) -> Export:
        """Serve a model to another shard, possibly while this shard's clients are running."""
        answer = Mailbox.get(self._mailbox, training, key, id, reader, "")
        return exported(training, id, answer.model) if isinstance(answer, Ready) else {}


@dataclass(slots=True)
class _Worker:
    """The driver's handle on a shard. The driver is the process that runs the ServerApp.

    Attributes
    ----------
    actor : ray.actor.ActorHandle
        Its process.
    started : ray.ObjectRef, optional
        Becomes ready when the process has started; None once that was noticed.
    arriving : deque
        References to the models of other shards that it has not got yet.
    """

    actor: Any
    started: Any
    arriving: deque[Any]


class ShardedGrid(InProcessGrid):
    """Runs an unchanged ClientApp for many virtual nodes on all cores, or on a Ray cluster.

    It gives the same numbers as an :class:`.InProcessGrid`. Ray starts by itself on this machine.
    To use a cluster, set the environment variable ``RAY_ADDRESS``, or call ``ray.init`` first.

    Parameters
    ----------
    client_app, num_nodes, run_config, node_config, progress, network, max_seconds
        As in :class:`.InProcessGrid`.
    shards : int, optional
        Number of processes. Default: one for each core of the cluster, but at most ``num_nodes``.
    cpus_per_shard, gpus_per_shard : float
        Cores and GPUs that Ray reserves for each of them. Several shards can share a GPU: 0.25.

    Notes
    -----
    It needs ``flwr-gossip[simulation]``, and pays if the training takes most of the time.
    Teleportation with few active nodes gets slower, because its rounds are too short to share out.

    If a shard dies, for instance for lack of memory, its nodes count as missing until a new process
    has taken its place. What they kept in their contexts is lost.
    """

    def __init__(
        self,
        client_app: ClientApp,
        num_nodes: int,
        *,
        shards: int | None = None,
        cpus_per_shard: float = 1,
        gpus_per_shard: float = 0,
        run_config: UserConfig | None = None,
        node_config: Callable[[int], dict[str, Any]] | None = None,
        progress: bool | None = None,
        network: Network | None = None,
        max_seconds: float | None = None,
    ) -> None:
        super().__init__(
            client_app,
            num_nodes,
            run_config=run_config,
            progress=progress,
            network=network,
            max_seconds=max_seconds,
        )
        start_ray()
        num_shards = _num_shards(shards, self.num_nodes, cpus_per_shard, gpus_per_shard)
        self.peer = _Peer()
        options = {"run_config": run_config, "node_config": node_config}
        try:
            self._app = ray.put((client_app, options))
        except TypeError as error:
            reason = one_line(error.__cause__ or error)
            raise PlanError(
                f"the ClientApp cannot be sent to other processes: {reason}. Create such objects "
                "inside its functions."
            ) from None
        self._kind = ray.remote(
            num_cpus=cpus_per_shard,
            num_gpus=gpus_per_shard,
            scheduling_strategy="SPREAD",
            concurrency_groups={READING: 1},
        )(Shard)
        self._ends = [shard * self.num_nodes // num_shards for shard in range(1, num_shards + 1)]
        self._workers = [self._start(number) for number in range(num_shards)]
        # By the reference to the replies.
        self._calls: dict[Any, tuple[_Worker, list[Message]]] = {}
        self._replies: dict[str, Message] = {}
        self._wait_for_shards()

    def shared_peer(self) -> _Peer:
        """Return the peer of all nodes, for the strategies of this package."""
        return self.peer

    def close(self) -> None:
        """End the shards."""
        for worker in self._workers:
            ray.kill(worker.actor)
        super().close()

    def _push(self, messages: Iterable[Message]) -> list[str]:
        with self._only_worker:
            return self._send(messages)

    def _send(self, messages: Iterable[Message]) -> list[str]:
        """Send the messages to the shards of their nodes."""
        by_shard: dict[int, list[Message]] = {}
        ids = []
        for message in messages:
            ids.append(message.metadata.message_id)
            shard = bisect_right(self._ends, message.metadata.dst_node_id - FIRST_NODE_ID)
            by_shard.setdefault(shard, []).append(message)
        exports = []
        for shard, batch in by_shard.items():
            worker = self._workers[shard]
            if worker.started and ray.wait([worker.started], timeout=0)[0]:
                worker.started = None
                self._share_actors()
            if worker.started:
                self._refuse(batch, "its shard is starting again")
                continue
            references = [self._actors, *worker.arriving]
            worker.arriving.clear()
            play = worker.actor.play.options(num_returns=2)
            replies, export = play.remote(self.peer.training, batch, references)
            self._calls[replies] = worker, batch
            exports.append((worker, export))
        # Queue the exports only after all calls have started, or a shard would wait for the models
        # of this round.
        for worker in self._workers:
            worker.arriving += [export for owner, export in exports if owner is not worker]
        return ids

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that are ready; wait up to half a second for the first one."""
        if ids is None:
            sent = (message for _, messages in self._calls.values() for message in messages)
            ids = [*self._replies, *(message.metadata.message_id for message in sent)]
        if ids and not any(identifier in self._replies for identifier in ids):
            with self._only_worker:
                self._receive()
        return [self._replies.pop(i) for i in ids if i in self._replies]

    def _wait(self, ids: list[str], timeout: float | None) -> None:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while not all(i in self._replies for i in ids) and time.monotonic() < deadline:
            with self._only_worker:
                if not all(i in self._replies for i in ids):  # another thread may have got them
                    self._receive()

    def _receive(self) -> None:
        """Take the replies of the shards that have answered by now."""
        if not self._calls:
            return
        calls = list(self._calls)
        ready, _ = ray.wait(calls, timeout=_POLL_S)
        if ready:
            ready, _ = ray.wait(calls, num_returns=len(calls), timeout=0)
        for reference in ready:
            worker, messages = self._calls.pop(reference)
            try:
                replies = ray.get(reference)
            except ray.exceptions.RayTaskError:
                raise  # the shard lives, and a new one would raise the same
            except ray.exceptions.RayError as error:  # such as that of Ray's memory monitor
                self._replace(worker, error)
                self._refuse(messages, "its shard has died")
                continue
            for reply in replies:
                self._replies[reply.metadata.reply_to_message_id] = reply

    def _refuse(self, messages: Iterable[Message], reason: str) -> None:
        """Reply with an error to messages that cannot be delivered."""
        for message in messages:
            self._replies[message.metadata.message_id] = unavailable(message, reason)

    def _start(self, number: int) -> _Worker:
        """Start the process of a shard."""
        actor = self._kind.remote(self._app, self._ends, number, self.peer.address)
        return _Worker(actor, actor.machine.remote(), deque(maxlen=_MAX_ARRIVING))

    def _replace(self, worker: _Worker, error: Exception) -> None:
        """Restart a dead shard, unless it has been replaced already."""
        if worker in self._workers:
            number = self._workers.index(worker)
            text = "Shard %d has died, and starts again: %s"
            log(WARNING, text, number, sanitize(one_line(error), 300))
            ray.kill(worker.actor)  # in case it still holds its cores
            self._workers[number] = self._start(number)
            self._share_actors()

    def _share_actors(self) -> None:
        """Publish the shards' actor handles. A shard that is starting cannot answer, so is None."""
        actors = [None if worker.started else worker.actor for worker in self._workers]
        self._actors = ray.put(actors)

    def _wait_for_shards(self) -> None:
        """Wait until all shards have started; raise ``PlanError`` if one cannot."""
        waiting = WaitLog()
        while references := [worker.started for worker in self._workers if worker.started]:
            ready, _ = ray.wait(references, timeout=1.0)
            for worker in self._workers:
                if worker.started in ready:
                    try:
                        ray.get(worker.started)
                    except ray.exceptions.RayError as error:
                        self.close()
                        raise PlanError(
                            f"a shard cannot start: {one_line(error)}. Every machine of the "
                            "cluster needs flwr-gossip and the packages that the app imports."
                        ) from error
                    worker.started = None
            waiting.update(f"still waiting for {len(references)} of {len(self._workers)} shards")
        self._share_actors()


class _Peer:
    """The ServerApp's view of the shards' peers: it only records the training for the shards.

    Each shard stores the models of its own nodes.
    """

    def __init__(self) -> None:
        self.address = self.local_address = new_address()
        self.max_bytes = int(ray.cluster_resources()["memory"])
        self.training: Training | None = None
        self._opened = ("", b"", 0, 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.training = None

    def open(self, training: str, key: bytes, resumed: int = 0, run_no: int = 0) -> None:
        """Register a training with the key of its run."""
        self._opened = training, key, resumed, run_no

    def put_initial(self, training: str, model: Model) -> None:
        """Give all shards the initial arrays with their next messages."""
        self.training = Training(*self._opened, ray.put(dict(model)))

    def pin(self, training: str, ids: Collection[ModelId]) -> None:
        """Record which old models the shards must keep. They learn it with their next messages."""
        self.training = self.training and replace(self.training, pinned=ids)


def start_ray(app_folder: Path | None = None, **options: Any) -> None:
    """Connect to the cluster of ``RAY_ADDRESS``, or start Ray on this machine; once per process.

    The shards work in the ``app_folder``. On a cluster they get a copy, without its runs and the
    files in its ``.gitignore``; ``PlanError`` is raised if that fails. The ``options`` are those
    with which ``ray.init`` finds or starts Ray, such as ``address`` and ``num_cpus``.
    """
    if ray.is_initialized():
        return
    if app_folder is None:
        _init_ray(without_shadowing(sys.path), {}, options)
        return
    folder = str(app_folder.resolve())
    if local_ray.is_local(options):
        in_place = {"worker_process_setup_hook": lambda: os.chdir(folder)}
        paths = without_shadowing([folder, *sys.path])
        # Ray puts the current folder first in its workers' path, which must not undo this order.
        with chdir(next(filter(os.path.isdir, paths)) if os.getcwd() == folder else os.curdir):
            _init_ray(paths, in_place, options)
        if len(ray.nodes()) == 1:
            return
        ray.shutdown()  # it has found a cluster that was started on this machine
    try:
        _init_ray(sys.path, {"working_dir": folder, "excludes": ["/runs/"]}, options)
    except ray.exceptions.RuntimeEnvSetupError as error:
        ray.shutdown()
        raise PlanError(
            f"Ray cannot copy {folder} to the cluster: {sanitize(one_line(error), 500)} It copies "
            "at most 512 MiB: list large files in .gitignore, and keep data where all machines see "
            "it."
        ) from None


def _init_ray(paths: Sequence[str], environment: dict[str, Any], options: dict[str, Any]) -> None:
    # The app may come from a folder that only this process has in its search path.
    environment = {"env_vars": {"PYTHONPATH": os.pathsep.join(paths)}, **environment}
    local_ray.connect(options, environment)


def _num_shards(requested: int | None, num_nodes: int, cpus: float, gpus: float) -> int:
    """Return the number of shards; raise ``PlanError`` if the cluster cannot hold them."""
    pool = ray.cluster_resources()
    limits = {"CPU": (pool.get("CPU", 0), cpus), "GPU": (pool.get("GPU", 0), gpus)}
    capacity = min((int(have / need) for have, need in limits.values() if need), default=num_nodes)
    if requested is None:
        requested = min(capacity, num_nodes)
    if not 1 <= requested <= min(capacity, num_nodes):
        raise PlanError(
            f"shards must be between 1 and {min(capacity, num_nodes)}, got {requested}: there are "
            f"{num_nodes} nodes, and Ray has {pool.get('CPU', 0):g} cores and "
            f"{pool.get('GPU', 0):g} GPUs, of which each shard takes {cpus:g} and {gpus:g}."
        )
    return requested
