"""Asks a SuperLink whether it knows the key of a SuperNode.

``flower-supernode`` cannot tell: it fails in the same words if the key is unknown and if the node
is online already.
"""

from __future__ import annotations

from http import HTTPStatus

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from .lookup import find


def refuses_key(address: str, ca: str, key: EllipticCurvePrivateKey, node_id: int) -> bool:
    """Return True if the SuperLink says that ``key`` is not registered for this node.

    False means that it is, or that there is no way to tell, as with Flower 1.38 and 1.39.
    """
    client, signer, request = map(
        find, ("FleetHttpClient", "NodeAuthHttpInterceptor", "GetRunRequest")
    )
    try:
        signers = [signer(key, key.public_key())]
        with client.from_server_address(address, False, ca.encode(), signers) as fleet:
            fleet.GetRun(request(node={"node_id": node_id}))  # no run has the id 0
    except Exception as error:  # also if Flower lacks these classes, or has changed them
        response = getattr(error, "response", None)
        return getattr(response, "status_code", None) == HTTPStatus.UNAUTHORIZED
    return False
