"""The durations and timeouts of leases, which keep ClientApps running between messages.

The ServerApp derives them from the run's options, and sends the clients their timeouts with each
lease request.
"""

from __future__ import annotations

from dataclasses import dataclass

LEASE_S = 600.0
"""Seconds after which the leases end, so that other runs get their turn, and Flower saves each
node's ``Context.state``. New ones cost a Flower message."""

LONGEST_LEASE_S = 3600.0
LEASE_PER_START = 30
"""Extended leases last this many times as long as their startup, which then costs 3 %."""

UNUSED_S = 60.0
"""Seconds without an order after which overdue leases end without being renewed."""

CALL_S = 10.0
"""Seconds for which a client waits for the ServerApp's call, unless ``peer_timeout`` is more."""

SILENCE_S = 120.0
"""Seconds for which an idle client keeps its lease while its network may be down.

The client cannot tell that from a coordinator that has lost power, whose next run needs the
SuperNode. So the lease ends. That only costs a new lease: Flower saves ``Context.state``, and keeps
the last reply.
"""


@dataclass(frozen=True, slots=True)
class LeaseConfig:
    """The options of a run that affect its leases, and the timeouts derived from them."""

    timeout_s: float
    peer_timeout_s: float
    num_rounds: int | None
    """The option ``rounds_per_message``."""
    has_relays: bool = False
    keeps_clients: bool = False
    """True if the clients have their state in their processes, so that leases are never renewed."""

    @property
    def lease_s(self) -> float:
        """The length of a lease, unless it is extended."""
        return LEASE_S

    @property
    def unused_s(self) -> float:
        """The time for which a run without orders keeps leases that are due."""
        return UNUSED_S

    @property
    def longest_wait_s(self) -> float:
        """The time for which a run waits for the other leases once the first has begun."""
        return max(self.timeout_s / 4, LEASE_S / 4)

    @property
    def turn_s(self) -> float:
        """The limit on the whole wait for the leases, even if none has begun."""
        return self.timeout_s + LEASE_S

    @property
    def call_s(self) -> float:
        """The time for which a client waits for the ServerApp's first call."""
        return max(CALL_S, self.peer_timeout_s)

    @property
    def silence_s(self) -> float:
        """The time after which an idle client considers a silent ServerApp gone."""
        return max(SILENCE_S, self.hung_up_s)

    @property
    def hung_up_s(self) -> float:
        """Like ``silence_s``, if the ServerApp has closed its connection, as when it is killed."""
        return 2 * self.call_s
