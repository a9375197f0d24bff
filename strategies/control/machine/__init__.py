"""The state machine for leases and liveness. It has no clock, thread or socket.

:class:`.Control` is told the time and what has happened, and lists the :mod:`.actions` that follow.
So any history of outages can be played as a script. The other modules are its parts.
"""
