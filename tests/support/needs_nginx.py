"""Skip the checks of the reverse proxy on machines without nginx, except in CI."""

import os

import pytest

from support.services import NGINX, NO_NGINX


def require_nginx() -> None:
    """Skip this test if nginx is missing; fail instead if the variable CI is set."""
    if NGINX is None:
        if os.environ.get("CI"):
            pytest.fail(NO_NGINX)
        pytest.skip(NO_NGINX)
