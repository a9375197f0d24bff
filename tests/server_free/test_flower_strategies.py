"""Exactly those of Flower's strategies that read single models are refused by their class."""

import pytest
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_gossip.server_free.options.needs_server import base_advice

READ_NO_SINGLE_MODEL = {
    *("Strategy", "FedAvg", "FedProx", "FaultTolerantFedAvg"),
    *("FedOpt", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"),
    "DifferentialPrivacyClientSideFixedClipping",
    "DifferentialPrivacyServerSideFixedClipping",
}


@pytest.mark.parametrize("api", [old, new])
def test_flowers_strategies_run_or_get_advice(api):
    for name in set(api.__all__) - {"Result"}:
        advice = base_advice(f"{api.__name__}.{name}")
        if name in READ_NO_SINGLE_MODEL:
            assert advice == ""
        else:
            assert advice.startswith(f"{name} ")


def test_the_advice_names_the_nearest_option():
    assert "robust=1" in base_advice("Krum")
    assert "FixedClipping" in base_advice("DifferentialPrivacyServerSideAdaptiveClipping")
