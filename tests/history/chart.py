"""Draws the recorded levels as SVG, with a row for each process and a column for each level."""

from collections.abc import Sequence

from levels import NAMES, Levels, rising

CELL_WIDTH = 220
CELL_HEIGHT = 110
PLOT_WIDTH = 200
PLOT_HEIGHT = 65


def draw(levels: Levels) -> str:
    processes = list(dict.fromkeys(process for process, _ in levels))
    rising_levels = rising(levels)

    width = CELL_WIDTH * len(NAMES)
    height = CELL_HEIGHT * len(processes)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="11">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    for row, process in enumerate(processes):
        for column, level in enumerate(NAMES):
            colour = "crimson" if (process, level) in rising_levels else "steelblue"
            cell = plot(f"{process}: {level}", levels[process, level], colour)
            parts.append(f'<g transform="translate({CELL_WIDTH * column + 10} {CELL_HEIGHT * row + 20})">{cell}</g>')
    return "\n".join([*parts, "</svg>\n"])


def plot(title: str, values: Sequence[int], colour: str) -> str:
    """Draws the values from zero to their maximum."""
    day_width = PLOT_WIDTH / max(len(values) - 1, 1)
    unit_height = PLOT_HEIGHT / max(*values, 1)
    points = " ".join(f"{day * day_width:.1f},{PLOT_HEIGHT - value * unit_height:.1f}" for day, value in enumerate(values))
    return (
        f'<text y="-5">{title}</text>'
        f'<rect width="{PLOT_WIDTH}" height="{PLOT_HEIGHT}" fill="whitesmoke"/>'
        f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
        f'<text y="{PLOT_HEIGHT + 12}" fill="dimgray">{min(values)} to {max(values)}; {values[-1]} on day {len(values)}</text>'
    )
