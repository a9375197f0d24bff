"""Restricts a SuperNode to the app that its site has approved, for ``flwr-gossip join --app``.

A *bundle* (FAB) is a packaged Flower app. With ``--trusted-entities``, Flower refuses every bundle
that lacks a signature by a listed key. Only the site's approved bundle is signed, and this module's
hook substitutes it for the bundle that arrives with an admitted run. The guard thus fails closed:
if the hook is never called, nothing runs.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from inspect import signature
from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from flwr.app import UserConfig

from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.support.versions import flower_version

from .lookup import module_at

FUNCTION, SERVER_APP = "_pull_and_store_message", "flwr-serverapp"
_PARAMETERS = {"receive", "get_run", "get_fab", "trusted_entities"}
_SIGNER = "site"
_UNSIGNED = {"valid_license": "Valid"}  # without this entry, Flower's log blames the SuperLink


class SignedBundle(msgspec.Struct, frozen=True):
    """A bundle with its app's id and version. ``trusted`` is the file for --trusted-entities."""

    content: bytes
    app_id: str
    version: str
    verifications: dict[str, str]
    trusted: str

    @property
    def hash(self) -> str:
        """The hash by which Flower knows the bundle."""
        return hashlib.sha256(self.content).hexdigest()


class ArrivingRun(NamedTuple):
    """A run as the SuperLink describes it, with the overrides of its run config."""

    id: int
    is_of_server_app: bool
    bundle: bytes
    overrides: UserConfig


Decide = Callable[[ArrivingRun], UserConfig | None]
"""Returns the run config overrides for the site's bundle, or None to refuse the run."""


def sign(content: bytes, app_id: str, version: str) -> SignedBundle:
    """Sign a bundle with a throwaway key."""
    key, signed_at = Ed25519PrivateKey.generate(), 0
    raw_signature = key.sign(signed_at.to_bytes(8, "big") + hashlib.sha256(content).digest())
    proof = {"signed_at": signed_at, "signature": base64.urlsafe_b64encode(raw_signature).decode()}
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    verifications = {**_UNSIGNED, _SIGNER: json.dumps(proof)}
    return SignedBundle(content, app_id, version, verifications, json.dumps({_SIGNER: public}))


def check_flower() -> None:
    """Raise ``FlowerVersionError`` unless Flower has the function to patch."""
    pull = getattr(supernode_module(), FUNCTION, None)
    if not pull or _PARAMETERS - signature(pull).parameters.keys():
        raise FlowerVersionError(
            f"--app needs {FUNCTION}, which Flower {flower_version()} has removed or changed. "
            "Upgrade flwr-gossip on all machines."
        )


def admit_runs(
    approved: SignedBundle, decide: Decide, on_message: Callable[[], None] = lambda: None
) -> None:
    """Patch this process's SuperNode to run ``approved`` in the runs that ``decide`` admits."""
    pull = getattr(supernode_module(), FUNCTION)

    @wraps(pull)  # the site's other patch checks its parameters too
    def pull_approved(*, receive: Any, get_run: Any, get_fab: Any, **kwargs: Any) -> Any:
        bundles = {}

        def receive_and_notify() -> Any:
            if (received := receive()) is not None:
                on_message()
            return received

        def get_approved_run(run_id: int) -> Any:
            run = get_run(run_id)
            fab = get_fab(run.fab_hash, run_id)
            is_server_app = run.primary_task_type == SERVER_APP
            config = decide(ArrivingRun(run_id, is_server_app, fab.content, run.override_config))
            if config is None:
                bundles[run_id] = replace(fab, content=b"", verifications=_UNSIGNED)
                return run
            bundles[run_id] = type(fab)(approved.hash, approved.content, approved.verifications)
            # These three fields determine the folder from which Flower loads the app.
            names = {
                "fab_id": approved.app_id,
                "fab_version": approved.version,
                "fab_hash": approved.hash,
            }
            return replace(run, **names, override_config=config)

        return pull(
            receive=receive_and_notify,
            get_run=get_approved_run,
            get_fab=lambda _hash, run_id: bundles[run_id],
            **kwargs,
        )

    setattr(supernode_module(), FUNCTION, pull_approved)


def supernode_module() -> Any:
    """Return the module of Flower with a SuperNode's loop, or None."""
    return module_at("flwr.supernode.start_client_internal")
