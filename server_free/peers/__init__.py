"""Peers hold the models of their node and serve them to the clients of other nodes.

A client calls its own peer through a private socket, for its models, orders and reports, and the
peers of other sites for their models. The ServerApp calls each peer for orders and reports. Calls
between machines go through the run's relay if there is no direct way. Nobody calls the ServerApp.

Another transport needs both sides: a class with the methods of ``PeerClient``
(``client/interface.py``), created in ``client/connect.py``, and a host based on
``server/base_host.py``.
"""
