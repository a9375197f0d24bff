"""The nodes as the ServerApp sees them: joining, the roster, replies, retries, relay tickets."""
