"""Deaths and lost calls give no wrong sum; tests/stress/secure_faults.py has all steps."""

from unittest.mock import patch

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.protocol import Step
from flwr_gossip.strategies import serverless
from flwr_gossip.strategies.loop.carrier import MessageCarrier
from support.apps import over_grpc, play, quadratic_app
from support.secure_stage import Death, dying, losing_calls, members_by_round, own_peers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

ALL, SURVIVORS = (0, 1, 2, 3), (0, 2, 3)


@pytest.mark.parametrize(
    ("step", "has_sent", "members"),
    [(Step.SUMS, False, SURVIVORS), (Step.ACK, True, ALL)],
)
def test_one_death_never_costs_the_round(step, has_sent, members):
    death = Death(1, 1, Purpose.UPDATE, step, has_sent)
    with own_peers(4) as hosts, dying([death], hosts) as pending:
        rounds = members_by_round(hosts, 2)
    assert not pending
    assert rounds[0] == members
    assert rounds[1] in (ALL, SURVIVORS)


def test_only_clients_that_have_yet_to_start_get_the_long_time_for_that():
    setup, seconds = MessageCarrier._setup, []

    def note(*arguments):
        run = setup(*arguments)
        seconds.append(run.options.start_s)
        return run

    strategy = serverless(FedAvg(), secure=True, peer_timeout=50)
    with own_peers(3) as hosts, patch.object(MessageCarrier, "_setup", note):
        play(strategy, quadratic_app(), 3, 2, grid=over_grpc(hosts))
    assert (seconds[0], seconds[-1]) == (120, 100)


def test_lost_calls_are_repeated():
    with losing_calls(0.05) as calls, own_peers(3) as hosts:
        assert members_by_round(hosts, 2) == [(0, 1, 2)] * 2
    assert calls.lost
