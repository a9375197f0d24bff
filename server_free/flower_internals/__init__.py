"""Isolates the code that depends on Flower's private APIs, with one file for each feature.

Flower keeps ``flwr.app``, ``flwr.clientapp``, ``flwr.serverapp`` and their public subpackages
stable. Any release may move or remove the rest, so importing this package imports none of it. A
feature looks up what it needs when it runs (:mod:`.lookup`), so a removal breaks only that feature.
``make test-flower VERSION=...`` runs the tests with another release.

- ``gossip_mod`` depends on how a ``ClientApp`` stores and wraps its mods, in whichever module. If
  that changes, it fails, since the mods' order and privacy noise could not be checked.
- ``serverless`` depends on the mapping inside an ``ArrayRecord``, and on the order in which
  Flower's loops call a strategy. After a resume, it also matches their log's headers.
- ``serverless`` and simulated servers give Flower's loop proxies for its grid and its strategy.
- Records are filled faster through that mapping, with Flower's checked setters as a fallback.
- Strategies of the old API and scripts need ``flwr.server``, ``flwr.common`` and ``flwr.client``,
  or their successors in ``flwr.compat``.
- ``flwr-gossip simulate`` hides the routine lines of Flower's log, and shows unknown lines.
- ``InProcessGrid`` needs ``TaskIdentity`` and the id of a message.
- ``flwr-gossip join`` uses a SuperNode's client to notice a revoked invitation at once. Without
  it, that takes a minute.
- ``join --app`` wraps the function in which a SuperNode takes a run. Without it, nothing runs.
- ``join`` and ``supernode`` wrap the SuperNode's functions that take and answer a message. Without
  them, they warn, and only ``gossip_mod`` checks the sender.
- A real site wraps two names with which Flower's ClientApp process replies. Without them, it warns,
  and withholds only the error texts that pass ``gossip_mod`` or the guard of ``join --app``.
- Leases are extended only if a SuperLink starts its ServerApps as :mod:`.other_runs` expects.
- Traffic counts and the handling of broken uploads need the records' ``deflate`` and the grid's
  client. These too warn instead of failing.

Some files also depend on how Flower behaves: ``strategies/nodes/replies.py``,
``strategies/nodes/client_errors.py`` and ``server_free/options/needs_server.py`` recognise its
error texts and mods, ``clients/user/adapters.py`` knows the records of ``client_fn``, and
``tools/cli/peer.py`` and ``tools/deploy/`` start Flower's programs.
"""

from __future__ import annotations

from .endings import is_exit_of_flower, is_flowers_handler, is_from_superlink, is_refusal
from .error_replies import REFUSES, ErrorCode, refuses_app, unavailable
from .grids import announced_replies, empty_run, is_simulation, set_message_id, set_task_identity
from .lookup import find_function, is_flowers, missing, warn_missing
from .loop_log import EmptyRounds, QuietRounds, without_routine_lines
from .mods import (
    ClientAppCallable,
    Mod,
    Placement,
    find_placement,
    message_with,
    mods_in,
    with_first_mods,
    with_mods,
    without_lifespan,
)
from .old_server import (
    OldCaller,
    WorkflowCaller,
    is_old,
    is_protocol_step,
    is_serving,
    lost_old_loop,
    old,
    old_caller,
    old_evaluation,
    old_loops,
    old_metrics_of,
    running_server,
    start_grid,
    workflow_tensors,
)
from .packed_records import pack, unpack, unpack_reply
from .record_contents import (
    content_of,
    filled,
    from_record,
    metrics_of,
    record_with,
    to_record,
)
from .registration import refuses_key
from .run_config import flatten_dict, parse_config_args
from .sizes import content_bytes

__all__ = [
    "REFUSES",
    "ClientAppCallable",
    "EmptyRounds",
    "ErrorCode",
    "Mod",
    "OldCaller",
    "Placement",
    "QuietRounds",
    "WorkflowCaller",
    "announced_replies",
    "content_bytes",
    "content_of",
    "empty_run",
    "filled",
    "find_function",
    "find_placement",
    "flatten_dict",
    "from_record",
    "is_exit_of_flower",
    "is_flowers",
    "is_flowers_handler",
    "is_from_superlink",
    "is_old",
    "is_protocol_step",
    "is_refusal",
    "is_serving",
    "is_simulation",
    "lost_old_loop",
    "message_with",
    "metrics_of",
    "missing",
    "mods_in",
    "old",
    "old_caller",
    "old_evaluation",
    "old_loops",
    "old_metrics_of",
    "pack",
    "parse_config_args",
    "record_with",
    "refuses_app",
    "refuses_key",
    "running_server",
    "set_message_id",
    "set_task_identity",
    "start_grid",
    "to_record",
    "unavailable",
    "unpack",
    "unpack_reply",
    "warn_missing",
    "with_first_mods",
    "with_mods",
    "without_lifespan",
    "without_routine_lines",
    "workflow_tensors",
]
