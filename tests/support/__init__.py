"""Support for the tests and benchmarks: the reference, apps, fuzzers and test deployments."""
