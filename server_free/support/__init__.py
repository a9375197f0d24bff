"""General helpers that know nothing of training: logs, validation, tables, random numbers."""
