"""Lets a SuperNode run one bundle of its own, and no other.

With ``--trusted-entities``, Flower refuses every bundle that lacks a signature by a listed key.
Only the site's own bundle has one, and the hook in this module hands it over in place of the one
that arrives. So if the hook is never called, nothing runs.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from inspect import signature
from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from flwr.app import UserConfig

from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.support.versions import TESTED_FLOWER, flower_version, untested_flower

from .lookup import module_at

FUNCTION, SERVER_APP = "_pull_and_store_message", "flwr-serverapp"
_PARAMETERS = {"get_run", "get_fab", "trusted_entities"}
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
    """A run as the SuperLink describes it, with the changes to its run config."""

    id: int
    is_of_server_app: bool
    bundle: bytes
    overrides: UserConfig


Decide = Callable[[ArrivingRun], UserConfig | None]
"""Returns the changes to the run config of the site's bundle, or None to refuse a run."""


def sign(content: bytes, app_id: str, version: str) -> SignedBundle:
    """Sign a bundle with a new key, which is forgotten at once."""
    key, signed_at = Ed25519PrivateKey.generate(), 0
    signed = key.sign(signed_at.to_bytes(8, "big") + hashlib.sha256(content).digest())
    proof = {"signed_at": signed_at, "signature": base64.urlsafe_b64encode(signed).decode()}
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    verifications = {**_UNSIGNED, _SIGNER: json.dumps(proof)}
    return SignedBundle(content, app_id, version, verifications, json.dumps({_SIGNER: public}))


def check_flower(allows_untested: bool = False) -> None:
    """Raise ``FlowerVersionError`` unless Flower has the hook's place, and is a tested release."""
    pull = getattr(supernode_module(), FUNCTION, None)
    if not pull or _PARAMETERS - signature(pull).parameters.keys():
        raise FlowerVersionError(
            f"--app needs {FUNCTION}, which Flower {flower_version()} has removed or changed. "
            "Upgrade flwr-gossip on all machines."
        )
    if untested_flower() and not allows_untested:
        raise FlowerVersionError(
            f"--app was tested with flwr{TESTED_FLOWER}, and Flower {flower_version()} may have "
            "further ways to start code. To accept that risk, add --allow-untested-flower. If the "
            "coordinator has a tested release, install that one here instead. Do not downgrade the "
            "coordinator: an older Flower cannot open its superlink.db."
        )


def admit_runs(own: SignedBundle, decide: Decide) -> None:
    """Have the SuperNode of this process run ``own`` in the runs that ``decide`` admits."""
    pull = getattr(supernode_module(), FUNCTION)

    def pull_own(*, get_run: Any, get_fab: Any, **others: Any) -> Any:
        bundles = {}

        def own_run(run_id: int) -> Any:
            run = get_run(run_id)
            fab = get_fab(run.fab_hash, run_id)
            is_plain = run.primary_task_type == SERVER_APP
            config = decide(ArrivingRun(run_id, is_plain, fab.content, run.override_config))
            if config is None:
                bundles[run_id] = replace(fab, content=b"", verifications=_UNSIGNED)
                return run
            bundles[run_id] = type(fab)(own.hash, own.content, own.verifications)
            # These three name the folder from which the app is loaded.
            names = {"fab_id": own.app_id, "fab_version": own.version, "fab_hash": own.hash}
            return replace(run, **names, override_config=config)

        return pull(get_run=own_run, get_fab=lambda _hash, run_id: bundles[run_id], **others)

    setattr(supernode_module(), FUNCTION, pull_own)


def supernode_module() -> Any:
    """Return the module of Flower with a SuperNode's loop, or None."""
    return module_at("flwr.supernode.start_client_internal")
