"""Connections between sites without open ports, through relays that both of them dial.

::

    reader's gRPC --CONNECT--> its Site --> relay <-- holder's Site --> holder's peer
         '------------------------ mutual TLS, end to end -----------------------'
"""
