"""One trial of ``flwr-gossip compare``: the project's app, with another way to train.

- :mod:`.takeover` catches the call with which the app starts its strategy;
- :mod:`.candidates` makes the strategy of the trial from that one;
- :mod:`.probe` observes the mean model of each round, and :mod:`.evaluators` evaluate it;
- :mod:`.curves` gives the evaluations their simulated times;
- :mod:`.trial` runs all this.
"""
