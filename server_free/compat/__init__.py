"""Names and arguments of earlier releases, which keep working."""
