"""The app that both sides of the race run."""
