"""The least that averaging over gRPC with TLS costs: a process for each site, and lasting streams.

There is no server and no fault handling, and the only check is that the numbers are finite.

    python -m speed_app.floor TRIAL SITE
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import grpc
import numpy as np

from . import task

CHUNK = 1 << 18  # numbers in a message


class Site:
    """A stream to each other site, and one from it. A stream's first message names its sender."""

    def __init__(self, site: int, trial: task.Trial) -> None:
        ports = trial.ports
        key = trial.pem("server-key")
        trust = grpc.ssl_channel_credentials(trial.pem("ca"))
        self._site = site
        self._others = [one for one in range(task.SITES) if one != site]
        self._inboxes = {other: SimpleQueue() for other in self._others}
        self._outboxes = {other: SimpleQueue() for other in self._others}
        handlers = {"Push": grpc.stream_unary_rpc_method_handler(self._serve)}
        service = grpc.method_handlers_generic_handler("floor", handlers)
        self.server = grpc.server(ThreadPoolExecutor(task.SITES), [service])
        self.server.add_secure_port(
            f"127.0.0.1:{ports[site]}", grpc.ssl_server_credentials([(key, key)])
        )
        self.server.start()
        self._streams = []  # gRPC cancels a call that nothing refers to
        for other, outbox in self._outboxes.items():
            channel = grpc.secure_channel(task.wait_for_port(ports[other]), trust)
            outbox.put(bytes([site]))
            call = channel.stream_unary("/floor/Push").future(iter(outbox.get, None))
            self._streams.append((channel, call))

    def average_with(self, partners: Sequence[int], model: np.ndarray) -> None:
        """Exchange whole models, and replace ``model`` with their mean."""
        for other in partners:
            self._send(other, model)
        self._average(partners, model)

    def average_with_all(self, model: np.ndarray) -> None:
        """Replace ``model`` with the mean of all sites; a large one by all-reduce."""
        if len(model) <= CHUNK:
            self.average_with(self._others, model)
            return
        parts = np.array_split(model, task.SITES)
        for other in self._others:
            self._send(other, parts[other])
        self._average(self._others, parts[self._site])
        for other in self._others:
            self._send(other, parts[self._site])
        for other in self._others:
            for own, chunk in self._receive(other, parts[other]):
                own[:] = chunk

    def _serve(self, messages: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        inbox = self._inboxes[next(messages)[0]]
        for message in messages:
            inbox.put(np.frombuffer(message, np.float32))
        return b""

    def _send(self, other: int, array: np.ndarray) -> None:
        for start in range(0, len(array), CHUNK):
            self._outboxes[other].put(array[start : start + CHUNK].tobytes())

    def _receive(self, other: int, array: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield each chunk of ``array`` with the same chunk from the other site."""
        for start in range(0, len(array), CHUNK):
            chunk = self._inboxes[other].get()
            if not np.isfinite(chunk).all():
                raise ValueError(f"site {other} has sent numbers that are not finite")
            yield array[start : start + CHUNK], chunk

    def _average(self, senders: Sequence[int], array: np.ndarray) -> None:
        for other in senders:
            for own, chunk in self._receive(other, array):
                own += chunk
        array /= 1 + len(senders)


def main(trial: task.Trial, number: int) -> None:
    """Run the rounds of one site, and stay for the others."""
    np.empty(30 << 20, np.uint8)  # glibc then reuses the memory of messages
    site = Site(number, trial)
    model = np.concatenate(task.initial(trial))
    for round in range(trial.rounds):
        (model,) = task.train(trial, number, [model])
        if trial.system == "floor-pairs":
            site.average_with([number ^ (1 + round % 2)], model)
        else:
            site.average_with_all(model)
    site.server.wait_for_termination()


if __name__ == "__main__":
    main(task.Trial.from_json(sys.argv[1]), int(sys.argv[2]))
