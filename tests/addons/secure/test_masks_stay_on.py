"""What a single site says about its peer does not turn off the masks of the others."""

import logging
from unittest.mock import patch

import pytest
from flwr.serverapp.strategy import FedAvg
from msgspec.structs import replace

from flwr_gossip.clients import mod
from flwr_gossip.strategies import serverless
from support.apps import deployed, peers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 3


def test_one_site_that_reports_no_tls_unmasks_nobody(hosts, caplog):
    with_peer = mod._with_peer

    def report(reply, info):
        return replace(with_peer(reply, info), tls=info.address != hosts[0].address)

    with patch.object(mod, "_with_peer", report), caplog.at_level(logging.INFO, "flwr"):
        deployed(serverless(FedAvg(), folder=""), hosts, None, 1)
    assert "not masked" not in caplog.text


def test_a_run_in_which_no_peer_has_tls_says_that_it_has_no_masks(caplog):
    with peers(NODES) as hosts, caplog.at_level(logging.INFO, "flwr"):
        deployed(serverless(FedAvg(), folder=""), hosts, None, 1)
    assert caplog.text.count("With --insecure, the updates are not masked") == 1
