"""Fetches the final model from other peers for a node that was absent when its run ended.

After the last round, the ServerApp asks the nodes to save the final model. An absent node misses
that message, and Flower delivers none after a run has ended. So its peer polls the other peers:

1. While a client takes part in a run, its folder for final models has a marker file,
   :class:`AwaitedModel`. The client deletes the marker once it has saved the model.
2. The nodes that have the final model publish it under :func:`.types.final_id`.
3. Once no client works on a marker's run, a thread of the peer (:class:`LateModels`) polls for the
   model, with exponential backoff.
4. If the ServerApp has *released* the stores (the peers' on-disk checkpoints) for deletion, the
   nodes also publish its signed release. The peer then releases its own store, unless the store has
   private layers that the saved model lacks.

The ServerApp signs the final model, so no node can forge it. Peers keep it in memory until other
runs need the space, and across a restart only with a store. A site that cannot fetch it during the
run saves its slot's mixed model, until polling yields the final one.

The peer polls at once after a restart, otherwise within an hour, and for up to a week. The site
must have trained in the run since its last resume. The saved model lacks private layers and
metrics.

Sites without an open port serve the models of up to four such runs, even after a restart.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from logging import INFO, WARNING
from pathlib import Path
from secrets import SystemRandom
from threading import Event, Thread

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from flwr_gossip.server_free.arrays.models import Model, content_digest, raw_metadata_of, short
from flwr_gossip.server_free.errors import PeerError, one_line
from flwr_gossip.server_free.files import to_json, write_atomic
from flwr_gossip.server_free.migrations.formats import AWAITED_MODEL
from flwr_gossip.server_free.runs.saved_models import (
    ModelInfo,
    files_with,
    has_whole_model,
    save_model,
)
from flwr_gossip.server_free.support.logs import log, printable

from .client.connect import PeerClient, connect
from .types import RELEASED, FetchTimeouts, Kind, Missing, ModelId, RunContext, final_id

SUFFIX = ".awaited"
FIRST_S = 5.0
"""The wait before each scan for markers. After a restart, it lets working clients reconnect."""
IDLE_S = 300.0
"""How long a run must have had no working client before the peer polls for its final model."""
MAX_PAUSE_S = 1800.0
"""The backoff between attempts starts at ``IDLE_S`` and doubles up to this limit."""
MAX_AGE_S = 7 * 24 * 3600.0
"""A model is awaited for this long after the node's last message from the ServerApp."""
MAX_ASKED = 8
"""The maximum number of other nodes to ask in one attempt."""
NO_WAIT = FetchTimeouts(silence_s=5.0, start_s=0.01, ceiling_s=0.01, transfer_s=3600.0)
"""Timeouts that skip a node unless it already has the final model."""
STOP_S = 10.0
RELEASE = "(release)"
"""Replaces the strategy's name in the signed text of a release, after which nobody can resume."""


def release_id(node: int) -> ModelId:
    """Return the id of an empty model whose metadata hold the ServerApp's signed release."""
    return ModelId(0, 1, node, Kind.FINAL)


def signed_text(strategy: str, round: int, digest: str) -> bytes:
    """Return the description of a final model that the ServerApp signs, the same for all nodes."""
    return to_json([strategy, round, digest])


def final_metadata(strategy: str, round: int, signature: bytes) -> dict[str, str]:
    """Return the metadata with which a node offers the final model; see :func:`signed_text`."""
    return {"strategy": strategy, "round": str(round), "signature": signature.hex()}


@dataclass(frozen=True, slots=True)
class AwaitedModel:
    """A marker file which says that a node still lacks a run's final model, and how to fetch it.

    Parameters
    ----------
    context : RunContext
        The role of the node in the run, with the addresses of the others and the run's key.
    run : str
        Flower's id of the run.
    key : bytes
        The public key with which the ServerApp signs the model.
    """

    context: RunContext
    run: str
    key: bytes

    @staticmethod
    def read(path: Path) -> AwaitedModel:
        """Return the content of a file; raises ``PeerError`` if this release cannot read it."""
        try:
            fields = msgspec.json.decode(path.read_bytes(), type=dict)
            fields = AWAITED_MODEL.upgrade(fields, fields.get("format"), "it")
            return msgspec.convert(fields, AwaitedModel, str_keys=True)
        except msgspec.MsgspecError as error:
            raise PeerError(f"it cannot be read: {error}") from None

    def write(self, folder: Path) -> None:
        """Write or replace the marker. Only this user can read it, since it has the run's key."""
        context = replace(self.context, segment="", first=0, last=0, known={})
        if context.relays:  # no node will still be starting when the marker is used
            context = replace(context, relays=replace(context.relays, starting=()))
        fields = asdict(replace(self, context=context))
        only_for_training = ("kept_round", "first_run_no", "void", "dropped_order", "may_repeat")
        for name in only_for_training:
            del fields["context"][name]
        text = to_json({"format": AWAITED_MODEL.number, **fields})
        write_atomic(awaited_path(folder, context.training, context.node), [text])

    def info_of(self, model: Model, digest: str) -> ModelInfo:
        """Verify and return the metadata of a final model that another node has sent.

        Raises ``PeerError`` unless the ServerApp has signed the metadata together with ``digest``.
        """
        metadata = raw_metadata_of(model)
        try:
            strategy, round = metadata["strategy"], int(metadata["round"])
            key, signature = Ed25519PublicKey.from_public_bytes(self.key), metadata["signature"]
            key.verify(bytes.fromhex(signature), signed_text(strategy, round, digest))
        except (KeyError, ValueError, InvalidSignature):
            raise PeerError("it is not the model that the ServerApp has signed") from None
        return ModelInfo(strategy, self.run, round, digest, training=self.context.training)


def awaited_path(folder: Path, training: str, node: int) -> Path:
    """Return the path of the :class:`AwaitedModel` of a node and its training."""
    name = hashlib.sha256(f"{node} {training}".encode()).hexdigest()
    return folder / f"{name[:32]}{SUFFIX}"


class LateModels:
    """A background thread of a peer that polls other peers for the awaited models in a folder.

    Parameters
    ----------
    folder : Path
        The folder for final models. Several peers may share it.
    local : str
        The address at which clients on this machine reach the peer.
    last_used : Callable[[str], float]
        Returns the monotonic time at which a run last changed at this peer, or infinity while a
        client works on it (:meth:`.Trainings.last_used`).
    """

    def __init__(self, folder: Path, local: str, last_used: Callable[[str], float]) -> None:
        self._folder, self._local, self._last_used = folder, local, last_used
        self._started_at = time.monotonic()
        self._attempts: dict[Path, tuple[float, float]] = {}  # path -> next attempt, backoff
        self._stopped = Event()
        self._thread = Thread(target=self._run, name="late-models", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread. If it is receiving a model, wait for ``STOP_S`` at most."""
        self._stopped.set()
        self._thread.join(STOP_S)

    def _run(self) -> None:
        while not self._stopped.wait(FIRST_S):
            for path in self._folder.glob(f"*{SUFFIX}"):
                try:
                    self._poll(path)
                except FileNotFoundError:  # the client has just saved the model
                    continue
                except Exception as error:  # a full disk, for instance; it is retried later
                    log(WARNING, "gossip peer: no final model for %s: %s", path, one_line(error))

    def _poll(self, path: Path) -> None:
        """Try to fetch a marker's model if an attempt is due, or delete an expired marker."""
        now = time.monotonic()
        next_attempt, backoff_s = self._attempts.get(path, (now, IDLE_S))
        if now < next_attempt:
            return
        age_s = time.time() - path.stat().st_mtime
        try:
            awaited = AwaitedModel.read(path)
        except PeerError:
            self._attempts[path] = math.inf, backoff_s  # warn once; another release may read it
            raise
        if age_s > MAX_AGE_S:
            log(WARNING, "gossip peer: gave up on a final model that no node had: %s", path)
            path.unlink()
            return
        last_used = max(self._last_used(awaited.context.training), now - age_s)
        # Skip a recently used run. Use before this peer started does not count, so that a restarted
        # peer polls at once.
        if last_used > max(self._started_at, now - IDLE_S):
            return
        jitter = 0.5 + SystemRandom().random()
        self._attempts[path] = now + jitter * backoff_s, min(2 * backoff_s, MAX_PAUSE_S)
        label = f"of run {awaited.run} for node {awaited.context.node}"
        if self._fetch_and_save(awaited, path, label):
            path.unlink(missing_ok=True)
        elif backoff_s == IDLE_S:  # the first attempt
            until = time.strftime("%Y-%m-%d", time.localtime(time.time() + MAX_AGE_S - age_s))
            template = "gossip peer: no final model %s yet; asking other peers for it until %s"
            log(INFO, template, label, until)

    def _fetch_and_save(self, awaited: AwaitedModel, path: Path, label: str) -> bool:
        """Fetch the final model from a random sample of nodes; return whether it is saved now."""
        context = awaited.context
        other_nodes = [node for node in range(len(context.addresses)) if node != context.node]
        SystemRandom().shuffle(other_nodes)
        with connect(self._local, context) as peer_client:
            # Try the local peer first: the client may have crashed before saving the model.
            for node in [context.node, *other_nodes[:MAX_ASKED]]:
                if self._stopped.is_set():
                    return False
                (model,) = peer_client.fetch([final_id(node)], NO_WAIT)
                if isinstance(model, Missing):
                    continue
                try:
                    info = awaited.info_of(model, content_digest(model))
                except PeerError as error:
                    log(
                        WARNING,
                        "gossip peer: refused a model %s from node %d: %s",
                        label,
                        node,
                        printable(error),  # escapes line breaks too
                    )
                    continue
                # Do not replace a copy that the client has saved with its private layers, either
                # just now or earlier while the ServerApp was silent.
                if path.exists() and not files_with(self._folder, context.node, info):
                    self._save(model, info, context.node, label)
                with suppress(PeerError):  # if memory is short, other nodes must ask elsewhere
                    peer_client.publish(final_id(context.node), model, ())
                with suppress(PeerError):  # on failure, the store is kept
                    self._release(peer_client, awaited, node, info)
                return True
        return False

    def _release(
        self, peer_client: PeerClient, awaited: AwaitedModel, node: int, info: ModelInfo
    ) -> None:
        """Release the local store if ``node`` has the ServerApp's signed release."""
        local_node = awaited.context.node
        (proof,) = peer_client.fetch([release_id(node)], NO_WAIT)
        if isinstance(proof, Missing) or awaited.info_of(proof, info.digest).strategy != RELEASE:
            return
        peer_client.publish(release_id(local_node), proof, ())
        # Keep the store unless the saved model has this node's private layers.
        if has_whole_model(self._folder, local_node, info.training, info.round, info.digest):
            connect(self._local, replace(awaited.context, checkpoint=RELEASED)).close()

    def _save(self, model: Model, info: ModelInfo, node: int, label: str) -> None:
        # Private layers are empty in the models that nodes exchange.
        shared = {name: array for name, array in model.items() if array.shape != (0,)}
        info = replace(info, is_whole=len(shared) == len(model))
        path = save_model(self._folder, node, shared, info)
        suffix = "" if info.is_whole else ", without its private layers"
        template = "gossip peer: saved the final model %s%s, digest %s: %s"
        log(INFO, template, label, suffix, short(info.digest), path)
