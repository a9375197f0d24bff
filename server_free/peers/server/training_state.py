"""A peer's in-memory state of one training: its models, their readers, and the local clients.

A *training* is a run together with the runs that resume it. This module garbage-collects models
that no reader needs, and decides whether a reader gets a model, should wait, or should give up. The
caller, :class:`.Mailbox`, does the locking and the disk access.

A client is *attached* while it works on an order. In an all-reduce, nodes publish *parts* of their
models, and *sums* (``SUM_KINDS``): partial or full averages of parts (``AVERAGE``), a tree's retry
notices (``NEXT_STEP``) and secure aggregation's messages (``MASKED``). A *kept* model was published
with ``keep``, and stays for two segments unless it is released earlier.

``MIXED`` models are averaged into the global model, ``MEAN``. ``ORDERED`` is a model that the
ServerApp's orders name, and ``BESIDE`` its extra records. Round 0 holds what outlasts rounds, such
as the initial and ``FINAL`` models.
"""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from flwr_gossip.server_free.arrays.serialization import EncodedModel, ModelBuffer, encode
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.inventory import to_inventory
from flwr_gossip.server_free.peers.types import (
    SECOND_MIXING,
    SUM_KINDS,
    Answer,
    Kind,
    ModelId,
    NotComing,
    NotReady,
    Ready,
)
from flwr_gossip.server_free.sites.membership import NO_MEMBERS, Membership


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model as it is written to disk, with everything needed to serve it after a restart."""

    id: ModelId
    model: EncodedModel
    readers: frozenset[int]
    keep: bool
    segment_no: int


KEPT_ROUNDS = 2
"""Number of newest rounds whose models stay, even if all readers have them."""
KEPT_SEGMENTS = 2
"""Number of latest segments whose readers are waited for."""
RETRY_ROUNDS = 64
RETRY_BYTES = 64 << 20
"""Limits for delivered models that are kept only because a reader may ask for them again.
In a directed graph, a holder gets many rounds ahead of a reader that has to redial."""

_DROPPED_ON_RESUME = (Kind.FINAL, Kind.MASKED)

_AVERAGES = (Kind.AVERAGE, Kind.MIXED, Kind.MEAN, Kind.ORDERED, Kind.BESIDE, Kind.NEXT_STEP)

_DIRECTED = (Kind.ORDERED, Kind.BESIDE, Kind.SEALED, Kind.TRAINED, Kind.START)
"""These expire after two newer models of orders: a node that only evaluates begins no segment."""

_REPLACEABLE = (Kind.ACCOUNT, Kind.STATE, Kind.UPDATE, Kind.INITIAL_PART)
"""The kinds that a client overwrites by publishing under the same id again."""


@dataclass(slots=True)
class _Entry:
    """A stored model, and the readers for which it is kept."""

    model: ModelBuffer
    readers: set[int]  # the readers that have not fetched it yet
    segment_no: int
    keep: bool
    order_no: int  # the version of the member list when it was published
    of_this_run: bool = True  # a model of an earlier run may be replaced
    retry_until: dict[int, float] = field(default_factory=dict)  # reader -> monotonic time
    was_read: bool = False
    freed_in: str | None = None  # the segment in which a sum was emptied; "" outside one

    def is_freed_for(self, segment: str) -> bool:
        """Return whether the model is gone in ``segment``. A later segment publishes it again."""
        if self.freed_in is None:
            return False
        return not segment or self.freed_in in ("", segment)


@dataclass(frozen=True, slots=True)
class FailedClient:
    """A client has failed: no more models of rounds up to ``until`` will come from its node."""

    until: int
    reason: str


@dataclass(slots=True)
class _Node:
    """The state of one node, as its clients have reported it to this peer."""

    attachments: dict[int, int] = field(default_factory=dict)  # number -> its last round
    segment: str = ""  # the node's latest segment
    first: int = 0  # first round of its latest segment; nothing older will be published
    newest: int = 0  # newest round it has published
    gone: FailedClient | None = None
    failed_reader: FailedClient | None = None  # if its latest client only read, and failed
    waiting: set[int] = field(default_factory=set)  # attachments whose clients wait for models
    last_seen_at: float = 0.0  # monotonic time of the last call by one of its clients

    def state(self, known_missing: Mapping[int, str]) -> NotReady:
        """Return the status for the heartbeats of a reader that waits for this node."""
        started = bool(self.attachments)
        waiting = started and self.waiting >= self.attachments.keys()
        working_s = time.monotonic() - self.last_seen_at if started and not waiting else 0.0
        return NotReady(started, self.newest, known_missing, waiting, working_s)


class MissingReports:
    """The nodes that this peer considers missing in one training; its only record of them.

    A node is missing from the moment when a client of this peer reports it, until it shows a sign
    of life: its client attaches here, publishes or requests a model, or a client of this peer
    learns from the node's own peer that it is at work.

    - The next heartbeat notifies all readers that wait here for a model of the same segment. So a
      dead node costs one timeout instead of one for each of its neighbours.
    - Models are not kept for a missing reader.

    A new segment starts with no missing nodes, since the ServerApp asks them to join again. The
    previous segment's reports remain for one more segment, for readers that are late.
    """

    def __init__(self) -> None:
        self._reasons: dict[str, dict[int, str]] = {}  # segment -> node -> reason
        self._not_reading: set[int] = set()  # reported since the latest segment began

    def report(self, segment: str, missing: Mapping[int, str]) -> None:
        """Add missing nodes; ``segment`` is "" for a client that only reads."""
        if segment:  # the first reason is kept: later ones are often only its consequences
            self._reasons[segment] = {**missing, **self._reasons.get(segment, {})}
        self._not_reading.update(missing)

    def mark_reachable(self, nodes: Iterable[int]) -> None:
        """Withdraw the reports about nodes that have shown a sign of life."""
        for node in nodes:
            self._not_reading.discard(node)
            for missing in self._reasons.values():
                missing.pop(node, None)

    def begin_segment(self, recent: Collection[str]) -> None:
        """Expect all nodes to read again, and keep only the reports of the ``recent`` segments."""
        self._not_reading.clear()
        self._reasons = {name: self._reasons[name] for name in recent if name in self._reasons}

    def reasons(self, segment: str) -> Mapping[int, str]:
        """Return node -> reason for the nodes missing in ``segment``."""
        return dict(self._reasons.get(segment, ()))

    def may_still_read(self, node: int) -> bool:
        """Return whether models are kept for ``node``."""
        return node not in self._not_reading


@dataclass(slots=True)
class TrainingState:
    """The state of one training in one peer.

    ``segment_no`` counts the segments that began here, and ``recent`` has the names of the last
    ``KEPT_SEGMENTS`` of them. ``resumed`` is the last round of an earlier run that the current run
    continues from, or 0, and ``run_no`` the number of runs before it. ``checkpoint`` is the round
    from which a later run may continue, or -1. ``is_loaded`` is False if the store has models that
    are not in memory.
    """

    key: bytes
    addresses: tuple[str, ...] = ()
    members: Membership = NO_MEMBERS
    nbytes: int = 0
    finished: bool = False
    resumed: int = 0
    run_no: int = 0
    checkpoint: int = -1
    num_slots: int = 0  # from the first run that stated it; see :meth:`.Store.models`
    tickets: tuple[bytes, ...] = field(default=(), repr=False)  # for the relays
    is_loaded: bool = True
    segment_no: int = 0
    recent: list[str] = field(default_factory=list)
    used_at: float = field(default_factory=time.monotonic)  # when something last changed
    missing: MissingReports = field(default_factory=MissingReports)
    _rounds: dict[int, dict[ModelId, _Entry]] = field(default_factory=dict)
    _pinned: dict[ModelId, _Entry] = field(default_factory=dict)
    _nodes: defaultdict[int, _Node] = field(default_factory=lambda: defaultdict(_Node))
    _requested: dict[int, int] = field(default_factory=dict)  # reader -> newest round requested
    # Node -> the round of the all-reduce part that it last published or requested here.
    _part_rounds: dict[int, int] = field(default_factory=dict)
    _trained_round: int = 0  # the newest round in which a node has kept a model for a masked sum
    repeat_round: int = 0  # the running segment may begin again from the models of this round
    _only_reading: dict[int, int] = field(default_factory=dict)  # attachment -> node, no segment

    def rekey(self, key: bytes, resumed: int, run_no: int, kept_round: int = 0) -> list[ModelId]:
        """Continue as run ``run_no`` after round ``resumed``; return the ids of the dropped models.

        Models of rounds after both ``resumed`` and ``kept_round`` are dropped, because the new run
        trains these rounds again. The other models stay readable, and the new run may replace them.
        The state of clients, readers and missing nodes belongs to the old run and is cleared.

        Raises ``PeerError`` if the run comes from an outdated copy of the checkpoint, since it
        would drop the models that the newest checkpoint needs.
        """
        if resumed < self.checkpoint:
            raise PeerError(
                f"the checkpoint ends with round {resumed}, but its run went on to round "
                f"{self.checkpoint} or further. Resume from the newest copy of the checkpoint"
            )
        self.key, self.finished, self.resumed, self.run_no = key, False, resumed, run_no
        self.members = NO_MEMBERS  # the new run counts its versions from the start
        dropped = self.drop(
            lambda id: id.round > max(resumed, kept_round) or id.kind in _DROPPED_ON_RESUME
        )
        dropped += self.drop(lambda id: self._rounds[id.round][id].freed_in is not None)
        for round, entries in self._rounds.items():
            for entry in entries.values() if round > resumed else ():
                entry.keep = True  # any reader may have died before it was done with the model
        for entry in self._all_entries():
            entry.of_this_run, entry.order_no = False, 0
            entry.readers.clear()
            entry.retry_until.clear()
            entry.segment_no = self.segment_no
        for node in self._nodes.values():
            node.gone, node.first, node.newest = None, 0, 0
            node.failed_reader = None
            node.attachments.clear()
            node.waiting.clear()
        self._requested.clear()
        self._part_rounds.clear()
        self._trained_round = 0
        self._only_reading.clear()
        self.missing = MissingReports()
        return dropped

    def drop_averages(self, order_no: int) -> list[ModelId]:
        """Drop the averages of a repeated order, which may lack models; return their ids."""

        def is_of_order(id: ModelId) -> bool:
            return 0 < order_no <= self._rounds[id.round][id].order_no

        return self.drop(lambda id: id.kind in _AVERAGES and is_of_order(id))

    @property
    def checkpointed(self) -> bool:
        """True if a later run may resume this training."""
        return self.checkpoint >= 0

    @property
    def attached(self) -> bool:
        """True if a client is at work on this training."""
        return bool(self._only_reading) or any(n.attachments for n in self._nodes.values())

    # ----- the nodes' clients

    def attach(self, node: int, segment: str, attachment: int, first: int, last: int) -> bool:
        """Record that ``node``'s client works on ``segment``, so the node is not gone any more.

        Returns True if this is the first client here that works on this segment. A client that only
        reads, as in an evaluation, has no segment. Its own run waits for such a client only in a
        secure sum, but other runs have to wait until its SuperNode is free again.
        """
        state = self._nodes[node]
        state.failed_reader = None
        if not segment:
            self._only_reading[attachment] = node
            return False
        state.attachments[attachment] = last
        state.last_seen_at = time.monotonic()
        state.segment = segment
        state.first = max(state.first, first)
        state.gone = None
        self.missing.mark_reachable([node])
        if segment in self.recent:
            return False
        self.segment_no += 1
        self.recent = [*self.recent, segment][-KEPT_SEGMENTS:]
        self.missing.begin_segment(self.recent)
        self.drop(lambda id: id.kind == Kind.INITIAL_PART)
        # Readers of segments before the last two have moved on or are dead. Without this, a dead
        # reader that nobody has reported would keep models here forever.
        for entry in self._all_entries():
            if entry.segment_no <= self.segment_no - KEPT_SEGMENTS:
                entry.readers.clear()
                entry.keep = False
        return True

    def detach(self, node: int, attachment: int, failure: str | None) -> None:
        """Record that a client has ended, and with a ``failure`` that its node is gone.

        The node is gone only for the rounds of this segment, because it may be back in a later one.
        It is not gone if another of its clients is attached: a new client may have started before
        the old client's end was noticed.
        """
        state = self._nodes[node]
        if self._only_reading.pop(attachment, None) is not None and failure is not None:
            state.failed_reader = FailedClient(state.newest, failure)
        last = state.attachments.pop(attachment, None)
        state.waiting.discard(attachment)
        if last is not None and failure is not None and not state.attachments:
            state.gone = FailedClient(last or sys.maxsize, failure)  # last is 0 outside a segment

    def wait(self, node: int, attachment: int, waiting: bool) -> None:
        """Record that a client waits for other nodes' models, or has stopped waiting."""
        state = self._nodes[node]
        state.last_seen_at = time.monotonic()
        state.waiting.discard(attachment)
        if waiting and attachment in state.attachments:
            state.waiting.add(attachment)

    # ----- the models

    def __contains__(self, id: ModelId) -> bool:
        return self._find(id) is not None

    def size(self, id: ModelId) -> int:
        """Return the size of the model ``id`` in bytes, 0 if it is not here."""
        entry = self._find(id)
        return entry.model.nbytes if entry else 0

    def is_new(self, id: ModelId, model: ModelBuffer) -> bool:
        """Return False if this exact model is already here, as after a repeated publication.

        Raises ``PeerError`` if this run has published ``id`` with other content. Some readers may
        already have that content, and nodes would then mix different models.
        """
        old = self._find(id)
        if old is None or not old.of_this_run or id.kind in _REPLACEABLE:
            return True
        if old.model.encoded().same_bytes(model.encoded()):
            return False
        raise PeerError(f"{id} was already published with other content and cannot be replaced")

    def put(
        self,
        id: ModelId,
        model: ModelBuffer,
        readers: Collection[int],
        keep: bool,
        segment_no: int | None = None,
    ) -> None:
        """Store ``model`` if it is new; see :meth:`is_new`.

        ``segment_no`` is the segment for which it is kept, by default the current one.
        """
        if not self.is_new(id, model):
            return
        self.nbytes += model.nbytes - self.size(id)
        order_no = self.members.version if segment_no is None else 0  # the store does not have it
        segment_no = self.segment_no if segment_no is None else segment_no
        # Do not track a kept model's readers: it stays as long as they would be waited for, and a
        # dense graph has n^2 of them.
        pending_readers = set(() if keep else readers)
        self._rounds.setdefault(id.round, {})[id] = _Entry(
            model, pending_readers, segment_no, keep, order_no
        )
        node = self._nodes[id.node]
        node.newest, node.last_seen_at = max(node.newest, id.round), time.monotonic()
        self.missing.mark_reachable([id.node])
        self.announce(id)

    def announce(self, id: ModelId) -> None:
        """Record that a node has begun to publish ``id``, so that it needs no earlier parts."""
        if id.kind == Kind.PART:
            self._part_rounds[id.node] = id.round
        elif id.kind in (Kind.TRAINED, Kind.START):
            self._trained_round = max(self._trained_round, id.round)

    def peek(self, id: ModelId, reader: int, segment: str, oldest: int = 0) -> Answer:
        """Return the model, or why it is not here and if it may still come.

        If ``id`` is not here and ``oldest`` is set, return the slot's newest model of round
        ``oldest`` or later instead (bounded staleness).

        A node publishes its rounds in order. So a model that is not here, but older than the node's
        newest one, will not come any more.
        """
        # A reader that asks for a round no longer needs older ones: see drop_unneeded.
        self._requested[reader] = max(self._requested.get(reader, 0), id.round)
        if id.kind == Kind.PART:
            self._part_rounds[reader] = id.round
        state = self._nodes.get(id.node) or _Node()
        if id.kind == Kind.INVENTORY:
            return Ready(encode(to_inventory(self.ids(), id.node)), state.state({}))
        entry = self._find(id)
        if entry is None and id.kind in _REPLACEABLE:
            return NotComing("dropped", "its client has saved nothing there")
        if entry is None and oldest:
            newest_first = sorted((t for t in self._rounds if t >= oldest), reverse=True)
            alternatives = (self._find(replace(id, round=round)) for round in newest_first)
            entry = next(filter(None, alternatives), None)
        if entry is not None and entry.is_freed_for(segment):
            return NotComing("dropped", "it has freed this message of an average")
        if entry is not None and entry.freed_in is None:
            return Ready(entry.model, state.state(self.missing.reasons(segment)))
        # Outside a segment, a secure sum waits for clients that only read, so report a failed one
        # as gone. The same goes for the final model: the last evaluation's sum also waits for the
        # nodes that pass that model on.
        if id.kind in (Kind.MASKED, Kind.FINAL) and not segment:
            is_reading = id.node in self._only_reading.values()
            if is_reading and id.kind == Kind.MASKED:
                return NotReady(True, state.newest, {})  # it is evaluating
            if not is_reading and state.failed_reader and id.round <= state.failed_reader.until:
                return NotComing("gone", state.failed_reader.reason)
        # Between two segments, nodes mix the last round once more, so its results may still come.
        # That round may be the one after which the run was resumed, and nodes may publish sums
        # under the next round before they have the mean. So allow one round of slack.
        result_kinds = (Kind.MIXED, Kind.MEAN, Kind.ORDERED, Kind.BESIDE)
        may_follow = not segment and id.kind in (*result_kinds, *SUM_KINDS)
        if 0 < id.round < state.newest - may_follow:
            return NotComing(
                "dropped", f"it has published round {state.newest} and no longer has it"
            )
        if 0 < id.round <= self.resumed - may_follow:
            return NotComing(
                "dropped", f"the run was resumed after round {self.resumed} without it"
            )
        if 0 < id.round < state.first:
            return NotComing("dropped", f"its client works from round {state.first} on")
        if state.gone is not None and id.round <= state.gone.until:
            return NotComing("gone", state.gone.reason)
        return state.state(self.missing.reasons(segment))

    def delivered(self, id: ModelId, reader: int, retry_s: float = 0.0) -> None:
        """Record that ``reader`` was sent the model, and may ask again for ``retry_s`` seconds."""
        if (entry := self._find(id)) is not None:
            entry.readers.discard(reader)
            entry.was_read = True
            if retry_s > 0.0:
                entry.retry_until[reader] = time.monotonic() + retry_s

    def release(self, node: int, round: int, readers: Collection[int]) -> list[ModelId]:
        """Keep ``node``'s models of ``round``, the end of a segment, only for these ``readers``.

        The next segment names the readers, and the models then lose ``keep``, unless several nodes
        share this peer. Mixed models, means and the kept sums of an all-reduce are needed only
        between two segments, so they are dropped; returns their ids. An average from which the
        segment starts was not published with ``keep``, and stays for its reader.
        """
        # On a shared peer, faster nodes' rounds would evict the models before their own node has
        # read them.
        is_shared = any(state.newest for other, state in self._nodes.items() if other != node)
        obsolete = {id for id in self.ids() if self._is_obsolete(id, round)}
        for id, entry in self._rounds.get(round, {}).items():
            # If the strategy discards the next round, the nodes again need the models to which the
            # ServerApp's orders refer.
            is_server_directed = id.kind in (Kind.ORDERED, Kind.BESIDE)
            if id.node == node and entry.keep and not (is_shared or is_server_directed):
                entry.keep = False
                entry.readers = set(readers) - {node}
        return self.drop(lambda id: id.node == node and id.round <= round and id in obsolete)

    def _is_obsolete(self, id: ModelId, last: int) -> bool:
        """Return whether a model has served its purpose when the segment after ``last`` begins."""
        is_kept = self._rounds[id.round][id].keep
        if id.kind in (Kind.MIXED, Kind.MEAN):
            return is_kept or id.round < last
        return id.kind == Kind.AVERAGE and is_kept

    def free(self, ids: Iterable[ModelId], new: ModelId) -> list[ModelId]:
        """Free the parts and sums that ``new`` replaces; return the ids of the dropped models.

        In a tree all-reduce, nodes that have never fetched from here may take over a failed node's
        work. So only the local client can tell, from the sums that it has received, when nobody
        needs these models any more.

        Parts stay if they are kept or belong to the checkpoint. Sums can be recomputed from the
        parts, so they stay only for their pending readers. A sealed sum has none.
        """
        dropped = []
        for id in ids:
            entry = self._rounds.get(id.round, {}).get(id)
            if entry is not None and id.kind == Kind.SEALED:
                # A repeated order could not open this sum again, so it must keep the mean.
                for other, opened in self._rounds[id.round].items():
                    if (other.node, other.kind) == (id.node, Kind.ORDERED):
                        opened.order_no = 0
                self._discard(id)
                dropped.append(id)
            if entry is None or id.kind not in (Kind.PART, Kind.AVERAGE, Kind.MASKED):
                continue
            if id.kind == Kind.PART:
                is_needed = entry.keep or id.round in (self.checkpoint, self.repeat_round)
            else:
                is_needed = bool(entry.readers)
            if is_needed:
                continue
            if id.round < new.round:
                self._discard(id)
                dropped.append(id)
            else:
                self._empty(id, entry)
        return dropped

    def _empty(self, id: ModelId, entry: _Entry) -> None:
        """Replace a model of the newest round with a tombstone, so that readers do not wait for it.

        The model's file stays as long as the tombstone, so that nobody waits after a restart
        either.
        """
        node = self._nodes[id.node]
        segment = node.segment if node.attachments else ""
        tombstone = replace(
            entry, model=encode({}), of_this_run=False, retry_until={}, freed_in=segment
        )
        self._rounds[id.round][id] = tombstone
        self.nbytes += tombstone.model.nbytes - entry.model.nbytes

    def drop_unneeded(self, incoming: int = 0, *, low_memory: bool = False) -> list[ModelId]:
        """Drop the models that no reader needs, except in the newest two rounds; return their ids.

        Parts and their averages are dropped as soon as all nodes have reached the next round.
        Delivered models are kept a little longer, within ``RETRY_ROUNDS`` and ``RETRY_BYTES``, for
        readers whose connection broke. ``low_memory`` disables that, and also drops the delivered
        partial sums of a mean, which needs their memory. ``incoming`` is the round of a model that
        is about to be stored; it counts as one of the newest two rounds.
        """
        has_only_newest = 0 in self._rounds and len(self._rounds) <= 1 + KEPT_ROUNDS
        if has_only_newest and not (low_memory or incoming or self._part_rounds):
            return []  # the fast path, which most reads and publications take
        # A sum does not begin a round here: it may arrive before other nodes finish the last round.
        begun = {
            t
            for t, entries in self._rounds.items()
            if any(id.kind not in SUM_KINDS for id in entries)
        }
        kept_rounds = sorted({*begun, incoming} if incoming else begun)[-KEPT_ROUNDS:]
        old_rounds = [round for round in self._rounds if round < min(kept_rounds, default=0)]
        # A node that only evaluates begins no round, and would keep its secure sums forever.
        older = sorted(self._rounds)[: -KEPT_ROUNDS - 1]
        old_rounds += [t for t in older if all(id.kind == Kind.MASKED for id in self._rounds[t])]
        # A node may need any part of a round until it publishes or requests a part of the next
        # round. The parts' average is stored under that next round.
        finished = min(self._part_rounds.values(), default=0)
        # In a tree, nodes that have never fetched from here may need the parts too; see free.
        if any(id.kind == Kind.NEXT_STEP for id in self._rounds.get(finished, ())):
            finished -= 1
        last_unneeded = {Kind.PART: finished - 1, Kind.AVERAGE: finished}
        early_rounds = {round for round in self._rounds if round <= finished}.difference(old_rounds)
        oldest = max(self._rounds, default=0) - RETRY_ROUNDS
        budget, now, dropped = 0 if low_memory else RETRY_BYTES, time.monotonic(), []
        # With a checkpoint, a reader may die and need the model again much later.
        extends_retries = self.checkpointed
        start_round = self._round_of_sealed_start()
        ordered = [t for t, ids in self._rounds.items() if any(i.kind == Kind.ORDERED for i in ids)]
        # Newest first: they are the likeliest to be asked for.
        for round in sorted({*old_rounds, *early_rounds}, reverse=True):
            if round in (0, self.checkpoint, self.repeat_round):
                continue
            has_expired = sum(newer > round for newer in ordered) >= KEPT_ROUNDS
            for id, entry in list(self._rounds.get(round, {}).items()):
                if id.kind == Kind.ORDERED and round == start_round:
                    continue
                if entry.keep and not (has_expired and id.kind in _DIRECTED):
                    continue
                if round in early_rounds and round > last_unneeded.get(id.kind, 0):
                    continue
                # A reader that has asked for a later round has gone on without this model.
                readers = (r for r in entry.readers if self._requested.get(r, 0) <= round)
                if any(map(self.missing.may_still_read, readers)):
                    continue
                may_retry = any(
                    (until > now or extends_retries) and self._requested.get(reader, 0) <= round
                    for reader, until in entry.retry_until.items()
                    if reader != id.node  # its own client is on this machine, and has gone on
                )
                if may_retry and round > oldest and entry.model.nbytes <= budget:
                    budget -= entry.model.nbytes
                else:
                    self._discard(id)
                    dropped.append(id)
        if self._trained_round:
            dropped += self.drop(lambda id: self._is_outdated(id, start_round))
        return dropped + (self.drop(self._is_read_sum) if low_memory else [])

    def _is_outdated(self, id: ModelId, start_round: int) -> bool:
        """Return whether neither an order nor a resume can name a model after the last training."""
        if id.kind == Kind.TRAINED:  # no sum of an earlier round can follow
            return id.round < self._trained_round
        if id.kind not in _DIRECTED or (id.kind, id.round) == (Kind.ORDERED, start_round):
            return False
        return 0 < id.round < self.checkpoint < self._trained_round

    def _round_of_sealed_start(self) -> int:
        """Return the earlier round with the start of the checkpoint's sealed sum; 0 without one."""
        if all(id.kind != Kind.SEALED for id in self._rounds.get(self.checkpoint, ())):
            return 0
        earlier = (id for id in self.ids() if id.kind == Kind.ORDERED)
        return max((id.round for id in earlier if id.round < self.checkpoint), default=0)

    def _is_read_sum(self, id: ModelId) -> bool:
        """Return whether this is a delivered partial sum of a mean. The mean itself has slot 0."""
        is_partial = id.slot not in (0, SECOND_MIXING)
        return id.kind == Kind.MEAN and is_partial and self._rounds[id.round][id].was_read

    def drop(self, should_drop: Callable[[ModelId], bool]) -> list[ModelId]:
        """Drop the selected models, and return their ids."""
        dropped = list(filter(should_drop, self.ids()))
        for id in dropped:
            self._discard(id)
        return dropped

    def pin(self, ids: Iterable[ModelId]) -> None:
        """Serve these models until the next call, even after they were dropped."""
        self._pinned = {id: entry for id in ids if (entry := self._find(id))}

    def _discard(self, id: ModelId) -> None:
        entries = self._rounds[id.round]
        self.nbytes -= entries.pop(id).model.nbytes
        if not entries:
            del self._rounds[id.round]

    def ids(self) -> list[ModelId]:
        """Return the ids of all stored models, in order."""
        return sorted(id for entries in self._rounds.values() for id in entries)

    def _find(self, id: ModelId) -> _Entry | None:
        return self._rounds.get(id.round, {}).get(id) or self._pinned.get(id)

    def _all_entries(self) -> list[_Entry]:
        return [entry for entries in self._rounds.values() for entry in entries.values()]
