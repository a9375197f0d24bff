"""The client's side of a lease, during which one Flower message keeps the ClientApp running.

:mod:`...server_free.messages.leases` defines the messages.
"""
