"""Matplotlib helpers that the plots share: creating and saving figures, and learning curves.

matplotlib is imported lazily, since its import is slow. pyplot is avoided because of its global
state: it could open windows, keep figures in memory or interfere with the caller's own figures.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import FOR_ALL, write_atomic

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.text import Text
    from numpy.typing import ArrayLike, NDArray

GREY = "#888888"
FORMATS = (".pdf", ".png", ".svg")
_CONTROLS = re.compile(r"[\0-\t\v-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")

# The palette of Okabe & Ito, which colour-blind readers can distinguish too.
_COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7f3c8d", "#444444")


def check_picture(path: Path) -> None:
    """Raise ``PlanError`` unless a picture can be written to ``path``."""
    if path.suffix.lower() not in FORMATS:
        raise PlanError(f"{path}: the name of a picture must end in one of {', '.join(FORMATS)}.")
    if not path.parent.is_dir():
        raise PlanError(f"{path}: the folder {path.parent} does not exist; create it first.")
    if path.is_dir():
        raise PlanError(f"{path} is a folder; name a file.")
    if not os.access(path.parent, os.W_OK):
        raise PlanError(f"{path} cannot be written: no permission in {path.parent}.")


def save_picture(figure: Figure, path: Path) -> None:
    """Write the figure to ``path`` atomically; the suffix selects the format."""
    check_picture(path)
    buffer = BytesIO()
    figure.savefig(buffer, format=path.suffix[1:].lower())
    try:
        write_atomic(path, [buffer.getbuffer()], mode=FOR_ALL)
    except OSError as error:
        raise PlanError(f"{path} cannot be written: {error.strerror}.") from error


def new_figure(width: float, height: float) -> Figure:
    """Return an empty figure; width and height are in inches."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=110, layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def keep_as_text(*texts: Text) -> None:
    """Show users' words as they are: ``$`` begins no formula, and control characters are blank."""
    for text in texts:
        text.set(text=_CONTROLS.sub(" ", text.get_text()), parse_math=False)


def color_of(index: int) -> str:
    """Return the colour of the curve with this index; colours repeat after eight."""
    return _COLORS[index % len(_COLORS)]


def plot_curve(
    axes: Axes,
    label: str,
    color: str,
    x: Sequence[float] | NDArray[Any],
    y: ArrayLike,
    band: Sequence[ArrayLike] | None,
) -> None:
    """Draw a learning curve, and shade the ``band`` between two further curves."""
    if band is not None:
        axes.fill_between(x, band[0], band[1], color=color, alpha=0.15, linewidth=0)
    (line,) = axes.plot(x, y, color=color, linewidth=2.2, marker="o" if len(x) == 1 else "")
    line.set_label(label)  # plot() would replace an empty label with "_child0"


def style_chart(axes: Axes) -> None:
    """Style a chart of learning curves: no frame, grey tick labels and horizontal grid lines."""
    axes.spines[:].set_visible(False)
    axes.tick_params(which="both", length=0, pad=6, labelcolor=GREY, labelsize=11)
    axes.grid(axis="y", color=GREY, alpha=0.4, linewidth=0.6)
