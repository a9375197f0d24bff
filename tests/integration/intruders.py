"""Ask the peers of an ended run for a model under several identities, and print the answers.

``test_closed_sites.py`` starts this on a site's machine, with the folders of the machines and the
sockets of two peers. Every reader is given the run's key, which is the worst case. The
output has three answers for each: of the relay, of the open peer, and of a closed peer.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import msgspec

from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.own_keys import KEY_FILE
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import RECORD, _read_record
from flwr_gossip.server_free.peers.tunnel import tickets
from flwr_gossip.server_free.peers.tunnel.dialling import try_relays
from flwr_gossip.server_free.peers.tunnel.protocol import Read
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket, Token
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sites.membership import Membership

OPEN, REMOVED, CLOSED, VICTIM, MEMBER = range(5)
TIMEOUTS = FetchTimeouts(silence_s=60.0, start_s=3.0)


def main(homes: Path, open_peer: str, closed_peer: str, relay: str, last_round: int) -> None:
    def peer_folder(site: int) -> Path:
        (folder,) = homes.glob(f"site-{site}/gossip/sites/*")
        return folder

    (record,) = peer_folder(CLOSED).glob(f"store/*/{RECORD}")
    stored = _read_record(record)
    run = RunContext(stored.name, stored.key, 0, "", stored.addresses, members=stored.members)
    token = Token.read(homes / "coordinator" / "gossip-relay")

    def as_node(node: int, certificate: str, ticket: Ticket) -> RunContext:
        certificates = list(run.members.certificates)
        certificates[node] = certificate
        members = Membership(run.members.version, tuple(certificates))
        access = RelayAccess((ticket.encode(),), closed=(CLOSED,))
        return replace(run, node=node, members=members, relays=access)

    def ask(site: int | None, node: int, ticket: Ticket) -> list[str]:
        """Read with the key of ``site``, or a new one, directly and through the relay."""
        keys = Path(tempfile.mkdtemp(dir=homes))
        if site is not None:
            shutil.copy(peer_folder(site) / "store" / KEY_FILE, keys)
        with PeerHost(own_key=str(keys)) as own:
            context = as_node(node, own.info.certificate, ticket)
            if ticket.run == "other" and token.has_issued(ticket):
                for holder, local in ((OPEN, open_peer), (CLOSED, closed_peer)):
                    theirs = as_node(
                        node, own.info.certificate, token.ticket(relay, "other", holder)
                    )
                    connect(local, replace(theirs, training="other", node=holder)).close()
            direct = fetch(own, replace(context, relays=None), OPEN)
            return [
                direct,
                fetch(own, context, CLOSED) if token.has_issued(ticket) else "no tunnel",
            ]

    def fetch(own: PeerHost, context: RunContext, holder: int) -> str:
        with connect(own.local_address, context) as link:
            (found,) = link.fetch([ModelId(last_round, holder, holder)], TIMEOUTS)
        return f"{found.kind}: {found.reason}" if isinstance(found, Missing) else "served"

    def ticket(node: int, name: str = run.training, by: Token = token) -> Ticket:
        return by.ticket(relay, name, node)

    with patch.object(tickets, "VALID_S", tickets.VALID_S - 3600):  # as if an hour old
        before_removal = ticket(REMOVED)
    edit = msgspec.structs.replace
    readers = {
        "member": (MEMBER, MEMBER, ticket(MEMBER)),
        "stranger": (None, VICTIM, ticket(VICTIM, by=Token(token.pin, bytes(32)))),
        "stranger with a stolen ticket": (None, VICTIM, ticket(VICTIM)),
        "another name": (MEMBER, VICTIM, ticket(MEMBER)),
        "another name in the ticket": (MEMBER, VICTIM, edit(ticket(MEMBER), node=VICTIM)),
        "another run": (None, VICTIM, ticket(VICTIM, "other")),
        "another run in the ticket": (None, VICTIM, edit(ticket(VICTIM, "x"), run=run.training)),
        "removed": (REMOVED, REMOVED, before_removal),
    }
    tunnels = [asyncio.run(try_relays([Read(one, CLOSED)])) for *_, one in readers.values()]
    with ThreadPoolExecutor(len(readers)) as pool:
        models = pool.map(lambda reader: ask(*reader), readers.values())
        answers = zip(readers, tunnels, models, strict=True)
        print(json.dumps({name: [tunnel or "joined", *found] for name, tunnel, found in answers}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:5], int(sys.argv[5]))
