"""A client frees its models for the next ones, and leaves the malloc of other programs alone."""

import platform
import subprocess
import sys
import weakref
from contextlib import ExitStack
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip import Gossip
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import HalfStep, fetcher
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays.serialization import Decoder
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support import platforms
from support.apps import over_grpc, peers, play, quadratic_app, to_record


@pytest.mark.parametrize("has_fault", [False, True])
def test_the_own_model_is_freed_before_the_next_training(has_fault):
    plan = Plan(topologies.ring(3), AllActive(3), 2)
    sent = [{"w": np.full(30_000, value)} for value in (3.0, 6.0, 12.0)]
    signature, own = models.signature(sent[0]), weakref.ref(sent[0]["w"])
    with PeerHost() as host, ExitStack() as stack:
        exchanges = []
        for node in range(3):
            context = RunContext("t", b"k" * 32, node, "s", (host.address,) * 3, 1, 2)
            link = stack.enter_context(connect(host.local_address, context))
            exchanges.append(open_exchange(plan, link, signature, ExchangeOptions(in_parts=False)))
            if node == 2 and has_fault:
                exchanges[node].publish_failure(node, 1, sent.pop(0), "no data")
            else:
                exchanges[node].publish(node, 1, HalfStep(sent.pop(0)))
        mixed = exchanges[0].mix(0, 1, trains=True)
        assert own() is None
    np.testing.assert_allclose(mixed.model["w"], 4.0 if has_fault else 7.0)


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"codec": "bf16"}, marks=pytest.mark.slow),
        pytest.param({"algorithm": "gradient-tracking"}, marks=pytest.mark.slow),
    ],
)
def test_a_large_model_arrives_in_the_memory_of_its_reader(monkeypatch, options):
    monkeypatch.setattr(fetcher, "MAX_MALLOC_THRESHOLD", 0)
    monkeypatch.setattr("support.apps.SHAPES", {"w": (3, 25_001), "b": (75_000,)})
    in_place, finish = [], Decoder.finish
    monkeypatch.setattr(
        Decoder, "finish", lambda *a: in_place.append(a[0]._is_in_place) or finish(*a)
    )

    def digest(grid):
        app = quadratic_app(update=lambda z, node, round: 0.9 * z + node)
        arrays = to_record(np.linspace(1, 2, 150_003), "float32")
        strategy = Gossip("ring", fraction_evaluate=0.0, final_average=False, **options)
        return play(strategy, app, 4, 2, arrays, grid=grid).digest

    with peers(4) as hosts:
        assert digest(over_grpc(hosts)) == digest(None)
    if not options:
        assert sum(in_place) == 4 * 2


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's settings")
@pytest.mark.parametrize(
    ("program", "variables", "is_changed"),
    [
        ("/bin/flwr-clientapp", {}, True),
        ("/bin/flwr-serverapp", {}, True),
        ("/bin/flwr-clientapp", {"MALLOC_TRIM_THRESHOLD_": "0"}, False),
        ("train.py", {}, False),
    ],
)
def test_malloc_is_set_only_in_the_processes_of_a_run(monkeypatch, program, variables, is_changed):
    libc = Mock()
    with monkeypatch.context() as patch:
        patch.setattr("ctypes.CDLL", lambda name: libc)
        patch.setattr("sys.argv", [program])
        patch.setattr("os.environ", variables)
        platforms.reuse_memory(10**10)
    assert libc.mallopt.call_count == (2 if is_changed else 0)
    assert all(0 <= call.args[1] < 2**31 for call in libc.mallopt.call_args_list)  # an int of C


FREE_IN_A_THREAD = """
import os, threading
from flwr_gossip.server_free.support import platforms

def resident():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

platforms.share_one_heap()
platforms.keep_free_memory()
before = resident()
thread = threading.Thread(target=lambda: [b"x" * size for size in [10**6] * 10])
thread.start()
thread.join()
platforms.return_free_memory()
print(resident() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="glibc's heaps")
def test_the_memory_that_other_threads_have_freed_is_returned():
    assert int(subprocess.check_output([sys.executable, "-c", FREE_IN_A_THREAD], env={})) < 3e6
