"""A deployment of version 0.15 and Flower 1.42 goes on after both have been upgraded.

The archive has the Flower homes of a coordinator and two sites, after a run was stopped in round 3
of 6. Its keys existed only for this purpose. The test moves it to another folder and to free ports.
"""

import json
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from flwr_gossip.server_free.sites.invited import read_record
from flwr_gossip.tools.deploy.invitations import read_invitation
from flwr_gossip.tools.supervisor import submission
from harness.local_processes import free_port, private_folder
from support.commands import CALL_S, ONLINE, READY, Operator, wait_for
from support.local_servers import FLOWER
from support.needs_nginx import require_nginx
from support.stored_data import unpack

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * CALL_S),
    pytest.mark.skipif(FLOWER < (1, 47), reason="a coordinator refuses this Flower"),
]


def unpack_moved(folder, address, relay):
    """Unpack the deployment as if it had been made here; return its final model, as printed."""
    stored = unpack("0.15.0+488844f-flower-1.42", folder)
    for file in folder.rglob("*"):
        file.chmod(0o700 if file.is_dir() else 0o600)
    own = folder / "hub/gossip"
    (run,) = own.glob("submissions/*/*.json")
    for file in (run, *own.glob("trainings/*/training.json")):
        file.write_text(file.read_text().replace(stored["folder"], str(folder)))
    request = submission.TrainingKey(**json.loads(run.read_text())["request"])
    run.parent.rename(run.parent.with_name(submission._folder_of(request).name))
    record = own / "coordinator/coordinator.json"
    replace(read_record(record), address=address, relay=relay).write(record)
    for file in folder.glob("*/*.invite"):
        file.write_text(replace(read_invitation(file), address=address, relay=relay).text())
    return stored["final"]


def test_the_sites_return_and_the_stopped_run_continues():
    require_nginx()
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        address, relay = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        final = unpack_moved(folder, address, relay)
        hub = Operator(folder / "hub")
        wait_for(stack.enter_context(hub.start("coordinator", address, f"--relay={relay}")), READY)
        for name in "ab":
            join = Operator(folder / name).start("join", f"{name}.invite", "--any-app")
            wait_for(stack.enter_context(join), ONLINE)
        code, log = hub.call("run", "app", "--continue")
    assert code == 0 and "Resuming after round 3" in log
    assert f"The model: {final}" in log
