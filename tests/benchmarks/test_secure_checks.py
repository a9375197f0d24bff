"""``secure_faults.py`` and ``secure_markers.py`` cover the default masks, and notice a leak."""

from types import SimpleNamespace

import pytest

from common.secure_app.secure_app import task
from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.protocol import Step
from stress import secure_faults, secure_markers
from support.secure_stage import Death


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
def test_a_mean_lacks_the_dropped_reply_and_the_site_that_has_died():
    death = Death(secure_faults.VICTIM, 2, Purpose.UPDATE, Step.SUMS, has_sent=False)
    members, _ = secure_faults.after("dropping", death, peer_timeout=50)
    assert members == secure_faults.SITES - 2


@pytest.mark.parametrize(
    ("folder", "right"), [("peer-1", {"dropping"}), ("peer-0", set()), ("superlink", set())]
)
def test_only_a_site_that_waits_for_the_strategy_may_have_its_marker(folder, right, tmp_path):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "model").write_bytes(task.marker(1).tobytes())
    found = secure_markers.search(SimpleNamespace(home=tmp_path), 2)
    assert {s for s in secure_markers.SIDES if secure_markers.is_right(s, found, 2)} == right
