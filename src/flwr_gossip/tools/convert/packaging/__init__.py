"""Prepares what ``flwr run`` sends and installs after ``convert``: the bundle and requirements."""
