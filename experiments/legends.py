"""A legend that cannot cover a curve; used by several experiments."""

from collections.abc import Sequence
from typing import Any

from jdml.runtime.pictures import FONT


def legend_below(
    figure: Any, handles: Sequence[Any], columns: int, side: str = "center", title: str = ""
) -> None:
    """Puts a legend of these labeled lines below the panels: left, in the center, or right."""
    figure.legend(
        handles=handles,
        loc=f"outside lower {side}",
        ncols=columns,
        title=title,
        fontsize=FONT - 1,
        title_fontsize=FONT - 1,
        frameon=False,
        handlelength=1.6,
        columnspacing=1.2,
    )
