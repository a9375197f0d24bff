"""Saves and restores the state of the random generators that a project's code may use.

It supports ``random``, numpy, PyTorch, TensorFlow and Keras, for example for checkpoints. The last
three are never imported here, only looked up in ``sys.modules``.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import random
import sys
from typing import Any

import numpy as np

# PyTorch's state on the CPU: its size, and the 624 words of the Mersenne Twister, of 8 bytes each.
_TORCH_BYTES = 5056
TORCH_WORDS = slice(3, 627)


class GeneratorStates:
    """A second set of states for the :func:`global_generators`, by their names."""

    def __init__(self) -> None:
        self.stored: dict[str, Any] = {}

    def swap(self) -> None:
        """Exchange the interpreter's states with the stored ones."""
        for name, generator in global_generators().items():
            if name in self.stored:
                state = _take_numpy_state(generator) if name == "numpy" else state_of(generator)
                set_state(generator, self.stored[name])
            else:
                state = self._begin(generator)
            self.stored[name] = state

    def _begin(self, generator: Any) -> Any:
        """Return the state to store for a generator that has no second one yet."""
        return state_of(generator)


def global_generators() -> dict[str, Any]:
    """Return the global generators of the libraries that are imported, by name."""
    generators = {"random": vars(random)["_inst"], "numpy": vars(np.random.mtrand)["_rand"]}
    torch = getattr(sys.modules.get("torch"), "default_generator", None)
    return generators if torch is None else generators | {"torch": torch}


def generator_kinds() -> tuple[type, ...]:
    """Return the generator classes of the libraries that are already imported."""
    locations = [
        ("random", "Random"),
        ("numpy.random", "RandomState"),
        ("numpy.random", "Generator"),
        ("numpy.random", "BitGenerator"),
        ("torch", "Generator"),
        ("tensorflow.python.ops.stateful_random_ops", "Generator"),
        ("keras.src.random.seed_generator", "SeedGenerator"),
    ]
    kinds = (getattr(sys.modules.get(module), name, None) for module, name in locations)
    return (GeneratorStates, *(kind for kind in kinds if isinstance(kind, type)))


def state_of(generator: Any) -> Any:
    """Return a generator's state, which consists of numbers, text and arrays."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, np.random.Generator | np.random.BitGenerator):
        return bits_of(generator).state
    if isinstance(generator, GeneratorStates):
        return dict(generator.stored)
    if is_torch_generator(generator):
        return generator.get_state().numpy()
    return generator.state.numpy()  # TensorFlow and Keras have it in a variable


def _take_numpy_state(generator: Any) -> Any:
    """Return the state of NumPy's global generator, and leave it in another one.

    ``get_state`` copies word by word, which takes longer than all the rest of a swap.
    """
    bits = generator._bit_generator
    if type(bits) is not np.random.MT19937:
        return state_of(generator)
    address, size = bits.ctypes.state_address, 4 * 625  # 624 words, and the position
    data = ctypes.string_at(address, size)
    # Normal numbers are made in pairs. If the second of a pair is waiting, this draws no words.
    gauss = generator.standard_normal()
    has_gauss = ctypes.string_at(address, size) == data
    words = np.frombuffer(data, np.uint32)
    return {
        "bit_generator": "MT19937",
        "state": {"key": words[:-1], "pos": int(words[-1])},
        "has_gauss": int(has_gauss),
        "gauss": gauss if has_gauss else 0.0,
    }


def set_state(generator: Any, state: Any) -> None:
    """Restore a ``state`` from :func:`state_of`. Its sequences may have become lists."""
    if isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    elif isinstance(generator, np.random.RandomState):
        inner = state["state"]
        if isinstance(inner.get("key"), np.ndarray):  # NumPy reads a list twenty times as fast
            state = state | {"state": inner | {"key": inner["key"].tolist()}}
        generator.set_state(state)
    elif isinstance(generator, GeneratorStates):
        generator.stored = dict(state)
    elif isinstance(generator, np.random.Generator | np.random.BitGenerator):
        bits_of(generator).state = state
    elif is_torch_generator(generator):
        generator.set_state(sys.modules["torch"].from_numpy(np.array(state, np.uint8)))
    else:
        generator.state.assign(np.array(state, state_of(generator).dtype))


def fill_torch_state(generator: Any, entropy: int | None = None) -> None:
    """Randomize the whole state of a PyTorch CPU generator, which a seed gives only 32 bits.

    ``entropy`` defaults to 128 bits from the operating system. ``initial_seed()`` is unchanged.
    """
    state = state_of(generator)
    if len(state) == _TORCH_BYTES:
        state.view(np.uint64)[TORCH_WORDS] = np.random.SeedSequence(entropy).generate_state(624)
        set_state(generator, state)


def bits_of(generator: np.random.Generator | np.random.BitGenerator) -> Any:
    """Return the bit generator, which holds the state of a numpy generator."""
    return generator.bit_generator if isinstance(generator, np.random.Generator) else generator


def is_torch_generator(generator: Any) -> bool:
    """Return whether this is a generator of PyTorch."""
    return isinstance(generator, getattr(sys.modules.get("torch"), "Generator", ()))


def reseed(generator: Any, secret: bytes) -> None:
    """Seed a generator with as many bits of ``secret`` as its state can hold."""
    number = int.from_bytes(hashlib.sha256(secret).digest())
    if isinstance(generator, random.Random):
        generator.seed(number)
    elif isinstance(generator, np.random.RandomState):
        bits = getattr(np.random, state_of(generator)["bit_generator"])
        generator.set_state(bits(number).state)
    elif isinstance(generator, np.random.Generator | np.random.BitGenerator):
        bits = bits_of(generator)
        bits.state = type(bits)(number).state
    elif is_torch_generator(generator):
        generator.manual_seed(short_seed(secret))
        fill_torch_state(generator, number)
    else:
        shape = state_of(generator).shape
        set_state(generator, np.random.default_rng(number).integers(2**31, size=shape))


def digest_of(generator: Any) -> str:
    """Return a hash of a generator's state."""
    text = json.dumps(state_of(generator), default=lambda array: array.tobytes().hex())
    return hashlib.sha256(text.encode()).hexdigest()


def short_seed(secret: bytes) -> int:
    """Return a seed for PyTorch, too large to be taken for one that a person has chosen."""
    return 2**62 + int.from_bytes(hashlib.sha256(b"short" + secret).digest()) % 2**62
