"""Client-side checkpointing: a client saves its state in its local peer, to survive a crash.

Flower stores ``Context.state`` only when its message ends, and a new run starts with an empty one.
So the client saves that state itself.

- :mod:`.state_store` is the stored form.
- :mod:`.state_keeper` decides which states still count, which is restored, and which are retained.
- :mod:`.checkpoint_ref` tells whether the state in Flower's context is the saved one.
- :mod:`.progress` tells a resumed run which models the peer has.
- :mod:`.saved_state` is what ``gossip_mod`` calls. It saves the state around each message.

The state includes ``private`` layers. It is saved after each round, and the peer serves it to no
other site. A query that the resumed run repeats changes the state once. Clients do not get back the
state of a ``start`` that had already returned.
"""
