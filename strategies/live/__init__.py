"""The ServerApp's side of leases; see :mod:`...server_free.leases`.

It lies below Flower's ``Grid``: code that sends messages does not know which way they take.
"""
