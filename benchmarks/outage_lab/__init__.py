"""The parts of ``benchmarks/outages.py``: machines, events, an app, and the checks of its runs."""
