"""Seeds, saves and restores the random generators of a Flower script that runs inside an app.

The generators must survive restarts of the script and stay unknown to the server, since a client
may draw the noise that protects its data from any of them. So nothing here is seeded from what the
server knows, except the part of a ``start_simulation`` script that the server runs too, and no
generator repeats its numbers when the script runs again.

With ``start_client``, the server cannot compute a client's random numbers unless the script sets a
seed. This holds for ``random``, NumPy, PyTorch, TensorFlow and Keras. When a script runs again in a
new process:

- Numbers drawn before ``start_client`` from the global generators of ``random``, NumPy or PyTorch
  are the same, so a random split of the data stays. Their seed is a secret of the node, new for
  each run.
- Those that the client draws from these generators are fresh. If the script has seeded a generator,
  it goes on where it was. With a GPU or ``tf.random.set_seed``, they are fresh in any case.
- A generator object with a seed, such as ``default_rng(7)``, goes on where it was. If the script
  also draws from an unseeded global generator, the seed may come from there, so the numbers are
  fresh.
- ``default_rng()`` and TensorFlow without a seed are always fresh, so a split with them needs a
  seed.
- A key of JAX in a variable repeats its numbers. Make a key for noise inside ``fit``, from
  ``secrets.randbits``.

With ``start_simulation``, the server runs the same script, and all nodes must split the data alike.
So the numbers before the call follow from the run's id, and the server and all nodes know them.
Draw noise inside ``fit``, where the global generators are fresh. In one process, a seed in the
script also covers the clients.
"""

from __future__ import annotations

import gc
import json
import random
import secrets
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any

import numpy as np

from flwr_gossip.addons.privacy.client.noise import cuda_seeds
from flwr_gossip.server_free.support.generators import (
    GeneratorStates,
    digest_of,
    generator_kinds,
    global_generators,
    reseed,
    set_state,
    short_seed,
    state_of,
)
from flwr_gossip.server_free.support.import_hooks import ImportHook

SECRET_BYTES = 32

_KERAS_STATE = "keras.src.backend.common.global_state"
_SEED_FUNCTIONS: dict[str, Callable[..., Any]] = {"random": random.seed, "numpy": np.random.seed}


class GlobalGenerators(GeneratorStates):
    """One script's states of the global generators of ``random``, NumPy and PyTorch (CPU).

    The methods work on the interpreter's generators, so the script's states must be swapped in.
    The object is also a finder for ``sys.meta_path``, which seeds PyTorch as soon as the script
    has imported it.
    """

    def __init__(self, secret: bytes = b"", seeded: Iterable[str] = ()) -> None:
        super().__init__()
        self._secret = secret
        self._seeded = set(seeded)
        self._first: dict[str, str] = {}  # the digests of the states that `seed` has set

    @contextmanager
    def active(self) -> Iterator[None]:
        """Give the interpreter the stored states for the block."""
        self.swap()
        try:
            yield
        finally:
            self.swap()

    @contextmanager
    def branch(self) -> Iterator[GlobalGenerators]:
        """Return generators for simulated clients, so that they do not draw from the server's.

        Seeded ones begin in the server's state, which keeps a simulation reproducible.
        """
        client_generators = GlobalGenerators(self._secret, self._seeded)
        with client_generators.active():
            client_generators.renew()
        seeded = {name: global_generators()[name] for name in self.seeded_names()}
        old_digests = {name: digest_of(generator) for name, generator in seeded.items()}
        yield client_generators
        with client_generators.active():
            states = {name: state_of(generator) for name, generator in seeded.items()}
        for name, generator in seeded.items():
            # Continue from the clients' state, or a second simulation would repeat this one.
            if digest_of(generator) == old_digests[name]:
                set_state(generator, states[name])

    def seed(self, secret: bytes | None = None) -> None:
        """Seed all generators from ``secret``; by default, as in a new process."""
        self._secret = secret or secrets.token_bytes(SECRET_BYTES)
        self._seeded.clear()
        for name in global_generators():
            self._seed_one(name)

    def seeded_names(self) -> set[str]:
        """Return the names of the generators that the script has seeded itself."""
        torch = global_generators().get("torch")
        if torch is not None and torch.initial_seed() != self._torch_seed():
            return self._seeded | {"torch"}
        return self._seeded - {"torch"}

    def mark_seeded(self, name: str) -> None:
        """Note that a generator goes on from a seed of the script."""
        self._seeded.add(name)

    def has_drawn(self) -> bool:
        """Return True if the script has drawn from a generator that it has not seeded."""
        unseeded = global_generators().keys() - self.seeded_names()
        return any(digest_of(global_generators()[n]) != self._first.get(n) for n in unseeded)

    def renew(self, keep_devices: bool = True, secret: bytes | None = None) -> None:
        """Give new, secret states to the generators that the script has not seeded.

        Without ``keep_devices``, those of GPUs get new states even if the script has seeded them.
        The states follow from ``secret``, if there is one.
        """
        seeded = self.seeded_names()
        on_gpus = {seed for seed in cuda_seeds() if seed != self._torch_seed()}
        self._secret = secret or secrets.token_bytes(SECRET_BYTES)
        for name in global_generators().keys() - seeded - {"torch"}:
            self._seed_one(name)
        torch = sys.modules.get("torch")
        if torch is None or ("torch" in seeded and keep_devices):
            return
        state = torch.get_rng_state()
        if keep_devices and on_gpus:
            reseed(torch.default_generator, self._secret + b"torch")
        else:
            self._seed_one("torch")
        if "torch" in seeded:
            torch.set_rng_state(state)

    def replacements(self) -> dict[tuple[Any, str], Any]:
        """Return functions to put in place of ``seed``, since a state does not show who set it."""
        owners = {"random": random, "numpy": np.random}
        return {
            (owner, "seed"): partial(self._note_seed, name, _SEED_FUNCTIONS[name])
            for name, owner in owners.items()
        }

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return PyTorch's spec, with a loader that seeds it after the import."""
        return ImportHook("torch", partial(self._seed_one, "torch")).find_spec(name, path)

    def _note_seed(self, name: str, seed: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        is_fixed = next(iter([*arguments, *named.values()]), None) is not None
        (self._seeded.add if is_fixed else self._seeded.discard)(name)
        return seed(*arguments, **named)

    def _seed_one(self, name: str) -> None:
        generator = global_generators().get(name)
        if generator is None:  # a module of the project is named torch
            return
        if name == "torch":
            sys.modules["torch"].manual_seed(self._torch_seed())  # for all other devices
        reseed(generator, self._secret + name.encode())
        self._first[name] = digest_of(generator)

    def _torch_seed(self) -> int:
        return short_seed(self._secret + b"torch")


class Streams:
    """Saves and restores a client's generators, so that they continue in the next process.

    It is made when the script has reached Flower's call. A generator that the script has seeded is
    then in the same state as in all earlier processes, so that state identifies it.

    Parameters
    ----------
    generators : GlobalGenerators
        The script's global generators, not yet renewed.
    objects : list
        The generator objects that the script has made.
    """

    def __init__(self, generators: GlobalGenerators, objects: list[Any]) -> None:
        self._generators = generators
        self._globals = {
            name: (f"{name}-{digest_of(generator)}", generator)
            for name, generator in global_generators().items()
        }
        # The script may have seeded its objects from a global generator. They must then not go on
        # from a saved state, since the noise of a process that was killed would be drawn again.
        self._derived = objects if generators.has_drawn() else []
        self._objects = {} if self._derived else _by_digest(objects)

    def saved(self) -> dict[str, str]:
        """Return the states of the generators that the script has seeded, as text."""
        seeded = self._generators.seeded_names()
        by_key = (
            dict(pair for name, pair in self._globals.items() if name in seeded) | self._objects
        )
        return {
            key: json.dumps(state_of(generator), default=lambda array: array.tolist())
            for key, generator in by_key.items()
        }

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Let the seeded generators go on from the ``saved`` states, and renew all others."""
        self._generators.renew(keep_devices=False)
        _renew_tensorflow()
        for generator in self._derived:
            reseed(generator, secrets.token_bytes(SECRET_BYTES))
        for name, (key, generator) in self._globals.items():
            if key in saved:
                set_state(generator, json.loads(saved[key]))
                self._generators.mark_seeded(name)
        for key, generator in self._objects.items():
            if key in saved:
                set_state(generator, json.loads(saved[key]))


def _renew_tensorflow() -> None:
    """Replace TensorFlow's global seed, if it has one: the state behind it cannot be saved."""
    eager = sys.modules.get("tensorflow.python.eager.context")
    if eager is not None and eager.global_seed() is not None:
        sys.modules["tensorflow"].random.set_seed(secrets.randbits(63))


def _by_digest(generators: Iterable[Any]) -> dict[str, Any]:
    counts: Counter[str] = Counter()  # two generators may have the same seed
    by_key = {}
    for generator in generators:
        digest = digest_of(generator)
        counts[digest] += 1
        by_key[f"{digest}-{counts[digest]}"] = generator
    return by_key


def generators_in(roots: Iterable[Any], modules: Mapping[str, ModuleType]) -> list[Any]:
    """Return the generator objects that ``roots`` and the script's ``modules`` refer to.

    Call it in the script's thread: Keras has a global generator for each thread.
    """
    kinds = generator_kinds()
    libraries = [module for name, module in list(sys.modules.items()) if name not in modules]
    seen = set(map(id, libraries))
    for module in libraries:
        # vars() would load a lazy module, and gc.get_referents() of asyncio's C module crashes
        # early releases of Python 3.12.
        with suppress(AttributeError):
            seen.add(id(object.__getattribute__(module, "__dict__")))
    seen.update(map(id, global_generators().values()))
    keras = getattr(sys.modules.get(_KERAS_STATE), "GLOBAL_STATE_TRACKER", None)
    waiting = [getattr(keras, "global_seed_generator", None), *roots]
    waiting += [modules[name] for name in sorted(modules)]
    generators = []
    while waiting:
        value = waiting.pop()
        kind = type(value)
        if kind in (str, bytes, int, float) or id(value) in seen:
            continue
        seen.add(id(value))
        if issubclass(kind, kinds):
            if not issubclass(kind, random.SystemRandom | GeneratorStates):  # no state, or ours
                generators.append(value)
        elif issubclass(kind, type):
            if value.__module__ in modules:
                waiting += gc.get_referents(value)
        elif kind is not FrameType and not str(kind.__module__).startswith("flwr_gossip."):
            waiting += gc.get_referents(value)
    return generators
