"""The ServerApp's ledger, and its part in shared noise."""
