"""The final model for nodes that were absent when a run ended.

After the last round, the ServerApp asks the nodes to save the final model. An absent node gets
no such message, and Flower delivers none of a run that has ended. So its peer gets the model from
the others:

1. While a client takes part in a run, the folder for its final models has an :class:`AwaitedModel`.
   The client deletes it when it has saved the model.
2. The nodes that have the final model offer it under :func:`.types.final_id`.
3. A thread of the peer, :class:`LateModels`, asks for the models that are still awaited when no
   client is at work on their run any more.
4. If the ServerApp has released the stores, the nodes offer its signature for that too. The peer
   then releases its own store, unless that has private layers which the saved model lacks.

The ServerApp signs the final model, so no other node can replace it. Peers keep it in memory until
they need the room for other runs, and over a restart only with a store. A site that cannot fetch it
in the run saves the mixed model of its slot, until it gets the final one in this way.

The peer asks at once after a restart, otherwise within an hour, and for up to a week. An automatic
peer does so while it runs, and the site's next run starts it. The site must have trained in the run
since its last resume. The file lacks private layers and metrics.

Sites without an open port offer the models of up to four such runs, also after a restart.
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
"""Pause after the start of a peer, in which clients that are at work connect to it again."""
IDLE_S = 300.0
"""How long no client must have been at work on a run before its final model is asked for."""
MAX_PAUSE_S = 1800.0
"""The pause between two attempts begins with ``IDLE_S`` and doubles up to this."""
MAX_AGE_S = 7 * 24 * 3600.0
"""A model is awaited for this long after the node's last message from the ServerApp."""
MAX_ASKED = 8
"""Nodes that are asked in one attempt."""
NO_WAIT = FetchTimeouts(silence_s=5.0, start_s=0.01, ceiling_s=0.01, transfer_s=3600.0)
"""A node either has the final model or is not waited for."""
STOP_S = 10.0
RELEASE = "(release)"
"""Takes the place of the strategy's name when the ServerApp signs that nobody can resume a run."""


def release_id(node: int) -> ModelId:
    """Return the id of an empty model whose :func:`final_metadata` have that signature."""
    return ModelId(0, 1, node, Kind.FINAL)


def signed_text(strategy: str, round: int, digest: str) -> bytes:
    """Return what the ServerApp signs: the facts about a final model that all nodes share."""
    return to_json([strategy, round, digest])


def final_metadata(strategy: str, round: int, signature: bytes) -> dict[str, str]:
    """Return the metadata with which a node offers the final model; see :func:`signed_text`."""
    return {"strategy": strategy, "round": str(round), "signature": signature.hex()}


@dataclass(frozen=True, slots=True)
class AwaitedModel:
    """A file that says that a node has no final model of a run yet, and how to get it.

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
        """Write the file, or replace it. Only this user can read it, since it has the run's key."""
        context = replace(self.context, segment="", first=0, last=0, known={})
        if context.relays:  # when the file is used, nobody is starting any more
            context = replace(context, relays=replace(context.relays, starting=()))
        fields = asdict(replace(self, context=context))
        del fields["context"]["adopted"]  # the run has registered with the peer by now
        text = to_json({"format": AWAITED_MODEL.number, **fields})
        write_atomic(awaited_path(folder, context.training, context.node), [text])

    def info_of(self, model: Model, digest: str) -> ModelInfo:
        """Return the facts that another node has sent about the final model with this digest.

        Raises ``PeerError`` unless the ServerApp has signed them.
        """
        about = raw_metadata_of(model)
        try:
            strategy, round = about["strategy"], int(about["round"])
            key, signature = Ed25519PublicKey.from_public_bytes(self.key), about["signature"]
            key.verify(bytes.fromhex(signature), signed_text(strategy, round, digest))
        except (KeyError, ValueError, InvalidSignature):
            raise PeerError("it is not the model that the ServerApp has signed") from None
        return ModelInfo(strategy, self.run, round, digest, training=self.context.training)


def awaited_path(folder: Path, training: str, node: int) -> Path:
    """Return the path of the :class:`AwaitedModel` of a node and its training."""
    name = hashlib.sha256(f"{node} {training}".encode()).hexdigest()
    return folder / f"{name[:32]}{SUFFIX}"


class LateModels:
    """Gets the awaited models in a folder from other nodes' peers, in a thread.

    Parameters
    ----------
    folder : Path
        The folder for final models. Several peers may share it.
    local : str
        The local address of the own peer.
    last_used : Callable[[str], float]
        :meth:`.Trainings.last_used` of the own peer.
    """

    def __init__(self, folder: Path, local: str, last_used: Callable[[str], float]) -> None:
        self._folder, self._local, self._last_used = folder, local, last_used
        self._began = time.monotonic()
        self._attempts: dict[Path, tuple[float, float]] = {}  # path -> next attempt, pause after it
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
                    self._look_after(path)
                except FileNotFoundError:  # the client has just saved the model
                    continue
                except Exception as error:  # a full disk, for instance; there is another attempt
                    log(WARNING, "gossip peer: no final model for %s: %s", path, one_line(error))

    def _look_after(self, path: Path) -> None:
        """Ask for a model if it is time to, or delete the file if it is too old."""
        now = time.monotonic()
        next_attempt, pause_s = self._attempts.get(path, (now, IDLE_S))
        if now < next_attempt:
            return
        age_s = time.time() - path.stat().st_mtime
        try:
            awaited = AwaitedModel.read(path)
        except PeerError:
            self._attempts[path] = math.inf, pause_s  # warn once; another release may read it
            raise
        if age_s > MAX_AGE_S:
            log(WARNING, "gossip peer: gave up on a final model that no node had: %s", path)
            path.unlink()
            return
        last_used = max(self._last_used(awaited.context.training), now - age_s)
        # A client that was at work before this peer started need not have been idle for long.
        if last_used > max(self._began, now - IDLE_S):
            return
        jitter = 0.5 + SystemRandom().random()
        self._attempts[path] = now + jitter * pause_s, min(2 * pause_s, MAX_PAUSE_S)
        whose = f"of run {awaited.run} for node {awaited.context.node}"
        if self._get(awaited, path, whose):
            path.unlink(missing_ok=True)
        elif pause_s == IDLE_S:  # the first attempt
            until = time.strftime("%Y-%m-%d", time.localtime(time.time() + MAX_AGE_S - age_s))
            text = "gossip peer: no final model %s yet; asking other peers for it until %s"
            log(INFO, text, whose, until)

    def _get(self, awaited: AwaitedModel, path: Path, whose: str) -> bool:
        """Ask some nodes for a model and save it; return whether it is saved."""
        context = awaited.context
        others = [node for node in range(len(context.addresses)) if node != context.node]
        SystemRandom().shuffle(others)
        with connect(self._local, context) as link:
            # The own peer first: the client may have failed before it had saved the model.
            for node in [context.node, *others[:MAX_ASKED]]:
                if self._stopped.is_set():
                    return False
                (model,) = link.fetch([final_id(node)], NO_WAIT)
                if isinstance(model, Missing):
                    continue
                try:
                    info = awaited.info_of(model, content_digest(model))
                except PeerError as error:
                    log(
                        WARNING,
                        "gossip peer: refused a model %s from node %d: %s",
                        whose,
                        node,
                        printable(error),  # also its line breaks
                    )
                    continue
                # The client may have saved it, with its private layers: meanwhile, or unattended.
                if path.exists() and not files_with(self._folder, context.node, info):
                    self._save(model, info, context.node, whose)
                with suppress(PeerError):  # without memory for it, others have to ask elsewhere
                    link.publish(final_id(context.node), model, ())
                with suppress(PeerError):  # the store then stays
                    self._release(link, awaited, node, info)
                return True
        return False

    def _release(self, link: PeerClient, awaited: AwaitedModel, node: int, info: ModelInfo) -> None:
        """Release the own store if ``node`` proves that the ServerApp has asked for that."""
        own = awaited.context.node
        (proof,) = link.fetch([release_id(node)], NO_WAIT)
        if isinstance(proof, Missing) or awaited.info_of(proof, info.digest).strategy != RELEASE:
            return
        link.publish(release_id(own), proof, ())
        if has_whole_model(self._folder, own, info.training, info.round, info.digest):
            connect(self._local, replace(awaited.context, checkpoint=RELEASED)).close()

    def _save(self, model: Model, info: ModelInfo, node: int, whose: str) -> None:
        # Private layers are empty in the models that nodes exchange.
        shared = {name: array for name, array in model.items() if array.shape != (0,)}
        info = replace(info, is_whole=len(shared) == len(model))
        path = save_model(self._folder, node, shared, info)
        without = "" if info.is_whole else ", without its private layers"
        text = "gossip peer: saved the final model %s%s, digest %s: %s"
        log(INFO, text, whose, without, short(info.digest), path)
