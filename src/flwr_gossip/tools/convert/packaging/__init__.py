"""The parts of a project that ``flwr run`` sends and installs: its bundle and requirements."""
