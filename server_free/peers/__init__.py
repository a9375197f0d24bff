"""Peers hold the models of their node and serve them to the clients of other nodes.

Another transport needs both sides: a class with the methods of ``PeerClient``
(``client/interface.py``), created in ``client/connect.py``, and a host based on
``server/base_host.py``.
"""
