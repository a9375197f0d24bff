"""The option ``rehearsal``: a few measured rounds, and a forecast for the whole run."""
