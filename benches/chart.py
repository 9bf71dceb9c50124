#!/usr/bin/env python3
"""Prints an SVG chart of the ratios between Regent and its peers, from the JSON results of the benchmarks.

    benches/chart.py --etcd benches/load/target/report/{.,cloud-*}/bench.json --nomad target/nomad.json \
        --nats benches/load/target/report/commands.json > docs/images/bench.svg

The rows are fixed, so that a bad result cannot drop out: a missing one is an error.
"""

import argparse
import json
import math
import statistics
import sys
from pathlib import Path

# Title, row and metric of benches/load, and unit. More is better for a rate, and less for everything else.
ETCD = [
    ("writes, 1 client", "durable-write-1-client", "rate", "/s"),
    ("writes, 16 clients", "durable-write-16-clients", "rate", "/s"),
    ("writes, 256 clients", "durable-write-256-clients", "rate", "/s"),
    *(
        (f"writes, {limit:,} IOPS, {clients}", f"durable-write-{clients.replace(' ', '-')}-{limit}-IOPS", "rate", "/s")
        for limit in (3000, 500)
        for clients in ("1 client", "16 clients", "64 clients", "256 clients")
    ),
    ("linearizable reads, 64 clients", "linearizable-read-64-clients", "rate", "/s"),
    ("lease grants, 64 clients", "lease-grant-64-clients", "rate", "/s"),
    ("lease keepalive, median", "lease-keepalives-paced", "p50", " ms"),
    ("write to watch event, p99", "watch-paced", "p99", " ms"),
    ("pause, leader killed", "leader-killed-16-writers", "stall_median", " ms"),
    ("pause, leader frozen", "leader-frozen-16-writers", "stall_median", " ms"),
    ("memory, idle", "memory-idle", "member_mb", " MB"),
    ("memory, 100,000 records", "memory-100000-records", "member_mb", " MB"),
    ("restart of a follower", "restart-of-a-follower-100000-records", "ready", " ms"),
    ("restart of all three nodes", "restart-of-all-three-100000-records", "ready", " ms"),
]
# Title, row of `just bench-nats`, and unit.
NATS = [
    ("command to result, median", "1 to 1, p50 ms", " ms"),
    ("commands, 64 workers", "64 to 64, rate/s", "/s"),
    ("commands, 1 worker, in order", "64 to 1, rate/s", "/s"),
    ("pause, leader killed", "leader killed, stall ms", " ms"),
]
# Title, row of benches/nomad.py, and unit. The default restart delay is left out, because it says nothing about speed.
NOMAD = [
    ("one start", "start", " ms"),
    ("{sessions} starts (Nomad: one job)", "group", " ms"),
    ("program killed, no delay", "restart", " ms"),
    ("machine lost, equal timeouts", "lost", " ms"),
    ("memory per session", "session", " MB"),
    ("memory of an idle server", "server", " MB"),
]
# Pixels. The bars are between LEFT and RIGHT.
WIDTH, LINE, LEFT, RIGHT, PEER_COLUMN, REGENT_COLUMN = 880, 22, 245, 635, 780, 865
# The chart has its own background, because a page can be dark while the browser prefers light.
STYLE = """
svg { --paper: #fff; --ink: #1f2328; --grid: #d1d9e0; --better: #0969da; --worse: #bc4c00 }
@media (prefers-color-scheme: dark) { svg { --paper: #0d1117; --ink: #e6edf3; --grid: #3d444d; --better: #4493f8; --worse: #f0883e } }
text { font: 13px sans-serif; fill: var(--ink, #1f2328) }
.head { font-weight: bold } .paper { fill: var(--paper, #fff) } line { stroke: var(--grid, #d1d9e0) }
.better { fill: var(--better, #0969da) } .worse { fill: var(--worse, #bc4c00) }
"""


def etcd_rows(reports):
    measured = [measurement for report in reports for measurement in report["measured"]]
    for title, row, metric, unit in ETCD:
        medians = []
        for system in ("etcd", "regent"):
            rounds = [m for m in measured if (m["row"], m["system"]) == (row, system)]
            if not rounds or any("failure" in m for m in rounds):
                sys.exit(f"error: {row} of {system} is missing or has failed requests: measure it again")
            medians.append(statistics.median(m["values"][metric] for m in rounds))
        peer, regent = medians
        yield title, peer, regent, unit, regent / peer if metric == "rate" else peer / regent


def nats_rows(samples):
    for title, row, unit in NATS:
        peer, regent = (statistics.median(samples[row][system]) for system in ("NATS", "Regent"))
        yield title, peer, regent, unit, regent / peer if unit == "/s" else peer / regent


def nomad_rows(report):
    for title, row, unit in NOMAD:
        peer, regent = report["rows"][row]["Nomad"], report["rows"][row]["Regent"]
        yield title.format(**report), peer, regent, unit, peer / regent


def number(value):
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def text(x, y, content, anchor="end", style=""):
    return f'<text x="{x:.0f}" y="{y + 15}" text-anchor="{anchor}" class="{style}">{content}</text>'


def draw(groups):
    """Yields the lines of the chart. A bar starts at equality, and its length is the logarithm of the ratio."""
    logs = [0.0, *(math.log(row[-1]) for rows in groups.values() for row in rows)]
    scale = (RIGHT - LEFT) / (max(logs) - min(logs))
    equal = max(LEFT + 70, LEFT - min(logs) * scale)
    scale = min(scale, (RIGHT - equal) / max(*logs, 0.01))
    height = LINE * (sum(len(rows) + 2 for rows in groups.values()) + 2)
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">'
    yield f"<title>Measured ratios between Regent and {' and '.join(groups)}</title><style>{STYLE}</style>"
    yield f'<rect class="paper" width="{WIDTH}" height="{height}" rx="6"/>'
    y = LINE // 2
    for peer_name, rows in groups.items():
        yield text(LEFT - 10, y, f"Compared with {peer_name}", style="head")
        yield text(equal - 6, y, "worse", style="head worse") + text(equal + 6, y, "better", "start", "head better")
        yield text(PEER_COLUMN, y, peer_name.split()[0], style="head") + text(REGENT_COLUMN, y, "Regent", style="head")
        yield f'<line x1="{equal:.0f}" x2="{equal:.0f}" y1="{y}" y2="{y + LINE * (len(rows) + 1)}"/>'
        for title, peer, regent, unit, ratio in rows:
            y += LINE
            end, style = equal + math.log(ratio) * scale, "better" if ratio >= 1 else "worse"
            yield text(LEFT - 10, y, title)
            yield f'<rect class="{style}" x="{min(equal, end):.1f}" y="{y + 3}" width="{abs(end - equal):.1f}" height="15"/>'
            factor = number(max(ratio, 1 / ratio))
            label = "equal" if factor == number(1) else f"{factor}×{' worse' * (ratio < 1)}"
            yield text(max(equal, end) + 6, y, label, "start", style)
            yield text(PEER_COLUMN, y, number(peer) + unit) + text(REGENT_COLUMN, y, number(regent) + unit)
        y += 2 * LINE
    note = "Three servers of each system on one machine. IOPS: simulated disks, and a round trip of 1 ms. Logarithmic scale."
    yield text(WIDTH / 2, y - LINE // 2, note, "middle")
    yield "</svg>"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--etcd", type=Path, nargs="+", required=True, metavar="FILE", help="Results of bench-etcd and bench-cloud"
    )
    parser.add_argument("--nomad", type=Path, required=True, metavar="FILE", help="Results of `just bench-nomad`")
    parser.add_argument("--nats", type=Path, required=True, metavar="FILE", help="Results of `just bench-nats`")
    args = parser.parse_args()
    *etcd, nats, nomad = (json.loads(file.read_text()) for file in [*args.etcd, args.nats, args.nomad])
    rows = list(etcd_rows(etcd))
    groups = {
        f"etcd {dict(etcd[0]['versions'])['etcd']}": rows,
        "NATS JetStream": list(nats_rows(nats)),
        f"Nomad {nomad['versions']['Nomad']}": list(nomad_rows(nomad)),
    }
    print(*draw(groups), sep="\n")


if __name__ == "__main__":
    main()
