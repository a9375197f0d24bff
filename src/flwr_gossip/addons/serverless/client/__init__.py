"""Gets the model that the ServerApp has ordered, and takes a server optimizer's step."""
