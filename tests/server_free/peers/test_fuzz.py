"""A thousand nonsensical inputs to a real peer; ``tests/support/fuzz_peer.py`` throws more."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support import fuzz_peer


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="memory is read from /proc")
@pytest.mark.slow
def test_invalid_requests_are_refused_and_use_up_no_resources() -> None:
    report = fuzz_peer.fuzz(1_000, seed=1)
    assert report.wrong == []
    assert report.inputs == 1_000
    assert report.outcomes["network", "bad token", "PERMISSION_DENIED"] > 0
    assert report.outcomes["network", "overstated length", "INVALID_ARGUMENT"] > 0
    assert {side for side, _, _ in report.outcomes} == {"network", "local", "decoder"}


@pytest.mark.slow
def test_the_fuzzer_notices_a_model_that_is_served() -> None:
    with fuzz_peer.running_peer() as peer:
        fuzz_peer.publish_good(peer)
        good = fuzz_peer.good_request(peer.address, fuzz_peer.challenge_of(peer))
        with grpc.insecure_channel(peer.address) as channel:
            path = "/flwr_gossip.peers.Peer/Fetch"
            outcome = fuzz_peer.throw(channel, path, False, [good.SerializeToString()])
    assert outcome == "SERVED"


NETWORK = [f"/flwr_gossip.peers.Peer/{name}" for name in ("Fetch", "Ask", "Probe", "Stop")]


@pytest.mark.slow
def test_any_bytes_are_refused() -> None:
    """Hypothesis reduces failures to a small example: raw bytes, or a valid request with some."""
    with fuzz_peer.running_peer() as peer:
        fuzz_peer.publish_good(peer)
        good = fuzz_peer.good_request(peer.address).SerializeToString()
        with grpc.insecure_channel(peer.address) as channel:

            @settings(max_examples=300)
            @given(
                path=st.sampled_from(NETWORK),
                cut=st.integers(0, len(good)),
                junk=st.binary(max_size=300),
                rest=st.integers(0, len(good)),
            )
            def throw(path: str, cut: int, junk: bytes, rest: int) -> None:
                outcome = fuzz_peer.throw(channel, path, False, [good[:cut] + junk + good[rest:]])
                assert outcome in fuzz_peer.REFUSALS | fuzz_peer.HARMLESS

            throw()
        assert fuzz_peer.serves(peer)
