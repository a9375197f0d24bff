"""Self-test of the guard with which ``join --app`` restricts a SuperNode to the approved app.

It passes a foreign and the approved app bundle through :mod:`.admission` and Flower's real code for
receiving a message. Stubs replace the SuperLink, and no app is started. Most of Flower's names come
from the SuperNode's module, so it does not matter where a release defines them.
"""

from __future__ import annotations

import hashlib
import json
import logging
import time
from dataclasses import replace
from typing import Any

from flwr.app import Metadata, RecordDict

from flwr_gossip.server_free.errors import FlowerVersionError, one_line
from flwr_gossip.server_free.support.logs import LOGGER
from flwr_gossip.server_free.support.versions import flower_version

from . import admission
from .lookup import require
from .mods import message_with

_RUN, _NODE = 1, 2


def check_guard(approved: admission.SignedBundle, foreign: bytes, decide: admission.Decide) -> None:
    """Raise ``FlowerVersionError`` unless ``approved`` would run, and ``foreign`` would not."""
    module, logger = admission.supernode_module(), logging.getLogger(LOGGER)
    pull, was_disabled = getattr(module, admission.FUNCTION), logger.disabled
    logger.disabled = True
    try:
        admission.admit_runs(approved, decide)
        if _bundle_to_run(module, approved, foreign) is not None:
            fault = "a foreign bundle was accepted"
        elif _bundle_to_run(module, approved, approved.content) != approved.content:
            fault = "the site's own app was refused"
        else:
            return
    except Exception as error:  # a later Flower may have changed anything
        fault = one_line(error)
    finally:
        setattr(module, admission.FUNCTION, pull)
        logger.disabled = was_disabled
    raise FlowerVersionError(
        f"the guard of --app has failed its self-test with Flower {flower_version()}: {fault}. "
        "Upgrade flwr-gossip on all machines."
    )


def _bundle_to_run(
    supernode: Any, approved: admission.SignedBundle, offered: bytes
) -> bytes | None:
    """Offer a run to a SuperNode, and return the bundle that it would start, if any."""
    metadata = Metadata(_RUN, "", 1, _NODE, "", "", time.time(), 3600, "train")
    message = message_with(RecordDict(), metadata)
    vars(metadata)["_message_id"] = message.object_id
    objects = supernode.get_all_nested_objects(message)
    fab = supernode.Fab(hashlib.sha256(offered).hexdigest(), offered, {})
    names = {"fab_id": approved.app_id, "fab_version": approved.version, "fab_hash": fab.hash_str}
    run = replace(supernode.Run.create_empty(_RUN), primary_task_type=admission.SERVER_APP, **names)
    stores = require("ObjectStoreFactory", "--app")()
    state = require("NodeStateFactory", "--app")(stores).state()
    state.set_node_id(_NODE)
    getattr(supernode, admission.FUNCTION)(
        state=state,
        object_store=stores.store(),
        node_config={},
        receive=lambda: (message, supernode.get_object_tree(message)),
        get_run=lambda *_: run,
        get_fab=lambda *_: fab,
        pull_object=lambda _run, name: objects[name].deflate(),
        confirm_message_received=lambda *_: None,
        trusted_entities=json.loads(approved.trusted),
    )
    return next((state.get_fab(task.fab_hash).content for task in state.get_tasks()), None)
