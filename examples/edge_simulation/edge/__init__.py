"""edge: a Flower app with PyTorch, for many small devices."""
