"""Settings of the tests of ``convert``."""

import pytest


@pytest.fixture(scope="module", autouse=True)
def _no_package_index(offline_convert):
    """Ask no package index; test_resolution.py has one of its own."""
