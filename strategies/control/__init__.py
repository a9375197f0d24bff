"""The ServerApp's channel to the nodes, and its side of leases.

A *lease* keeps a ClientApp running, so that messages reach it through the node's peer instead of
through Flower. Senders do not know which route a message takes. :mod:`.machine` makes the
decisions, and :mod:`...server_free.messages.leases` defines the messages of a lease.

Before its first lease, a node gets one more Flower message, to which it replies with its peer's
address; :mod:`..nodes.known_peers` saves later runs that message. While ``start`` runs, whatever
the project sends with the same ``grid`` reaches its function with its mods and its ``Context``. A
lease ends

- on all nodes, between two rounds, after ten minutes or ``rounds_per_message`` rounds. Other runs
  get their turn, and Flower saves ``Context.state``. New leases cost one Flower message.
- on all nodes, when ``start`` returns or raises; or if the ten minutes are over, and the server's
  code has let a minute pass without a round or an evaluation.
- on one node, 20 s after the ServerApp has closed its connection, as it does when it is killed;
  after two minutes of mere silence; or if its own peer is gone for ``peer_timeout``. After an
  outage, a new lease follows.

The leases of converted ``start_client`` scripts, whose state is in their processes, end only with
the run or after a failure. After ``flwr stop`` or an abort, :mod:`.stopping` may end all earlier.
With a checkpoint, leases that were slow to start are extended, to at most an hour, if all peers are
reached and store their sites' state, and the SuperLink has no other run.

A node finishes its message unless its run is gone. The app's ``lifespan`` is entered once per
lease. If the process crashes, the message gets Flower's error reply, and the node a new lease.
Without a checkpoint, ``Context.state`` and private layers are then as they were when the crashed
lease began, and the log says so.

The ClientApp is imported once for each lease, and by plain Flower once for each message. So a seed
that is set at import, or a global variable that training changes, gives other numbers than with
Flower. Leases end by the clock, so such a run cannot be repeated either. Seed inside the train
function, and keep state in ``Context.state``.

If the ServerApp does not reach a node's peer within 10 s, directly or through a relay, the log
names the site once. Flower's messages then carry that node's orders, with the same result, and the
other nodes wait for it. The ServerApp tries again after ten minutes. A node that was reached before
first gets a second attempt, and during an outage further attempts for ten minutes. A
``peer_timeout`` above 10 s raises the limits of 10 s and 20 s in proportion.
"""
