"""The path under which release 0.9 has pickled the classes of :mod:`.run_forecast`."""

from .run_forecast import Forecast, SiteForecast

__all__ = ["Forecast", "SiteForecast"]
