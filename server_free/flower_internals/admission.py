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

from ..errors import FlowerVersionError
from ..support.versions import TESTED_FLOWER, flower_version, untested_flower
from .lookup import module_at

_MODULE, _FUNCTION = "flwr.supernode.start_client_internal", "_pull_and_store_message"
_PARAMETERS = {"get_run", "get_fab", "trusted_entities"}
_SERVER_APP = "flwr-serverapp"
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


def sign(content: bytes, app_id: str, version: str) -> SignedBundle:
    """Sign a bundle with a new key, which is forgotten at once."""
    key, signed_at = Ed25519PrivateKey.generate(), 0
    signed = key.sign(signed_at.to_bytes(8, "big") + hashlib.sha256(content).digest())
    proof = {"signed_at": signed_at, "signature": base64.urlsafe_b64encode(signed).decode()}
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    verifications = {**_UNSIGNED, _SIGNER: json.dumps(proof)}
    return SignedBundle(content, app_id, version, verifications, json.dumps({_SIGNER: public}))


def check_flower() -> None:
    """Raise ``FlowerVersionError`` unless Flower is a tested release, and has the hook's place."""
    if untested_flower():
        reason = "is untested, and may have further ways to start code"
    elif not (pull := _pull_function()) or _PARAMETERS - signature(pull).parameters.keys():
        reason = f"lacks {_FUNCTION}, or has changed it"
    else:
        return
    raise FlowerVersionError(
        f"--app needs a tested Flower, but {flower_version()} {reason}. On all machines, run: "
        f'pip install --force-reinstall "flwr{TESTED_FLOWER}"'
    )


def admit_runs(own: SignedBundle, decide: Callable[[ArrivingRun], UserConfig | None]) -> None:
    """Have the SuperNode of this process run ``own`` in the runs that ``decide`` admits.

    That function returns the changes to the run config of ``own``, or None to refuse a run.
    """
    check_flower()  # it may have been upgraded since join began
    pull = _pull_function()

    def pull_own(*, get_run: Any, get_fab: Any, **others: Any) -> Any:
        bundles = {}

        def own_run(run_id: int) -> Any:
            run = get_run(run_id)
            fab = get_fab(run.fab_hash, run_id)
            is_plain = run.primary_task_type == _SERVER_APP
            config = decide(ArrivingRun(run_id, is_plain, fab.content, run.override_config))
            if config is None:
                bundles[run_id] = replace(fab, content=b"", verifications=_UNSIGNED)
                return run
            bundles[run_id] = type(fab)(own.hash, own.content, own.verifications)
            # These three name the folder from which the app is loaded.
            names = {"fab_id": own.app_id, "fab_version": own.version, "fab_hash": own.hash}
            return replace(run, **names, override_config=config)

        return pull(get_run=own_run, get_fab=lambda _hash, run_id: bundles[run_id], **others)

    setattr(module_at(_MODULE), _FUNCTION, pull_own)


def _pull_function() -> Any:
    return getattr(module_at(_MODULE), _FUNCTION, None)
