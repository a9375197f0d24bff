"""A simulated network cable with delay and loss; most kernels in containers lack netem.

The ends of the cable are TAP devices. A thread reads Ethernet frames at one end and writes them to
the other after the delay. Lost frames are not sent again by the cable, but by TCP, as in a real
network.
"""

from __future__ import annotations

import fcntl
import os
import random
import selectors
import struct
import threading
import time
from collections import deque
from contextlib import suppress
from typing import Self

__all__ = ["Cable", "new_end"]

TUN_DEVICE = "/dev/net/tun"
TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x0002 | 0x1000
FRAME_BYTES = 65536
MOST_FRAMES = 4096
"""Maximum number of bytes in the cable; further frames are lost, as at a full router."""


def new_end(device: str) -> int:
    """Create a TAP device in this thread's network namespace; closing the file deletes it."""
    end = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH14x", device.encode(), IFF_TAP_NO_PI))
    except OSError:
        os.close(end)
        raise
    return end


class Cable:
    """Forwards frames in both directions while it is entered, and then closes the ends.

    Parameters
    ----------
    ends : (int, int)
        Files of :func:`new_end`.
    delay_s : float
        Time that a frame takes, in seconds.
    loss : float
        Probability that a frame is lost, 0 to 1.
    seed : int
        Seed of the random losses.
    """

    def __init__(self, ends: tuple[int, int], delay_s: float, loss: float, seed: int) -> None:
        self._ends = ends
        self._delay_s, self._loss = delay_s, loss
        self._random = random.Random(seed)
        self._under_way: deque[tuple[float, int, bytes]] = deque()
        self._wake, self._waker = os.pipe()
        self._thread = threading.Thread(target=self._carry, name="cable", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._waker)
        self._thread.join(10.0)
        for file in (self._wake, *self._ends):
            os.close(file)

    def _carry(self) -> None:
        one, other = self._ends
        with selectors.DefaultSelector() as selector:
            selector.register(one, selectors.EVENT_READ, other)
            selector.register(other, selectors.EVENT_READ, one)
            selector.register(self._wake, selectors.EVENT_READ)
            while True:
                for key, _ in selector.select(self._until_next()):
                    if key.data is None:
                        return
                    self._take(key.fd, key.data)
                self._hand_over()

    def _until_next(self) -> float | None:
        return max(0.0, self._under_way[0][0] - time.monotonic()) if self._under_way else None

    def _take(self, source: int, sink: int) -> None:
        """Read the frames that have arrived at an end."""
        with suppress(OSError):  # nothing more to read, or the device is down
            while True:
                frame = os.read(source, FRAME_BYTES)
                lost = self._random.random() < self._loss
                if not lost and len(self._under_way) < MOST_FRAMES:
                    self._under_way.append((time.monotonic() + self._delay_s, sink, frame))

    def _hand_over(self) -> None:
        """Write the frames whose delay is over."""
        now = time.monotonic()
        while self._under_way and self._under_way[0][0] <= now:
            _, sink, frame = self._under_way.popleft()
            with suppress(OSError):  # the device is down; as in a real network, nobody is told
                os.write(sink, frame)
