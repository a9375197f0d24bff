"""Asks a SuperLink whether a SuperNode's key is registered, so that ``join`` detects revocation.

``flower-supernode`` cannot tell: it fails with the same error if the key is unknown and if the node
is online already.
"""

from __future__ import annotations

from http import HTTPStatus

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from .lookup import find


def refuses_key(address: str, ca: str, key: EllipticCurvePrivateKey, node_id: int) -> bool:
    """Return True if the SuperLink says that ``key`` is not registered for this node.

    False means that it is registered, or that we cannot tell, as with Flower 1.38 and 1.39.
    """
    client_cls, signer_cls, request_cls = map(
        find, ("FleetHttpClient", "NodeAuthHttpInterceptor", "GetRunRequest")
    )
    try:
        signers = [signer_cls(key, key.public_key())]
        with client_cls.from_server_address(address, False, ca.encode(), signers) as fleet:
            fleet.GetRun(request_cls(node={"node_id": node_id}))  # no run has the id 0
    except Exception as error:  # also if Flower lacks these classes, or has changed them
        response = getattr(error, "response", None)
        return getattr(response, "status_code", None) == HTTPStatus.UNAUTHORIZED
    return False
