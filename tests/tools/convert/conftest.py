"""Settings of the tests of ``convert``."""

from importlib.metadata import requires

import pytest
from packaging.requirements import Requirement

from flwr_gossip.tools.convert.packaging import dependency


@pytest.fixture(scope="module", autouse=True)
def _no_package_index(offline_convert):
    """Ask no package index; test_resolution.py has one of its own."""


@pytest.fixture(scope="module", autouse=True)
def _extras_parsed_once():
    """Parse the requirements of this package's extras once; that is a fifth of a conversion."""
    parsed = {line: Requirement(line) for line in requires("flwr-gossip") if "extra ==" in line}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependency, "Requirement", lambda line: parsed.get(line) or Requirement(line))
        yield
