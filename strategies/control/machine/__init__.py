"""The ServerApp's sans-I/O state machine for leases and liveness: no clock, thread or socket.

:class:`.Control` receives the time and events, and returns the resulting :mod:`.actions`. Tests can
therefore script any sequence of outages. The other modules are its parts.
"""
