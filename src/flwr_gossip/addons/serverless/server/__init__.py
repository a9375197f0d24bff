"""The ServerApp's side of ``serverless``: orders each step, and tracks where the models are."""
