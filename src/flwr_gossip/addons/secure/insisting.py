"""The conditions of a site that *insists* on secure aggregation by setting ``gossip-min-group``.

Such a site refuses runs whose options could reveal its update or its metrics.
"""

from __future__ import annotations

from flwr_gossip.server_free.support.logs import sanitize

STANDARD_COUNT = "num-examples"
"""The only metric by which such a site lets its update be weighted."""


def site_objection(is_secure: bool, site_metrics: bool, weighted_by: str) -> str:
    """Return why a site that insists on secure sums refuses a run with these options, or "".

    The ServerApp checks this before a run, and the site checks each order again.
    """
    if not is_secure:
        return "this run has none: write secure=True in the strategy."
    if site_metrics:
        return (
            "this run asks each site for its own metrics: write secure=True in the strategy, also "
            "with central differential privacy, and leave site_metrics out."
        )
    if weighted_by not in ("", STANDARD_COUNT):
        return (
            f"this run weights the sites by {sanitize(weighted_by)!r}, which might single one out: "
            f"report the number of examples as {STANDARD_COUNT!r}."
        )
    return ""
