"""Flower's strategies for central differential privacy, whose aggregation the nodes take over.

Such a strategy is a wrapper. ``serverless`` runs the strategy inside it, and the nodes clip and add
the noise in their secure sums; see :mod:`...secure.noise`. The wrapper's own methods
never run, so subclasses of Flower's wrappers are refused.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from logging import INFO, WARNING
from typing import Any

from flwr_gossip.addons.bridge.strategy_info import StrategyInfo, is_central_dp
from flwr_gossip.addons.secure.noise import DELTA
from flwr_gossip.server_free.compression.codec import NONE
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options.needs_server import NOT_EXTENDED
from flwr_gossip.server_free.sections.secure_sums import SharedNoise
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.validation import check_number
from flwr_gossip.strategies.settings import Options, Settings


@dataclass(frozen=True, slots=True)
class CentralDp:
    """The settings of a ``wrapper`` when a run begins; ``strategy_info`` describes its strategy."""

    wrapper: Any
    strategy_info: StrategyInfo
    noise: SharedNoise

    @staticmethod
    def of(wrapper: Any, info: StrategyInfo) -> CentralDp:
        """Read a wrapper's settings; raise ``PlanError`` if the nodes cannot reproduce it."""
        name = type(wrapper).__name__
        if is_central_dp(info.strategy):
            raise PlanError(f"{name} wraps {info.name}: use one of them, with all the noise.")
        for method in vars(wrapper).keys() & dir(type(wrapper)):
            raise PlanError(f"{name} has its own {method}. {NOT_EXTENDED}")
        if "start" in info.overridden:
            raise PlanError(
                f"{info.name} overrides start(), which {name} would never call: remove it."
            )
        if getattr(wrapper, "accountant", None) is not None:
            raise PlanError(
                f"{name} has an accountant, but each site counts its own epsilon, at delta "
                f"{DELTA:g}. Leave accountant out, read result.epsilon, and set a limit with "
                "serverless(..., max_epsilon=...)."
            )
        check_number("noise_multiplier", wrapper.noise_multiplier, 0.0, 1e6)
        check_number("clipping_norm", wrapper.clipping_norm, 1e-30, 1e30)
        noise = SharedNoise(
            multiplier=float(wrapper.noise_multiplier),
            clipping_norm=float(wrapper.clipping_norm),
            tells_norm="ClientSide" in name,
            sums_metrics=info.aggregates_train_metrics,
        )
        return CentralDp(wrapper, info, noise)

    @property
    def has_changed(self) -> bool:
        """True if the project's code has changed the wrapper since the run began."""
        wrapper, noise = self.wrapper, self.noise
        numbers = wrapper.noise_multiplier, wrapper.clipping_norm
        is_same = numbers == (noise.multiplier, noise.clipping_norm)
        return not is_same or wrapper.strategy is not self.strategy_info.strategy

    def options(self, provided: Options) -> Options:
        """Return the options with ``secure=True``; raise ``PlanError`` for conflicting options.

        The noise needs secure sums only for the models. So the sites report their own metrics, as
        they do to Flower's server, unless the user has written ``secure=True``.
        """
        name = type(self.wrapper).__name__
        if provided.get("secure", True) is False:
            raise PlanError(
                f"secure is False, but {name} needs secure sums, since a site adds only its share "
                "of the noise: leave secure out."
            )
        if provided.get("codec", NONE) != NONE:
            raise PlanError(
                f"codec is {provided['codec']!r}, but the noise of {name} needs all 32 bits of a "
                "secure sum: leave codec out."
            )
        options: Options = {"site_metrics": not provided.get("secure"), **provided, "secure": True}
        try:
            Settings.of(options)
        except PlanError as error:
            if provided.get("secure") or "secure" not in str(error):
                raise
            raise PlanError(f"{name} implies secure=True. {error}") from None
        return options

    def log(self, num_sites: int, settings: Settings) -> None:
        """Log what the nodes do if ``num_sites`` train in a round, and how Flower differs."""
        noise, info = self.noise, self.strategy_info
        in_sum = noise.multiplier * noise.clipping_norm
        sampled = self.wrapper.num_sampled_clients
        log(
            INFO,
            "%s: each site clips its update to %g and adds its share of the noise inside the "
            "secure sum. It counts its epsilon at delta %g, with no gain from sampling.",
            type(self.wrapper).__name__,
            noise.clipping_norm,
            DELTA,
        )
        differences = [
            "All sites have the same weight; Flower weights them by their examples.",
            f"With {num_sites} sites, the noise in the mean has the standard deviation "
            f"{in_sum / math.sqrt(num_sites * max(1, num_sites - 1)):.3g}, which allows for one "
            "colluding site. It is larger if fewer sites take part; Flower's is always "
            f"{in_sum / sampled:.3g} for num_sampled_clients={sampled}.",
            "A round goes on without a site that fails; Flower discards it.",
        ]
        if info.may_change_mean:
            differences.append(
                f"{info.name} gets a mean that has the noise already; Flower adds it to that "
                "strategy's result, after any step of an optimizer."
            )
        has_metrics = noise.sums_metrics or settings.site_metrics
        if not has_metrics:
            differences.append(
                "Train metrics stay at the sites, and each reports 1 example. To get them without "
                "noise, give the strategy a function to aggregate them, or set site_metrics=True."
            )
        log(WARNING, "This differs from Flower:%s", "".join(f"\n- {text}" for text in differences))
        uncovered = ["training"] * has_metrics + ["evaluation"] * info.evaluates
        if uncovered:
            text = (
                "The metrics and counts of the sites' %s get no noise, so epsilon leaves them out."
            )
            if settings.site_metrics:
                text += " To hide those of single sites, write secure=True without site_metrics."
            log(WARNING, text, " and ".join(uncovered))
