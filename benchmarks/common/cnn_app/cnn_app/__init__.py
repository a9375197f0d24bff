"""A plain Flower app: a CNN learns MNIST-1D from sites with unequal data."""
