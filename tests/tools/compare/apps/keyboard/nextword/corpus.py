"""Generated text. Each user is a Markov chain that differs from the language in a few words."""

from functools import lru_cache

import numpy as np

VOCAB = 512
SUCCESSOR_ODDS = [0.7, 0.15, 0.1, 0.05]
PERSONAL_SHARE = 0.1
TEST_WORDS = 300


def common_words(rng, shape):
    """Draw words by Zipf's law."""
    frequency = 1 / np.arange(5, VOCAB + 5)
    return rng.choice(VOCAB, size=shape, p=frequency / frequency.sum())


@lru_cache(maxsize=1)
def language():
    """Return the words that may follow each word, the likeliest first."""
    return common_words(np.random.default_rng(2024), (VOCAB, len(SUCCESSOR_ODDS)))


@lru_cache(maxsize=1024)
def typed_by(user):
    """Return a user's training text and test text."""
    rng = np.random.default_rng([7, user])
    successors = language().copy()
    personal = rng.random(VOCAB) < PERSONAL_SHARE
    successors[personal] = rng.permuted(successors[personal], axis=1)

    length = TEST_WORDS + int(rng.integers(200, 1000))
    choices = rng.choice(len(SUCCESSOR_ODDS), size=length, p=SUCCESSOR_ODDS)
    words = common_words(rng, length)
    for i in range(length):
        # A sentence has six words. The first does not depend on the sentence before.
        if i % 6:
            words[i] = successors[words[i - 1], choices[i]]
    return words[TEST_WORDS:], words[:TEST_WORDS]
