"""``flwr-gossip compare``: tests by simulation whether another strategy would train an app faster.

A *candidate* is a strategy with its settings. A *trial* runs it with one network seed.

- :mod:`.command` has the flags, and :mod:`.steps` calls the rest in this order:
- :mod:`.project` copies the project, so that no file changes (:mod:`.copying`, :mod:`.overlays`);
- :mod:`.predictor` predicts times by theory and the clock, and :mod:`.candidates` chooses by them;
- :mod:`.wrappers` asks the strategies whether they accept a candidate;
- :mod:`.tournament` decides which trials run, and :mod:`.leaderboard` ranks their results;
- :mod:`.trials` keeps their results, and has :mod:`.runners` and :mod:`.worker` run them;
- :mod:`.advice` decides whether to switch, and :mod:`.turning` at which bandwidth that changes;
- :mod:`.answer` collects the result, and :mod:`.output` prints it;
- :mod:`.wording` has the names of the candidates, and their code.

The code of a single trial is in :mod:`.in_app`, and both sides share :mod:`.values` and
:mod:`.wrappers`. :mod:`.alone` is the option ``compare`` of a strategy, with which each node also
trains alone.
"""
