"""The control channel of a lease: the ServerApp's orders to a running client, and its reports.

    ServerApp (connections) ---calls---> peer (service) <---calls--- client (inbox)

The peer only forwards between the two gRPC calls. The ends number, encrypt and acknowledge their
messages (stream). Their key comes from an *invitation* in the Flower message that begins the lease.

That message also carries the ServerApp's self-signed certificate. The key is for this client and
this message alone.

- The peer forwards a call only if the ServerApp has signed it, and never the same call twice. It
  trusts that certificate beside its CA or the members' keys, but serves no model to it.
- The ServerApp checks the peer against the self-signed certificate or the CA that the site has
  named in a Flower message.
- Both ends encrypt and authenticate their messages (AES-GCM), also with ``--insecure``. They ignore
  forged and replayed data, and retransmit lost data. The peer lacks the key, and buffers about a
  megabyte per client.
- Withholding cannot be prevented. If nothing gets through, the node fails as if it were switched
  off. With ``--insecure``, a man in the middle can also claim that a client has crashed.

The peer's small receive window, a guard against strangers, limits orders to about 100 kB per
connection and round trip. Reports are not affected.
"""
