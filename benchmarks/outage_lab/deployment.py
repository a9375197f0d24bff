"""The deployment of ``examples/multi_machine``, with units that restart, in network namespaces."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from harness.local_processes import LocalError, private_folder, tail, wait_until
from support import firewalls
from support.local_servers import ONE_PORT, Value, pairs
from support.machines import Machine, Machines, NoNamespaces, machines
from support.services import EXAMPLE, Services, create_auth_key, issue, unit
from support.sites import PEER_PORT, RELAY_PORT

from .ledger import SITES
from .units import Host, Journal, Restart, Service, Unit

APP = Path(__file__).resolve().parent / "app"
RUN_UNIT = "flwr-gossip-run@"
PUBLIC_PORT = 8000
OPEN, BEHIND_PROXY = 0, 3
READY_S = 600.0


@dataclass(frozen=True, slots=True)
class Deployment:
    """A coordinator and four sites.

    Attributes
    ----------
    network : Machines
        The coordinator, and for each site its machine or the router in front of it.
    relay : Unit, optional
        None if all sites have an open port.
    """

    network: Machines
    services: Services
    journal: Journal
    coordinator: Host
    superlink: Unit
    relay: Unit | None
    sites: Sequence[Host]

    @property
    def units(self) -> list[Unit]:
        """The units of all machines."""
        return [one for host in (self.coordinator, *self.sites) for one in host.units]

    def wait_for(self, units: Sequence[Unit]) -> None:
        """Wait until the units are ready; raises ``LocalError`` if that takes too long."""
        if not wait_until(lambda: all(one.is_ready for one in units), READY_S):
            names = [one.service.name for one in units if not one.is_ready]
            raise LocalError(f"{names} not ready after {READY_S:g} s.\n{tail(self.journal.file)}")

    def register_sites(self) -> None:
        """Register the sites' keys with the SuperLink, as its operator does."""
        with self.coordinator.machine.inside():
            for host in self.sites:
                self.services.register(host.machine.name)

    @contextmanager
    def cut(self, some: Sequence[Machine], others: Sequence[Machine]) -> Iterator[None]:
        """Silently drop all packets between two groups of machines on the switch."""
        with ExitStack() as stack:
            for one, other in product(some, others):
                self.network.cut(one, other)
                stack.callback(self.network.mend, one, other)
            yield

    @contextmanager
    def running(self, config: Mapping[str, Value]) -> Iterator[Unit]:
        """Enable and start the unit of ``flwr-gossip run`` on the coordinator."""
        machine, home = self.coordinator.machine, self.superlink.service.home
        relay = f"{machine.address}:{RELAY_PORT}" if self.relay else ""
        shutil.copytree(APP, home / "projects" / APP.name, dirs_exist_ok=True)
        command, env = unit(RUN_UNIT, {})
        command = [word.replace("%i", APP.name) for word in command]
        command += ["--run-config", pairs({**config, "relay": relay})]
        command, env = self.services.moved(command, env, home)
        service = Service("run", machine, home, command, env, Restart.of(RUN_UNIT))
        run = Unit(service, self.journal)
        self.coordinator.units.append(run)
        run.start()
        try:
            yield run
        finally:
            run.stop()
            self.coordinator.units.remove(run)


@contextmanager
def deployed(all_open: bool, direct: bool = False) -> Iterator[Deployment]:
    """Start a deployment, and remove it at the end.

    Site 0 has an open port, sites 1 and 2 are behind a NAT, and site 3 has only an HTTP proxy. With
    ``all_open``, all have an open port, and there is no relay. With ``direct``, all have
    ``--direct``, and the NATs allow it.
    """
    if reason := firewalls.why_not():
        raise NoNamespaces(reason)
    if shutil.which("conntrack") is None:
        raise NoNamespaces("conntrack is not installed (package conntrack)")
    with ExitStack() as stack:
        network = stack.enter_context(machines(["coordinator", *(f"site-{n}" for n in SITES)]))
        folder = stack.enter_context(private_folder())
        first, *routers = network.all
        services = Services(folder, f"{first.address}:{PUBLIC_PORT}")
        journal = Journal(folder / "journal.log")
        issue(services.keys, "superlink", first.address, "localhost", "127.0.0.1")
        superlink = Unit(_superlink(services, first), journal)
        relay = None if all_open else Unit(_relay(services, first), journal)
        coordinator = Host(first, [superlink, relay] if relay else [superlink])
        if ONE_PORT:
            coordinator.units.append(Unit(_nginx(services, first), journal))
        sites = []
        for site, place in zip(SITES, routers, strict=True):
            is_open = all_open or site == OPEN
            if not is_open:
                proxy = folder / "proxy" if site == BEHIND_PROXY else None
                place = stack.enter_context(firewalls.behind(place, proxy, keeps_ports=direct))
            create_auth_key(services.keys, place.name)
            sites.append(
                Host(place, [Unit(_site(services, place, site, is_open, direct), journal)])
            )
        deployment = Deployment(network, services, journal, coordinator, superlink, relay, sites)
        for one in deployment.units:
            stack.callback(one.stop)

        for one in coordinator.units:
            one.start()
        deployment.wait_for(coordinator.units)
        deployment.register_sites()
        for host in sites:
            host.units[0].start()
        deployment.wait_for(deployment.units)
        yield deployment


def _superlink(services: Services, machine: Machine) -> Service:
    home = services.link.log.parent
    command, env = unit("flower-superlink", {})
    if not ONE_PORT:
        command += ["--fleet-api-address", services.public]
    command, env = services.moved(command, env, home)
    connection = (EXAMPLE / "config.toml").read_text()
    (home / "config.toml").write_text(connection.replace("/etc/flower", str(services.keys)))
    restart = Restart.of("flower-superlink")
    return Service("superlink", machine, home, command, env, restart, "Uvicorn running on")


def _relay(services: Services, machine: Machine) -> Service:
    home = services.link.log.parent
    command, env = services.moved(*unit("flwr-gossip-relay", {}), home)
    restart = Restart.of("flwr-gossip-relay")
    return Service("relay", machine, home, command, env, restart, "The relay listens")


def _nginx(services: Services, machine: Machine) -> Service:
    home = services.folder / "nginx"
    command = services.proxy_command()
    return Service("nginx", machine, home, command, {}, Restart(), "start worker process")


def _site(services: Services, machine: Machine, site: int, is_open: bool, direct: bool) -> Service:
    name = "flwr-gossip" if is_open else "flower-supernode"
    variables = {
        "ADVERTISE": f"{machine.address}:{PEER_PORT}",
        "SUPERLINK": services.public,
        "NAME": machine.name,
        "PARTITION": str(site),
        "PARTITIONS": str(len(SITES)),
    }
    if site == BEHIND_PROXY and not is_open:
        variables |= {"https_proxy": firewalls.PROXY, "no_proxy": "127.0.0.1,localhost"}
    command, env = unit(name, variables)
    if direct:
        command.insert(command.index("--"), "--direct")
    if is_open:  # the peers have no CA, and make their own keys
        for flag in ("--ssl-certfile", "--ssl-keyfile", "--ssl-ca-certfile"):
            place = command.index(flag)
            del command[place : place + 2]
    home = services.folder / machine.name
    command, env = services.moved(command, env, home)
    return Service(machine.name, machine, home, command, env, Restart.of(name), "SuperNode ID:")
