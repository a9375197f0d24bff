"""NAT traversal: connects sites without open ports through relays, which both sites dial.

::

    reader's gRPC --CONNECT--> its Site --> relay <-- holder's Site --> holder's peer
         '------------------------ mutual TLS, end to end -----------------------'

The reader fetches a model from the holder. If both sites have ``--direct``, the relay also
introduces them, and they try to replace the tunnel with a direct connection by TCP hole punching;
see :mod:`.punching` and :mod:`.direct`.
"""
