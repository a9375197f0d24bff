"""The consensus distance that gradient noise and data heterogeneity cause under a topology.

On ``f_i(x) = 1/2 |x - b_i|^2`` the error of D-SGD (arXiv:1705.09056) is linear in its input u:

    e_t = W_t ((1 - eta) e_{t-1} + eta u_t) = sum_j (1 - eta)^j eta P_{t,j} u_{t-j}          (1)
    P_{t,j} = W_t W_{t-1} ... W_{t-j},        j = 0 .. t-1

A :class:`Response` is the mean squared distance of the slots from their mean after t rounds, for
two kinds of input with variance 1 per slot: *noise* is a new independent u in each round, *drift*
is the same u in all rounds. With ``J = 11^T / k``:

    noise = eta^2 sum_j (1 - eta)^(2j) |P_{t,j} - J|_F^2 / k                                  (2)
    drift = eta^2 |sum_j (1 - eta)^j (P_{t,j} - J)|_F^2 / k                                   (3)

The error of the mean model is left out, because it is the same for every topology; :mod:`~.moments`
adds it. eta is the learning rate, and k the number of slots. A *phase* is one W of a periodic
topology, and a *mode* an eigenvector that all phases share.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.server_free.topologies.base import Modes

from .variances import Counts, Numbers, Vector, all_modes, matrices, recursion

if TYPE_CHECKING:
    from scipy.sparse import csr_array

_ROUNDING = 1e-12
_AT_ONCE = 1 << 19
_DENSE = 4_096
_EXACT = 256
_PROBED_NUMBERS = 1 << 18
_KEPT_NUMBERS = 1 << 25
_MAX_PRODUCTS = 2_048
_NEGLIGIBLE = 1e-20


@dataclass(frozen=True, slots=True, eq=False)
class Response:
    """The mean squared distance of the slots from their mean, for inputs of variance 1.

    Parameters
    ----------
    noise, drift : callable
        ``(rounds, rates) -> (R, L)``: (2) and (3) after ``rounds`` (R,), 0 or more, for ``rates``
        (L,) in (0, 2).
    """

    noise: Callable[[Counts, Vector], Vector]
    drift: Callable[[Counts, Vector], Vector]


def response(topology: Topology, num_rounds: int) -> Response:
    """Return the response of a topology, for rounds 0..num_rounds.

    It is computed in closed form if the topology has one. For a constant symmetric W it is computed
    from the eigenvalues (dense, up to 4,096 slots). For all others it is computed from products of
    matrices: exactly for up to 256 slots, and with random probes for more. Their relative standard
    error is about sqrt(2 / 2^18), 0.3 %.

    Raises ``PlanError`` if a W that is drawn anew each round has no closed form, or if a symmetric
    W is too large. A response from products also raises it for rounds beyond its ``num_rounds``.
    """
    modes = all_modes(topology)
    if modes is not None:
        return mode_response(modes)
    if topology.period is None:
        raise PlanError(
            f"topology {topology.spec!r} draws a new W each round and states no modes, so its "
            "expected errors are not known; simulate it instead."
        )
    if topology.period > 1 or not topology.symmetric:
        return product_response(topology, num_rounds)
    if topology.num_nodes > _DENSE:
        raise PlanError(
            f"topology {topology.spec!r} has {topology.num_nodes} nodes and no closed form, but "
            f"eigenvalues can only be computed for up to {_DENSE} nodes."
        )
    # Subtracting J gives the constant vector the eigenvalue 0, so one eigenvalue 0 is removed.
    values = np.linalg.eigvalsh(topology.sparse(1).toarray() - 1.0 / topology.num_nodes)
    nontrivial = np.delete(values, np.abs(values).argmin())
    return mode_response([Modes.of(np.append(1.0, nontrivial))])


def mode_response(phases: Sequence[Modes]) -> Response:
    """Return the response if all phases are diagonal in one basis, so that modes do not interact.

    The sums (2) and (3) then have closed forms, and a late round takes no longer than an early one.
    Equal and complex conjugate modes are merged.
    """
    values = np.stack([modes.eigenvalues for modes in phases])
    energies = np.stack([modes.energies for modes in phases])
    values, energies = values[:, 1:], np.minimum(energies[:, 1:], 1.0)
    first = (np.abs(values.imag) > _ROUNDING).argmax(axis=0)
    mirrored = values.imag[first, np.arange(values.shape[1])] < 0
    values = np.where(mirrored, values.conj(), values)
    keys = np.concatenate([values.real, values.imag, energies]).round(13)
    _, distinct, counts = np.unique(keys, axis=1, return_index=True, return_counts=True)
    values, energies = values[:, distinct], energies[:, distinct]
    shares = counts / len(phases[0].eigenvalues)
    is_random = bool((energies - np.abs(values) ** 2 > _ROUNDING).any())
    factors: Numbers = values.real if np.abs(values.imag).max(initial=0.0) < _ROUNDING else values

    def mean(after: Callable[[Counts], Numbers], rounds: Counts, rates: Vector) -> Vector:
        """Return eta^2 times the mean over the modes of ``after(rounds)``, in batches of rounds."""
        at_once = max(1, _AT_ONCE // max(1, shares.size * len(rates)))
        parts = [rounds[start : start + at_once] for start in range(0, len(rounds), at_once)]
        return np.concatenate([after(part) @ shares for part in parts]) * np.square(rates)

    def noise(rounds: Counts, rates: Vector) -> Vector:
        return mean(recursion(energies, np.square(1.0 - rates)[:, None]), rounds, rates)

    def drift(rounds: Counts, rates: Vector) -> Vector:
        keep = (1.0 - rates)[:, None]
        if is_random:
            return mean(
                lambda t: _random_drift(values[0].real, energies[0], t, keep), rounds, rates
            )
        after = recursion(factors, keep)
        return mean(lambda t: np.square(np.abs(after(t))), rounds, rates)

    return Response(noise, drift)


def _random_drift(mu: Vector, a: Vector, rounds: Counts, keep: Vector) -> Vector:
    """Return E |b_t|^2 of ``b_t = W_t (d b_{t-1} + u)`` for |u| = 1, independent W, (R, L, m).

    mu and a are the expected eigenvalues and energies of W, (m,). With
    ``x_t = E<u, b_t> = mu (d x_{t-1} + 1)`` the recursion is
    ``E |b_t|^2 = a (d^2 E |b_{t-1}|^2 + 2 d x_{t-1} + 1)``. It is solved with q = d mu and
    g = d^2 a, where ``x_t = x (1 - q^t)``.
    """
    q, g, t = keep * mu, keep**2 * a, rounds[:, None, None]
    x = mu / (1.0 - q)
    is_double = np.abs(g - q) < 1e-9
    apart = np.where(is_double, 1.0, g - q)
    powers = np.where(is_double, t * q ** np.maximum(t - 1, 0), (g**t - q**t) / apart)
    steady = (1.0 + 2.0 * keep * x) * (1.0 - g**t) / (1.0 - g)
    return np.asarray(a * (steady - 2.0 * keep * x * powers))


def product_response(topology: Topology, num_rounds: int) -> Response:
    """Return the response for matrices without a common basis, computed from their products.

    These are directed matrices, and matrices that change from round to round without commuting. The
    sums (2) and (3) need only the inner products of the P_{t,j} with each other. They are computed
    once for each phase and serve every learning rate and round.
    """
    phases, probes = matrices(topology), _probes(topology.num_nodes)
    max_products = min(_MAX_PRODUCTS, _KEPT_NUMBERS // probes.size, max(1, num_rounds))
    grams = [_gram(phases, end, probes, max_products) for end in range(len(phases))]
    # The diagonal has the products' squared norms: are those after the last one negligible?
    last = num_rounds if all(gram[-1, -1] < _NEGLIGIBLE for gram in grams) else max_products

    def each(form: Callable[[Vector, Vector], Vector], rounds: Counts, rates: Vector) -> Vector:
        """Return eta^2 times a quadratic form of each round's Gram matrix, (R, L)."""
        if len(rounds) and int(rounds.max()) > last:
            raise PlanError(
                f"topology {topology.spec!r} mixes slowly and has neither a closed form nor a "
                f"single symmetric W: its errors are known for up to {last} rounds, not "
                f"{rounds.max()}. Ask for fewer rounds, or simulate it."
            )
        cache: dict[tuple[int, int], Vector] = {}
        kinds = []  # the phase and the number of products determine the response of a round
        for t in rounds.tolist():
            phase = (t - 1) % len(grams)
            count = min(t, len(grams[phase]))
            kinds.append((phase, count))
            if kinds[-1] not in cache:
                powers = (1.0 - rates)[:, None] ** np.arange(count)
                cache[kinds[-1]] = form(grams[phase][:count, :count], powers)
        return np.stack([cache[kind] for kind in kinds]) * np.square(rates)

    def noise(gram: Vector, powers: Vector) -> Vector:
        return np.asarray(powers**2 @ gram.diagonal())

    def drift(gram: Vector, powers: Vector) -> Vector:
        return np.asarray(np.einsum("lj,lj->l", powers @ gram, powers))

    return Response(partial(each, noise), partial(each, drift))


def _probes(num_slots: int) -> Vector:
    """Return U with E[U U^T] = I - J, (k, m) float64; for up to 256 slots it is exact (m = k)."""
    if num_slots <= _EXACT:
        probes = np.eye(num_slots)
    else:
        count = max(16, _PROBED_NUMBERS // num_slots)
        signs = np.random.default_rng(0).integers(0, 2, (num_slots, count))
        probes = (2.0 * signs - 1.0) / np.sqrt(count)
    return np.asarray(probes - probes.mean(axis=0))


def _gram(phases: list[csr_array | Vector], end: int, probes: Vector, max_products: int) -> Vector:
    """Return the Gram matrix of the products that end in phase ``end``, computed from P^T U.

    It has the first ``max_products`` products, or fewer if the others are negligible.
    """
    product, products = probes, []
    for back in range(max_products):
        product = np.asarray(phases[(end - back) % len(phases)].T @ product)
        products.append(product)
        if np.square(product).sum() < _NEGLIGIBLE * len(product):
            break
    flat = np.reshape(products, (len(products), -1))
    return np.asarray(flat @ flat.T / len(probes))
