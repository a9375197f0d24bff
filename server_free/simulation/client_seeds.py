"""Keeps the global random generators of simulated clients apart from those of the ServerApp.

Under Flower, the two sides have their own processes. Here they share ``random``, NumPy's global
generator and PyTorch's for the CPU, so a client that seeds one would freeze the strategy's samples.
The clients therefore have a second state of each, which is swapped in while any of them runs. It is
derived from the ServerApp's state at their first call, so one seed there reproduces the whole run.

Clients in several threads share their states. Code of the ServerApp that runs beside them, instead
of waiting for their replies, uses these too.
"""

from __future__ import annotations

from threading import Lock
from typing import Any

import numpy as np

from flwr_gossip.server_free.support.generators import (
    TORCH_WORDS,
    GeneratorStates,
    digest_of,
    fill_torch_state,
    is_torch_generator,
    reseed,
    set_state,
    state_of,
)


class ClientSeeds(GeneratorStates):
    """A context manager under which the clients' states are active. Threads may overlap in it."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = Lock()
        self._num_entered = 0

    def __enter__(self) -> None:
        with self._lock:
            if not self._num_entered:
                self.swap()
            self._num_entered += 1

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._num_entered -= 1
            if not self._num_entered:
                self.swap()

    def derive(self) -> None:
        """Derive any missing states now, for code that watches the generators for changes."""
        with self:
            pass

    def _begin(self, generator: Any) -> Any:
        """Give the generator a state that follows from its present one, and return that, marked."""
        digest = digest_of(generator)
        _mark(generator)
        state = state_of(generator)
        if is_torch_generator(generator):  # initial_seed() still shows a seed of the project
            fill_torch_state(generator, int(digest, 16))
        else:
            reseed(generator, digest.encode())
        return state


def _mark(generator: Any) -> None:
    """Change a generator's state, but none of the numbers that it will give.

    Otherwise the clients of the next simulation would repeat these clients' numbers, unless the
    ServerApp has drawn in between. A new seed removes the mark. All three libraries use the
    Mersenne Twister, which never reads the lower 31 bits of its first word again.
    """
    state = state_of(generator)
    if isinstance(state, tuple):
        version, (first, *others), gauss = state
        state = version, (_count_up(first), *others), gauss
    elif isinstance(state, np.ndarray):
        words = state.view(np.uint64)[TORCH_WORDS]
        words[0] = _count_up(int(words[0]))
    elif state["bit_generator"] == "MT19937":
        words = state["state"]["key"]
        words[0] = _count_up(int(words[0]))
    set_state(generator, state)


def _count_up(word: int) -> int:
    return (word & 2**31) | ((word + 1) % 2**31)
