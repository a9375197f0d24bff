"""One small case of each check in ``benchmarks/compare_advice.py``."""

import pytest

from compare_advice import keeps_despite_noise, switch_pays

pytestmark = pytest.mark.slow


def test_noise_is_no_reason_to_switch(tmp_path):
    assert keeps_despite_noise(tmp_path / "noise", 0)


def test_a_slow_server_gets_code_that_is_faster(tmp_path):
    assert switch_pays(tmp_path / "slow", 0, size=50_000, seeds=(1000,))
