"""Checks a site's connectivity, TLS, versions, clock and revocation for ``flwr-gossip join``.

The checks precede each start of the SuperNode. Each failure is one line with its remedy.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

from cryptography import x509

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.flower_internals import refuses_key
from flwr_gossip.server_free.peers.addresses import HostPort, parse_host_port
from flwr_gossip.server_free.peers.tunnel.connection import Connection, system_reason
from flwr_gossip.server_free.peers.tunnel.protocol import FAULTS
from flwr_gossip.server_free.peers.tunnel.proxies import find_proxy
from flwr_gossip.server_free.support.logs import sanitize, time_text

from .certificates import own_versions, versions_in
from .invitations import Invitation

TIMEOUT_S = 15.0
MOST_AHEAD_S, MOST_BEHIND_S = 5.0, 305.0
"""The SuperLink refuses a SuperNode whose clock is further from its own."""

SET_CLOCK = "Synchronize the clocks of both machines: timedatectl set-ntp true"

_DATE = re.compile(rb"\r\ndate: ([ -~]{1,40})\r\n", re.IGNORECASE)
_OUTSIDE_ITS_DATES = (9, 10)  # OpenSSL's codes for "not yet valid" and "has expired"


class NoAnswer(RunError):
    """The coordinator cannot be reached; a later attempt may succeed."""


class Revoked(RunError):
    """The coordinator refuses this site for good."""


@dataclass(frozen=True, slots=True)
class _Answer:
    """A server's certificate, and the seconds by which the local clock is certainly ahead."""

    certificate: x509.Certificate
    ahead_s: float


def check(invitation: Invitation) -> None:
    """Raise ``RunError`` with a line for each reason why this site cannot join."""
    superlink, relay = asyncio.run(_ask_both(invitation))
    failures = [answer for answer in (superlink, relay) if isinstance(answer, RunError)]
    if isinstance(superlink, _Answer):
        failures += _differences(superlink)
    if failures:
        is_temporary = all(isinstance(failure, NoAnswer) for failure in failures)
        lines = dict.fromkeys(map(str, failures))
        raise (NoAnswer if is_temporary else RunError)("\n".join(lines))
    if refuses_key(invitation.address, invitation.ca, invitation.private_key(), invitation.node_id):
        raise Revoked(
            f"the invitation of {invitation.name} was revoked. Ask the coordinator for a new one."
        )


def _differences(answer: _Answer) -> list[RunError]:
    errors = []
    theirs = versions_in(answer.certificate)
    for package, version in own_versions().items():
        other = sanitize(theirs.get(package, version))
        if other.split(".")[:2] != version.split(".")[:2]:
            text = f"{package} has the version {version} here, and {other} at the coordinator."
            errors.append(RunError(f"{text} Install that version here."))
    # The answer has whole seconds, so the clock may be up to one more ahead.
    if not -MOST_BEHIND_S + 1 < answer.ahead_s < MOST_AHEAD_S - 1:
        side = "ahead of" if answer.ahead_s > 0 else "behind"
        text = f"this clock is {time_text(abs(answer.ahead_s))} {side} the coordinator's."
        errors.append(RunError(f"{text} {SET_CLOCK}"))
    return errors


async def _ask_both(invitation: Invitation) -> tuple[_Answer | RunError, _Answer | RunError]:
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.load_verify_locations(cadata=invitation.ca)
    # Each run brings the hash of the relay's certificate. Nothing is sent to it here.
    any_server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    any_server.check_hostname = False
    any_server.verify_mode = ssl.CERT_NONE
    return await asyncio.gather(
        _ask("the coordinator", parse_host_port(invitation.address, "address"), trusting),
        _ask("the coordinator's relay", parse_host_port(invitation.relay, "relay"), any_server),
    )


async def _ask(name: str, address: HostPort, context: ssl.SSLContext) -> _Answer | RunError:
    """Try a TLS handshake over the site's route to a server; return the answer or the error."""
    try:
        proxy = find_proxy(address)
    except FAULTS as error:
        return RunError(f"{error}.")
    subject = f"the proxy {proxy.address}" if proxy else f"{name} at {address}"
    advice = "Check https_proxy."
    if not proxy:
        advice = (
            "Check that it runs and that its firewall lets this port through. If this site needs "
            "a proxy, export https_proxy=http://HOST:PORT."
        )
    try:
        async with asyncio.timeout(TIMEOUT_S):
            with closing(await Connection.open(proxy.address if proxy else address)) as connection:
                if proxy:
                    subject, advice = f"{name} at {address}, through {subject},", ""
                    await proxy.connect(connection, address)
                certificate = await connection.start_tls(context, address.host)
                ahead_s = await _clock_ahead_s(connection) if context.check_hostname else 0.0
                return _Answer(x509.load_der_x509_certificate(certificate or b""), ahead_s)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _OUTSIDE_ITS_DATES:
            return RunError(f"by this clock, {name}'s {error.verify_message}. {SET_CLOCK}")
        return RunError(
            f"the server at {address} has another certificate than this invitation expects. Either "
            "the invitation is from another coordinator, so ask for a new one, or a firewall "
            "inspects TLS and must exempt this address."
        )
    except (*FAULTS, ValueError) as error:
        return NoAnswer(f"{subject} cannot be reached: {_in_words(error)}. {advice}".rstrip())


async def _clock_ahead_s(connection: Connection) -> float:
    """Compare the clocks by the date of nginx's refusal. Flower 1.38 and 1.39 send none."""
    sent_at, head = time.time(), b""
    with suppress(OSError, ValueError):
        await connection.send(b"HEAD / HTTP/1.0\r\n\r\n")
        head = await connection.receive(4096)
        if match := _DATE.search(head):
            server_time = parsedate_to_datetime(match[1].decode()).timestamp()
            # The server read its clock between `sent_at` and now, and rounded down.
            return max(0.0, sent_at - server_time - 1) + min(0.0, time.time() - server_time)
    return 0.0


def _in_words(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer in {TIMEOUT_S:.0f} s"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake fails, so another program may be listening there"
    return system_reason(error)
