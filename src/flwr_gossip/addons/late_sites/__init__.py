"""The option ``wait_for``: rounds that go on without their slowest nodes."""
