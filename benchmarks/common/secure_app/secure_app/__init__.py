"""A Flower app for the benchmarks of secure aggregation."""
