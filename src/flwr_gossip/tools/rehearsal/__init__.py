"""The strategies' option ``rehearsal``: times a few rounds, and forecasts the whole run."""
