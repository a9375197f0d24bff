"""The time limit for waiting out an outage of a run's network or coordinator."""

OUTAGE_S = 6 * 3600.0
"""Seconds for which the ServerApp, or a site, waits in one outage before it gives up.

That outlasts most of a night, and is less than the 12 hours after which Flower drops a message.
"""
