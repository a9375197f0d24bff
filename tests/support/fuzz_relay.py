"""Send malformed messages to a relay on loopback, and check that it survives.

    PYTHONPATH=tests:examples python -m support.fuzz_relay --runs 10000

The inputs are random bytes outside and inside TLS, wrong lengths, deep nesting, and messages with
damaged bytes or with fields of the wrong type or size. They come as a connection's first message,
and from a registered member. None has an intact ticket of the run that is in progress, and none may
be admitted to it. At the end that run's tunnel must still work, no task may have failed, and no
file may be left open.

With ``--runs 3000``, the relay admitted none, and its tunnels kept working.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import random
import socket
import sys
import tempfile
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from flwr_gossip.server_free.peers.tunnel import protocol
from flwr_gossip.server_free.peers.tunnel.connection import Connection
from flwr_gossip.server_free.peers.tunnel.protocol import Accepted, Answer, Hold, Read, Rejected
from flwr_gossip.server_free.support.logs import LOGGER
from support.tunnels import Relay, echo_site, open_tunnel, running_relay, who_answers

HARMLESS = {"refused", "closed"}
ODD = (None, True, -1, 1 << 63, 1e308, "", "\0", "x" * 300, b"", b"x" * 33, [], [[]], {}, {"": 0})


@dataclass(slots=True)
class Report:
    """The number of inputs by outcome, and everything that went wrong."""

    outcomes: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)


def framed(body: bytes) -> bytes:
    """Return ``body`` with its length."""
    return len(body).to_bytes(2) + body


def nonsense(rng: random.Random, relay: Relay) -> bytes:
    """Return one input."""
    good = relay.ticket(0)
    # One field differs from what was signed.
    change = rng.choice(
        [{"mac": rng.randbytes(32)}, {"node": 1}, {"run": "other"}, {"expires": good.expires + 1}]
    )
    ticket = msgspec.structs.replace(good, **change)
    message = rng.choice([Hold(ticket), Read(ticket, 1), Answer(ticket, rng.randbytes(16))])
    fields: Any = msgspec.to_builtins(message, builtin_types=[bytes])
    fields["ticket"] = list(fields["ticket"])
    body = bytearray(msgspec.msgpack.encode(message))
    match rng.randrange(8):
        case 0:
            return rng.randbytes(rng.randrange(2000))
        case 1:
            return rng.randbytes(2) + body + b"\xc1"
        case 2:
            return framed(body)[: rng.randrange(len(body))]
        case 3:
            head = rng.choice([b"\x91", b"\x81\xa1a", b"\xdd\xff\xff\xff\xff", b"\xc6\x7f\xff\xff"])
            return framed(head * (1000 // len(head)))
        case 4:
            fields[rng.choice([*fields, "more"])] = rng.choice(ODD)
            return framed(msgspec.msgpack.encode(fields))
        case 5:
            fields["ticket"][rng.randrange(6)] = rng.choice(ODD)
            return framed(msgspec.msgpack.encode(fields))
        case 6:
            for _ in range(rng.randrange(2, 6)):
                body[rng.randrange(len(body))] = rng.randrange(256)
    return framed(body)


async def throw(connection: Connection, data: bytes) -> str:
    """Send ``data`` and nothing more; return what the relay does."""
    try:
        async with asyncio.timeout(30):
            await connection.send(data)
            socket.socket.shutdown(connection.sock, socket.SHUT_WR)  # TLS can still be read
            reply = await protocol.receive(connection, Accepted, Rejected)
    except TimeoutError:
        return "hangs"
    except protocol.FAULTS:
        return "closed"
    return "accepted" if isinstance(reply, Accepted) else "refused"


async def fuzz(runs: int, seed: int, folder: Path) -> Report:
    """Throw ``runs`` inputs at a relay with a run in progress."""
    report = Report()
    rng = random.Random(seed)
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: report.problems.append(str(context))
    )
    async with (
        running_relay(folder) as relay,
        echo_site(relay.ticket(0)) as (_, gateway),
        echo_site(relay.ticket(1)),
    ):
        with (
            closing(await open_tunnel(gateway, 0)) as own,
            closing(await open_tunnel(gateway, 1)) as tunnel,
        ):
            # The greetings show that both sites have opened all of their sockets.
            await own.receive_exactly(1)
            await tunnel.receive_exactly(1)
            files = len(os.listdir("/dev/fd"))
            for _ in range(runs):
                data = nonsense(rng, relay)
                stage = rng.choice(["outside TLS", "member", *["first message"] * 4])
                with closing(await relay.connect(tls=stage != "outside TLS")) as connection:
                    if stage == "member":
                        await protocol.send(connection, Hold(relay.ticket(0, "another run")))
                        await protocol.receive(connection, Accepted)
                    outcome = await throw(connection, data)
                report.outcomes[outcome] += 1
                if outcome not in HARMLESS:
                    report.problems.append(f"{stage}: {outcome}: {data!r}")
            await tunnel.send(b"ping")
            if await tunnel.receive_exactly(4) != b"ping" or await who_answers(gateway, 1) != 1:
                report.problems.append("the run's tunnels are damaged")
            with suppress(TimeoutError):
                async with asyncio.timeout(10):
                    while len(os.listdir("/dev/fd")) > files:
                        await asyncio.sleep(0.01)
            if (more := len(os.listdir("/dev/fd")) - files) > 0:
                report.problems.append(f"{more} files are left open")
    return report


def main() -> int:
    """Run the fuzzer."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--quick", action="store_true", help="only 500 inputs")
    options = parser.parse_args()
    logging.getLogger(LOGGER).setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as folder:
        runs = 500 if options.quick else options.runs
        report = asyncio.run(fuzz(runs, options.seed, Path(folder)))
    print(dict(report.outcomes), *report.problems or ["no problems"], sep="\n")
    return bool(report.problems)


if __name__ == "__main__":
    sys.exit(main())
