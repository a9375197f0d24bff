"""Saves and restores the state of the random generators that a project's code may use.

It supports ``random``, numpy, PyTorch, TensorFlow and Keras, for example for checkpoints. The last
three are never imported here, only looked up in ``sys.modules``.
"""

from __future__ import annotations

import random
import sys
from typing import Any

import numpy as np

# PyTorch's state on the CPU: its size, and the 624 words of the Mersenne Twister, of 8 bytes each.
_TORCH_BYTES = 5056
_TORCH_WORDS = slice(3, 627)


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
    return tuple(kind for kind in kinds if isinstance(kind, type))


def state_of(generator: Any) -> Any:
    """Return a generator's state, which consists of numbers, text and arrays."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, np.random.Generator | np.random.BitGenerator):
        return bits_of(generator).state
    if is_torch_generator(generator):
        return generator.get_state().numpy()
    return generator.state.numpy()  # TensorFlow and Keras have it in a variable


def set_state(generator: Any, state: Any) -> None:
    """Restore a ``state`` from :func:`state_of`. Its sequences may have become lists."""
    if isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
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
        state.view(np.uint64)[_TORCH_WORDS] = np.random.SeedSequence(entropy).generate_state(624)
        set_state(generator, state)


def bits_of(generator: np.random.Generator | np.random.BitGenerator) -> Any:
    """Return the bit generator, which holds the state of a numpy generator."""
    return generator.bit_generator if isinstance(generator, np.random.Generator) else generator


def is_torch_generator(generator: Any) -> bool:
    """Return whether this is a generator of PyTorch."""
    return isinstance(generator, getattr(sys.modules.get("torch"), "Generator", ()))
