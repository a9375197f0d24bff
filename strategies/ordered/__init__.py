"""Runs in which each training, mean and evaluation of one common model has an order of its own."""
