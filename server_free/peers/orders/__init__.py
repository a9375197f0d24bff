"""Live orders from the ServerApp to a running client, and the client's reports.

    ServerApp (lines) ---calls---> peer (service) <---calls--- client (inbox)

The peer only joins the two calls. The ends number, seal and acknowledge what they send (stream),
with the key of an invitation that travels in Flower's message.

That message also brings the ServerApp's self-made certificate. The key is for this client and this
message alone.

- The peer puts a call through only if the ServerApp has signed it, and never the same call twice.
  It trusts that certificate beside its CA or the members' keys, but serves no model to it.
- The ServerApp checks the peer against the self-made certificate or the CA that the site has named
  in a Flower message.
- Both ends number what they send, and encrypt and authenticate it with their key (AES-GCM), also
  with ``--insecure``. They ignore forged and replayed data, and repeat lost data. The peer lacks
  the key, and holds about a megabyte for a client.
- Withholding cannot be prevented. If nothing gets through, the node fails as if it were switched
  off. With ``--insecure``, a man in the middle can also claim that a client has crashed.

The limits for strangers slow large orders down to about 100 kB for each round trip, but not
reports.
"""
