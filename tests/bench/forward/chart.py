"""Draws the rates' ratios in the table of docs/benchmarks.md. `scripts/bench chart` starts it."""

from pathlib import Path

import matplotlib.pyplot as plt

PROGRAMS = ["kube-vip", "HAProxy", "HAProxy with splice", "nginx"]
COLORS = ["#1f6feb", "#9aa4af", "#9aa4af", "#9aa4af"]
TITLES = {
    "a download: Gbit/s": "One download",
    "requests, 1 client: 1000/s": "Requests, 1 client",
    "requests, 64 clients: 1000/s": "Requests, 64 clients",
    "connections, 16 clients: 1000/s": "Connections, 16 clients",
}


def read_ratio(cell):
    """Returns 1.05 for a cell like `12.3 (1.05 ±0.02)`. HAProxy's own cell has no brackets."""
    _median, _bracket, ratio = cell.partition("(")
    return float(ratio.split()[0]) if ratio else 1.0


def read_row(title):
    """Returns the ratio of each program. Unlike its median, that isn't affected by the machine's changing speed."""
    header = []
    for line in Path("docs/benchmarks.md").read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if line.startswith("| |"):
            header = cells
        elif cells[0] == title:
            return [read_ratio(cells[header.index(program)]) for program in PROGRAMS]
    raise SystemExit(f"docs/benchmarks.md has no row '{title}'")


plt.rcParams["svg.hashsalt"] = "kube-vip"  # the same figures give the same file
figure, panels = plt.subplots(ncols=len(TITLES), sharey=True, figsize=(10, 2.6), layout="constrained")
figure.suptitle("Forwarding rate relative to HAProxy, through two proxies on one core (longer is better)", fontweight="bold")

for panel, (row, title) in zip(panels, TITLES.items()):
    bars = panel.barh(PROGRAMS, read_row(row), color=COLORS)
    panel.bar_label(bars, fmt="%.2f", padding=3)
    panel.set_title(title, loc="left", fontsize=10)
    panel.set_xticks([])
    panel.margins(x=0.25)
    panel.tick_params(left=False)
    panel.spines[["top", "right", "bottom"]].set_visible(False)

panels[0].invert_yaxis()
figure.savefig("docs/pictures/forwarding.svg", metadata={"Date": None})
