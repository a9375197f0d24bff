"""The peers that the tests of a file share."""

import pytest

from support.secure_sites import tls_peers


@pytest.fixture(scope="module")
def hosts(request, tmp_path_factory):
    """Run a peer with TLS for each of the file's ``NODES``."""
    with tls_peers(request.module.NODES, tmp_path_factory.mktemp("keys")) as started:
        yield started
