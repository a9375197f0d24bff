"""The code inside the process of a ``compare`` trial: the project's app, with the tested strategy.

- :mod:`.takeover` catches the call with which the app starts its strategy;
- :mod:`.candidates` builds the tested strategy from the app's strategy;
- :mod:`.probe` observes the mean model of each round, and :mod:`.evaluators` evaluate it;
- :mod:`.curves` gives the evaluations their simulated times;
- :mod:`.trial` runs all this.
"""
