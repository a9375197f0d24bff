"""Runs one member's side of secure aggregation over the peers, which see only masked numbers.

Peers serve what a node has published, and readers wait for what it has yet to publish. So a member
publishes a *pass* (an empty message) for each step that it skips, and nobody waits for it in vain.
A step's *position* counts the steps across all attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Set
from dataclasses import dataclass
from enum import IntEnum
from logging import DEBUG

from flwr_gossip.addons.secure.masks import Body
from flwr_gossip.addons.secure.messages import PASS, Pass, SumMessage, from_model, to_model
from flwr_gossip.addons.secure.protocol import ATTEMPTS, Member, Opened, Skipped, Step, StepMessages
from flwr_gossip.clients.exchange.fallback import report_dead_nodes
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.plans import Source
from flwr_gossip.server_free.support.logs import log, sanitize

_STEPS = len(Step)
SURVEYS = 4
"""How often the members of one sum may begin it."""
_NODES = 1 << 20


class Purpose(IntEnum):
    """The exchanges that a node may join in one round of one order."""

    SURVEY = 0
    UPDATE = 1
    EVALUATION = 2
    ROLL_CALL = 3


@dataclass(frozen=True, slots=True)
class Transport:
    """Carries one sum.

    ``survey`` counts the earlier surveys of this sum.
    ``given_up`` returns the nodes that do not count for the quorum unless they take part.
    ``on_sum`` gets the part that this member has added up, still masked, in each attempt.
    """

    peer_client: PeerClient
    timeouts: FetchTimeouts
    round: int
    purpose: Purpose
    survey: int = 0
    given_up: Callable[[], Set[int]] = frozenset
    on_sum: Callable[[Body], None] = lambda part: None

    def run(self, member: Member, before_sending: Callable[[], None]) -> Opened | Skipped:
        """Take a member through its sum; ``before_sending`` is called before each of its steps."""
        planned = member.params.planned
        upcoming, num_done = member.begin(), 0
        evictable: list[ModelId] = []
        while isinstance(upcoming, StepMessages):
            before_sending()
            outgoing, position = upcoming, upcoming.attempt * _STEPS + upcoming.step
            publications = [
                *self._passes(range(num_done, position), planned),
                *self._publications(outgoing, planned),
            ]
            # All members have the sums of a released attempt, and none needs those of a failed one.
            if outgoing.step in (Step.HELLO, Step.RELEASE):
                publications[0] = publications[0]._replace(replaces=evictable)
                evictable = []
            evictable += [p.id for p in publications if len(p.message) > 1]
            self.peer_client.publish_all(publications)
            if outgoing.step == Step.SUMS and outgoing.to_all:
                self.on_sum(outgoing.to_all.body)
            senders, num_done = sorted(outgoing.senders), position + 1
            del upcoming, outgoing, publications  # the parts take as much memory as a model
            received = self._receive(position, senders)
            upcoming = member.receive(received if position else self._with_given_up(received))
            del received
        self.decline(planned, num_done)
        return upcoming

    def exchange(self, message: SumMessage, nodes: Collection[int]) -> dict[int, SumMessage]:
        """Publish a single message for all, and return those of the other ``nodes``."""
        node = self.peer_client.context.node
        self.peer_client.publish(self._id(0, node, node), to_model(message), ())
        return self._receive(0, [other for other in nodes if other != node])

    def _with_given_up(self, hellos: dict[int, SumMessage]) -> dict[int, SumMessage]:
        """Return the first hellos, with a pass for exactly the nodes that the quorum leaves out.

        A member's own pass says too little: it may have gone on without this node.
        """
        sent = {node: hello for node, hello in hellos.items() if not isinstance(hello.note, Pass)}
        return dict.fromkeys(self.given_up() - {self.peer_client.context.node}, PASS) | sent

    def decline(self, planned: frozenset[int], num_done: int = 0) -> None:
        """Publish passes for the rest of this attempt, and the next hello: no later one is read."""
        # A sum of updates begins without hellos, so its members are in the first attempt already.
        position = max(num_done, Step.PARTS) if self.purpose == Purpose.UPDATE else num_done
        next_hello = -(-position // _STEPS) * _STEPS
        positions = range(num_done, min(next_hello + 1, ATTEMPTS * _STEPS))
        if passes := list(self._passes(positions, planned)):
            self.peer_client.publish_all(passes)

    def _publications(
        self, outgoing: StepMessages, planned: frozenset[int]
    ) -> Iterator[Publication]:
        position, node = outgoing.attempt * _STEPS + outgoing.step, self.peer_client.context.node
        if outgoing.to_each is None:
            yield Publication(self._id(position, node, node), to_model(outgoing.to_all or PASS), ())
            return
        for reader in sorted(planned - {node}):  # also for those with another roster
            message = outgoing.to_each.get(reader, PASS)
            yield Publication(self._id(position, node, reader), to_model(message), ())

    def _passes(self, positions: range, planned: frozenset[int]) -> Iterator[Publication]:
        for position in positions:
            attempt, step = divmod(position, _STEPS)
            to_each: dict[int, SumMessage] | None = {} if step == Step.PARTS else None
            yield from self._publications(
                StepMessages(attempt, Step(step), frozenset(), None, to_each), planned
            )

    def _receive(self, position: int, senders: list[int]) -> dict[int, SumMessage]:
        node = self.peer_client.context.node
        # Each reader begins with another sender, so that all links are used at once.
        senders = sorted(senders, key=lambda sender: (sender < node, sender))
        ids = [self._id(position, sender, node) for sender in senders]
        received, missing = {}, []
        for id, answer in zip(ids, self.peer_client.fetch(ids, self.timeouts), strict=True):
            if not isinstance(answer, Missing):
                try:
                    received[id.node] = from_model(answer)
                    continue
                except WireError as error:
                    answer = Missing(id, "damaged", str(error))
            if answer.kind == "dropped":  # the sender has gone on
                received[id.node] = PASS
                continue
            missing.append((Source(0, id.node, 0.0), answer))
            text = "gossip: the secure sum of round %d lacks a message of node %d: %s: %s"
            log(DEBUG, text, self.round, id.node, answer.kind, sanitize(answer.reason, 300))
        report_dead_nodes(self.peer_client, missing)
        return received

    def _id(self, position: int, sender: int, reader: int) -> ModelId:
        """Return the id of the message for ``reader``; only parts differ from reader to reader."""
        order = self.peer_client.context.members.version  # no other order of the run has it
        exchange = order * len(Purpose) + self.purpose
        number = (exchange * SURVEYS + self.survey) * ATTEMPTS * _STEPS + position
        addressee = reader if position % _STEPS == Step.PARTS else 0
        return ModelId(self.round, number * _NODES + addressee, sender, Kind.MASKED)
