"""Finds the leases that are over although Flower will never say so.

Flower hands out a message once. If the connection breaks just then, or the machine restarts later,
no reply comes, while the SuperNode is online. A SuperNode takes its messages one at a time, oldest
first. So if it answers a later one, it has none from before.

That holds for the tested releases, but Flower calls it temporary. Without it, a lease that is alive
but silent would be taken for lost, so check it for each new release.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from flwr.app import Error, Message

from ...server_free.flower_internals import ErrorCode
from ..nodes.joining import join_request
from .flowers_way import is_from_node

REPEAT_S = 60.0
"""Seconds between two questions to a node. Each expires after twice that, since a SuperNode whose
lease goes on would have to answer all of them at its end."""

_LOST = "its SuperNode was restarted, or Flower has lost a message"


@dataclass(slots=True)
class RollCall:
    """The questions to the SuperNodes. It belongs to one thread."""

    _open: dict[int, list[tuple[Message, Message]]] = field(default_factory=dict)
    """Node -> each question, with the message of the lease that it follows."""
    _asked_at: dict[int, float] = field(default_factory=dict)

    def questions(self, leases: Mapping[int, Message]) -> list[Message]:
        """Return the messages to send; ``leases`` is node -> the message of a doubtful lease."""
        now, questions = time.monotonic(), []
        self._asked_at = {id: at for id, at in self._asked_at.items() if id in leases}
        for node_id, lease in leases.items():
            if now >= self._asked_at.get(node_id, -math.inf) + REPEAT_S:
                self._asked_at[node_id] = now
                question = join_request(node_id, ttl_s=2 * REPEAT_S)
                self._open.setdefault(node_id, []).append((question, lease))
                questions.append(question)
        return questions

    def conclusion(self, reply: Message) -> Message | None:
        """Return an error as the reply to a lease's message, if ``reply`` answers a question."""
        pairs = self._open.get(reply.metadata.src_node_id, [])
        for place, (question, lease) in enumerate(pairs):
            if question.metadata.message_id == reply.metadata.reply_to_message_id:
                del pairs[place]
                error = Error(ErrorCode.MESSAGE_UNAVAILABLE, _LOST)
                return Message(error, reply_to=lease) if is_from_node(reply) else None
        return None
