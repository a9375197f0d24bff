"""An order whose lease ends is carried out once: never twice, and never not at all."""

from __future__ import annotations

import pytest

from flwr_gossip.server_free.messages.leases import LeaseReply
from flwr_gossip.strategies.control.machine.actions import LeaseSite, PackedMessage
from flwr_gossip.strategies.control.machine.lease import Lease

ORDER = PackedMessage("id", 1, 100.0, False, [b"train"])


@pytest.fixture
def lease() -> Lease:
    lease = Lease(LeaseSite("site", None))
    lease.waiting.append(ORDER)
    lease.take_next()
    return lease


def test_an_order_that_never_arrived_is_sent_again(lease: Lease) -> None:
    assert not lease.settle(LeaseReply(ending="cut", taken=0))
    assert list(lease.waiting) == [ORDER]


def test_an_order_whose_reply_was_lost_fails_instead(lease: Lease) -> None:
    (answer,) = lease.settle(LeaseReply(ending="cut", taken=1))
    assert "its reply was lost" in answer.reply.reason and not lease.waiting


def test_a_reply_may_come_with_the_end_of_the_lease(lease: Lease) -> None:
    (answer,) = lease.settle(LeaseReply(ending="cut", taken=1, reply=b"trained"))
    assert answer.reply == b"trained" and not lease.waiting
