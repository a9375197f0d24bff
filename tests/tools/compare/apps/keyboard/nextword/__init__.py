"""Next-word suggestions from a table of logits, with one row for each previous word."""
