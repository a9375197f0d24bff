"""The nodes' side of ``serverless``: getting the global model, and server optimizer steps."""
