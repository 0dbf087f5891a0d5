"""Draws the samples of a soak run. The colors are legible on light and dark pages."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from tests.support.soak.growth import RETAINED, TOLERANCES, Sample

GRAY = "#7d828a"
COLORS = {
    "m0": "#3987e5",
    "m1": "#d95926",
    "m2": "#199e70",
    "console": "#a06cd5",
    "backup": "#c98500",
    "clients": "#d55181",
}
STYLE = {
    **dict.fromkeys(("text.color", "axes.edgecolor", "xtick.color", "ytick.color"), GRAY),
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 11,
    "lines.linewidth": 1.1,
    "svg.hashsalt": "soak",
}


@matplotlib.rc_context(STYLE)
def plot(minutes: Sequence[float], samples: Sequence[Sample], warm: float, path: Path) -> None:
    """Write a panel for each measure. The warm-up, which ends at the minute `warm`, is shaded."""
    figure = Figure(figsize=(9, 8.5), layout="constrained")
    panels = dict(zip([*TOLERANCES, *RETAINED], figure.subplots(4, 3).flat, strict=True))
    legend = {}
    for measure, process in (key for key in samples[0] if key[0] in panels):
        values = [sample[measure, process] for sample in samples]
        [legend[process]] = panels[measure].plot(minutes, values, color=COLORS[process])
    for measure, panel in panels.items():
        legend["warm-up"] = panel.axvspan(0, warm, color=GRAY, alpha=0.15, linewidth=0)
        panel.set(title=measure, xlim=(0, minutes[-1]), ylim=(0, 1.1 * panel.get_ylim()[1]))
    panels["p99 latency (ms)"].set(ylim=(1, None), yscale="log")  # one pause would flatten the rest
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=7, frameon=False)
    figure.supxlabel("minutes", fontsize=11)
    figure.savefig(path, transparent=True)
