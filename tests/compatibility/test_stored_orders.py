"""A run that version 0.15 left in the middle of an order ends as an unbroken one does."""

import pickle

import numpy as np
import pytest

from support.stored_data import about_run, unpack
from support.stored_orders import ARCHIVE, CUT, SCENARIOS, about_result, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes")]


@pytest.mark.parametrize("name", SCENARIOS)
def test_an_interrupted_order_is_resumed_from_the_stores(name, tmp_path):
    right, trained = unpack(ARCHIVE, tmp_path, f"{name}/")["results"][name], []
    folder = tmp_path / name
    found = about_result(
        train(name, folder / "peers", trained.append, resume=folder / "checkpoint")
    )
    # Version 0.15 has rounded this small model in the remaining rounds too, which are now exact.
    rtol = 1e-4 if name.startswith("int8") else 1e-9
    for key in ("model", "train", "server"):
        np.testing.assert_allclose(found.pop(key), right.pop(key), rtol=rtol, err_msg=key)
    assert found == right
    assert min(trained) >= (CUT if ".read." in name else CUT - 2)  # its order began there


def test_run_folders_and_pickled_results_open(tmp_path):
    right = unpack(ARCHIVE, tmp_path, "runs/")
    for name in SCENARIOS:
        folder = tmp_path / "runs" / name
        assert about_run(folder) == right["runs"][name]
        result = pickle.loads((folder / "result.pickle").read_bytes())  # noqa: S301
        assert about_result(result) == right["results"][name]
