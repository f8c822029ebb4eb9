"""Panels as an SVG: a bar for each store, as long as its median, with a line from the least to the most of its rounds."""

COLUMNS = 4
PANEL_WIDTH, MARGIN, GAP = 208, 14, 12
HEAD, BAR, STEP, FOOT = 52, 16, 23, 16
NAME_WIDTH, BAR_WIDTH = 60, 80
STORES = {"Annulus": "#0f766e", "Valkey": "#94a3b8", "Kvrocks": "#c3ccd8", "Redis": "#94a3b8", "etcd": "#c3ccd8"}
INK, FAINT = "#1f2937", "#64748b"


def svg(panels):
    """One picture of all panels."""
    most_bars = max(len(panel.bars) for panel in panels)
    height_of_row = HEAD + STEP * most_bars + FOOT
    rows = -(-len(panels) // COLUMNS)
    width = 2 * MARGIN + COLUMNS * PANEL_WIDTH + (COLUMNS - 1) * GAP
    height = 2 * MARGIN + rows * height_of_row - FOOT
    lines = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" '
            'font-family="system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif" font-size="12">'
        ),
        f'<rect width="{width}" height="{height}" rx="6" fill="#ffffff"/>',
    ]
    for index, panel in enumerate(panels):
        x = MARGIN + index % COLUMNS * (PANEL_WIDTH + GAP)
        y = MARGIN + index // COLUMNS * height_of_row
        lines += draw(panel, x, y)
    return "\n".join([*lines, "</svg>", ""])


def draw(panel, x, y):
    """One panel: what it is, whether more or less is better, and its bars."""
    better = "higher is better" if panel.is_rate() else "lower is better"
    yield text(x, y + 13, panel.title, INK, 'font-weight="600" font-size="13"')
    yield text(x, y + 28, panel.under, FAINT, 'font-size="11"')
    yield text(x, y + 41, better, FAINT, 'font-size="10" font-style="italic"')
    scale = BAR_WIDTH / max(bar.most for bar in panel.bars)
    for index, bar in enumerate(panel.bars):
        top = y + HEAD + STEP * index
        left, middle = x + NAME_WIDTH, top + BAR / 2
        weight = 'font-weight="600"' if bar.name == "Annulus" else ""
        yield text(x, top + 12, bar.name, INK, weight)
        yield f'<rect x="{left}" y="{top}" width="{max(1.5, bar.median * scale):.1f}" height="{BAR}" rx="1.5" fill="{STORES[bar.name]}"/>'
        if bar.most > bar.least:
            ends = f'x1="{left + bar.least * scale:.1f}" x2="{left + bar.most * scale:.1f}" y1="{middle}" y2="{middle}"'
            yield f'<line {ends} stroke="{INK}" stroke-width="1.2"/>'
        yield text(left + max(1.5, bar.most * scale) + 5, top + 12, short(bar.median, panel.unit), INK, weight)


def short(value, unit):
    """A figure as one says it: 59k/s, 1.5 ms."""
    if unit == "/s":
        return f"{value / 1000:,.{0 if value >= 10_000 else 1}f}k/s"
    return f"{value:,.0f} {unit}" if value >= 20 else f"{value:.2g} {unit}"


def text(x, y, words, colour, more=""):
    """One line of text."""
    escaped = words.replace("&", "&amp;").replace("<", "&lt;")
    return f'<text x="{x:.1f}" y="{y}" fill="{colour}" {more}>{escaped}</text>'
