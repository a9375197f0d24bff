"""A Flower app that trains a large perceptron in numpy."""
