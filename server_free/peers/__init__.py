"""Transport and storage of models: each node's *peer* serves them to other nodes over gRPC.

A client calls its local peer through a private socket (by default a Unix socket), to publish models
and exchange orders and reports, and fetches models from the peers of other sites. The ServerApp
calls each peer to send orders and get reports. Calls between machines go through the run's relay if
there is no direct route. Nobody calls the ServerApp.

Another transport needs both sides: a class with the methods of ``PeerClient``
(``client/interface.py``), created in ``client/connect.py``, and a host that serves a ``Mailbox``
(``server/mailbox.py``).
"""

import os

# Before gRPC starts. It would log each fork, and each failed handshake, whether from a stranger or
# from a ServerApp that calls before the client has opened its inbox for orders.
os.environ.setdefault("GRPC_VERBOSITY", "error")
