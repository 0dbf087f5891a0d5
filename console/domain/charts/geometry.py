"""Computes the geometry of charts, which a template draws as SVG.

The plot measures WIDTH × HEIGHT; the template adds the margins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil, floor, log10

from console.domain.charts.series import Line, Point, Span

WIDTH, HEIGHT = 600.0, 120.0
TICK_SECONDS = (
    *(60 * minutes for minutes in (1, 2, 5, 10, 30, 60, 180, 360)),
    *(86400 * days for days in (1, 2, 7, 14, 30)),
)
LINES_MAX = 5
"""The maximum number of members that get their own line in a chart."""


@dataclass(frozen=True, slots=True)
class Mark:
    """An event on the time axis, such as an audit row or a leader change."""

    x: float
    text: str
    kind: str
    url: str = ""


@dataclass(frozen=True, slots=True)
class Tick:
    at: float
    text: str


@dataclass(frozen=True, slots=True)
class DrawnLine:
    name: str
    path: str
    newest: str
    values: str
    """The formatted values of the line, separated by `|`."""


@dataclass(frozen=True, slots=True)
class Threshold:
    y: float
    text: str


@dataclass(frozen=True, slots=True)
class Chart:
    title: str
    lines: tuple[DrawnLine, ...]
    ticks: tuple[Tick, ...]
    """Marks on the value axis."""
    thresholds: tuple[Threshold, ...]
    rows: tuple[tuple[int, tuple[str, ...]], ...]
    """Some of the chart's data points, for display as a table: (Unix time, one value per line)."""
    is_empty: bool


TABLE_ROWS = 12


def draw(
    title: str,
    lines: Sequence[Line],
    span: Span,
    format_value: Callable[[float], str],
    thresholds: Sequence[tuple[float, str]] = (),
    *,
    is_binary: bool = False,
) -> Chart:
    """Compute the geometry of a chart that shows `lines`. A threshold far above all values is not
    drawn, because it would flatten the lines."""
    shown = list(lines)[:LINES_MAX]
    largest = max((line.largest for line in shown), default=0.0)
    near = [(value, text) for value, text in thresholds if value <= 4 * largest]
    top = max([largest, *(value for value, _ in near)]) or 1.0
    step, top = scale(top, is_binary=is_binary)

    def y(value: float) -> float:
        return round(HEIGHT - HEIGHT * value / top, 1)

    ticks = [Tick(y(step * i), format_value(step * i)) for i in range(round(top / step) + 1)]
    return Chart(
        title=title,
        lines=tuple(
            DrawnLine(
                line.name,
                path_of(line.points, span, y),
                _label(line.newest, format_value),
                "|".join(_label(value, format_value) for _, value in line.points),
            )
            for line in shown
        ),
        ticks=tuple(ticks),
        thresholds=tuple(Threshold(y(value), text) for value, text in near),
        rows=_table(shown, span, format_value),
        is_empty=not any(value is not None for line in shown for _, value in line.points),
    )


def x_of(second: int, span: Span) -> float:
    return round(WIDTH * (second - span.first) / (span.until - span.first), 1)


def path_of(points: Sequence[Point], span: Span, y: Callable[[float], float]) -> str:
    """Return the SVG path of a chart line, with gaps for missing values. `y` scales a value."""
    pieces: list[str] = []
    run: list[tuple[float, float]] = []

    def end_run() -> None:
        if len(run) == 1:
            run.append((run[0][0] + 1.0, run[0][1]))
        if run:
            pieces.append("M" + "L".join(f"{a:g} {b:g}" for a, b in run))
        run.clear()

    for second, value in points:
        if value is None:
            end_run()
        else:
            run.append((x_of(second, span), y(value)))
    end_run()
    return "".join(pieces)


def scale(top: float, *, is_binary: bool = False) -> tuple[float, float]:
    """Return the tick interval and the maximum of a value axis that reaches at least `top`. The
    interval is 1, 2 or 5 times a power of ten, and with `is_binary` times a power of 1024."""
    unit = 1.0
    if is_binary:
        while top / unit >= 1024:
            unit *= 1024
    rough = top / unit / 4
    power = 10.0 ** floor(log10(rough)) if rough > 0 else 1.0
    step = next(m * power for m in (1, 2, 5, 10) if m * power >= rough)
    return step * unit, ceil(top / unit / step - 1e-9) * step * unit


def time_ticks(span: Span, wanted: int = 7) -> list[int]:
    """Return about `wanted` round times within the span, for the time axis."""
    length = span.until - span.first
    for step in TICK_SECONDS:
        if length / step <= wanted:
            break
    first = ceil(span.first / step) * step
    return list(range(first, span.until, step))


def _label(value: float | None, format_value: Callable[[float], str]) -> str:
    return "–" if value is None else format_value(value)


def _table(
    lines: Sequence[Line], span: Span, format_value: Callable[[float], str]
) -> tuple[tuple[int, tuple[str, ...]], ...]:
    slots = list(span.slots)
    every = max(1, ceil(len(slots) / TABLE_ROWS))
    picked = range(len(slots) - 1, -1, -every)
    return tuple(
        (slots[i], tuple(_label(line.points[i][1], format_value) for line in lines)) for i in picked
    )
