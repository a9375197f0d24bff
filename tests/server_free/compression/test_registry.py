"""The names of the codecs and their error texts follow from ``FOR_MODELS`` alone."""

import importlib.util
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from flwr_gossip.server_free.compression import CODECS, quantizers
from flwr_gossip.server_free.compression.half import Float16
from flwr_gossip.server_free.compression.quantizers import TAPERED_INT8, ModelFormat
from flwr_gossip.server_free.errors import PlanError

LOSSY = replace(TAPERED_INT8, name="new")


@pytest.mark.parametrize(
    ("entry", "new_codecs"),
    [
        (ModelFormat(Float16()), {"new"}),
        (ModelFormat(LOSSY), {"new:lossy"}),
        (ModelFormat(LOSSY, works_with_choco=True), {"new:lossy", "choco:new"}),
    ],
)
def test_one_entry_gives_a_format_its_codecs_and_its_advice(monkeypatch, entry, new_codecs):
    monkeypatch.setitem(quantizers.FOR_MODELS, "new", entry)
    # The table is built at import, so load a second copy of the module.
    spec = importlib.util.spec_from_file_location(
        f"{quantizers.__package__}.codec_copy", Path(quantizers.__file__).with_name("codec.py")
    )
    codec = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, codec)
    spec.loader.exec_module(codec)

    assert set(codec.CODECS) - set(CODECS) == new_codecs
    for name in new_codecs:
        assert codec.Codec(name).quantizer is entry.quantizer
    with pytest.raises(PlanError, match=re.escape(", ".join(codec.CODECS))):
        codec.Codec("unknown")
    if entry.quantizer.has_error_floor:
        with pytest.raises(PlanError) as error:
            codec.Codec("new")
        assert set(re.findall(r"codec='(.+?)'", str(error.value))) == new_codecs
