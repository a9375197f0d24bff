"""The state that the project's code keeps at the ServerApp, as part of a checkpoint."""
