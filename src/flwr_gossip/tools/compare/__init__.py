"""``flwr-gossip compare``: tests by simulation whether another strategy would train an app faster.

A *candidate* is a strategy with its settings. A *trial* runs it with one network seed.

- :mod:`.command` has the flags, and :mod:`.steps` calls the rest in this order:
- :mod:`.project` copies the project, so that no file changes (:mod:`.copying`, :mod:`.overlays`);
- :mod:`.candidates` has the fixed list of candidates, with their names and their code;
- :mod:`.race` decides which trials run, and :mod:`.leaderboard` ranks their results;
- :mod:`.trials` keeps their results, and has :mod:`.runners` and :mod:`.worker` run them;
- :mod:`.advice` decides whether to switch;
- :mod:`.answer` collects the result, and :mod:`.output` prints it.

The code of a single trial is in :mod:`.in_app`, and both sides share :mod:`.values` and
:mod:`.candidates`. :mod:`.alone` is the option ``compare`` of a strategy, with which each node also
trains alone.
"""
