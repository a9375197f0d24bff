"""Finds the arrays that need special handling when the sites add DP noise inside a secure sum.

Frozen arrays get noise too, since it depends on the data whether a local update changes an array.
"""

from __future__ import annotations

from logging import INFO, WARNING

from msgspec.structs import replace

from flwr_gossip.server_free.arrays.roles import Role, chosen_roles, find_roles, in_doubt
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.sections.secure_sums import SharedNoise
from flwr_gossip.server_free.support.logs import format_list, log
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.initial import InitialModel


def with_arrays(noise: SharedNoise, initial: InitialModel, settings: Settings) -> SharedNoise:
    """Return the noise with the rules for single arrays, and log them.

    They follow from the initial arrays and the option ``roles`` alone, so they reveal no data.

    - Integers and bools, constants such as masks, and the growing vectors of quantization-aware
      training cannot take noise. They keep their initial values.
    - Statistics that begin above zero, such as BatchNorm's variances, stay above zero.
    """
    model = from_record(initial.full_model)
    roles = find_roles(model, settings.roles or {})
    doubted = in_doubt(model, roles, chosen_roles(model, settings.roles or {}))
    unchanged, variances = [], []
    for name, array in model.items():
        role = roles.found[name]
        if name in initial.private:
            continue
        is_fixed = role == Role.CONSTANTS or name in roles.infinities or name in roles.growing
        if is_fixed or array.dtype.kind not in "fc":
            unchanged.append(name)
        elif role == Role.STATISTICS and array.dtype.kind == "f" and array.min(initial=1) > 0:
            variances.append(name)
    if unchanged:
        text = "These arrays get no noise, and so keep their initial values: %s."
        log(INFO, text, format_list(unchanged))
    guessed = [name for name in unchanged if name in doubted or roles.found[name] == Role.WEIGHTS]
    if guessed:
        text = (
            "With shared noise, %s will never change, unlike with Flower. To train an array, make "
            "it a float and write roles={%r: 'weights'}; the role 'constants' ends this warning."
        )
        log(WARNING, text, format_list(guessed), guessed[0])
    if variances:
        text = (
            "These arrays look like variances, so a number keeps its value if the noise would take "
            "it to zero or below, unlike with Flower: %s. For weights, write roles={%r: 'weights'}."
        )
        level = INFO if doubted.isdisjoint(variances) else WARNING
        log(level, text, format_list(variances), variances[0])
    return replace(noise, unchanged=tuple(unchanged), variances=tuple(variances))
