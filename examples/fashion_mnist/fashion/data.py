"""Fashion-MNIST: its files, and its split among the sites."""

import gzip
import hashlib
import os
import zlib
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.request import urlopen

import numpy as np
import torch

URL = "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion"
# Digests of the unpacked content, since Debian has recompressed the same data.
SHA256 = {
    "train-images-idx3": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
}


def unpack(name: str, packed: bytes, source: str | Path) -> bytes:
    """Return the content of a file, after checking it."""
    with suppress(gzip.BadGzipFile, EOFError, zlib.error):
        content = gzip.decompress(packed)
        if hashlib.sha256(content).hexdigest() == SHA256[name]:
            return content
    raise ValueError(f"{source} is damaged. Set data-dir to an intact copy of Fashion-MNIST.")


def read(name: str, folder: str) -> bytes:
    """Return the content of a file in ``folder``. Without a folder, download the file once."""
    file = Path(folder or "~/.cache/fashion-mnist").expanduser() / f"{name}-ubyte.gz"
    if folder or file.exists():
        return unpack(name, file.read_bytes(), file)
    with urlopen(f"{URL}/{file.name}", timeout=60) as response:
        packed = response.read()
    content = unpack(name, packed, response.url)
    file.parent.mkdir(parents=True, exist_ok=True)
    # Another site on this machine must never see half of the file.
    draft = file.with_suffix(f".{os.urandom(8).hex()}")
    draft.write_bytes(packed)
    draft.replace(file)
    return content


@cache
def load(part: str, folder: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the images, (n, 28, 28) uint8, and the labels of "train" or "t10k"."""
    images = np.frombuffer(read(f"{part}-images-idx3", folder), np.uint8, offset=16)
    labels = np.frombuffer(read(f"{part}-labels-idx1", folder), np.uint8, offset=8)
    return torch.tensor(images).view(-1, 28, 28), torch.tensor(labels).long()


def split(labels: torch.Tensor, num_sites: int, alpha: float, seed: int) -> list[np.ndarray]:
    """Return each site's rows: about equally many, with Dirichlet shares of the classes."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet([alpha] * 10, num_sites) + 1e-9
    for _ in range(200):  # until the sites are of one size, and each class is used up
        shares /= shares.sum(axis=1, keepdims=True)
        shares /= shares.sum(axis=0)
    owners = np.empty(len(labels), int)
    for label, ends in enumerate(shares.cumsum(axis=0).T):
        rows = rng.permutation(np.flatnonzero(labels.numpy() == label))
        owners[rows] = ends.searchsorted((np.arange(len(rows)) + 0.5) / len(rows))
    return [np.flatnonzero(owners == site) for site in range(num_sites)]
