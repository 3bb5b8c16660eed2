#!/usr/bin/env python3
"""Writes the charts and tables of the manual from measured data, and quotes its first load test.

  benches/charts.py             writes the charts, the tables, the README's ratios and the quoted report
  benches/charts.py --check     fails if one of them is outdated
  benches/charts.py --measure   first repeats that load test, with the programs in PATH

The comparison comes from the tables that `corelane-bench peers --write` maintains, and from the
rows of `benches/web_server.py --write`. Both also become tables of benchmarks.md. The latencies
come from the reports in benches/reports, which --measure replaces only with valid ones. The waits
beside neighbours are drawn once `benches/neighbours --write` has stored them there, and the added
latencies once `corelane-bench peers proxy-rates --write` has.
"""

import argparse
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
README = ROOT / "README.md"
FIRST_STEPS = ROOT / "docs/tutorials/first-steps.md"
PAGES = ROOT / "docs/bench"
REPORTS = ROOT / "benches/reports"
NEIGHBOURS = REPORTS / "neighbours.json"
PEERS = REPORTS / "peers.md"
WEB_SERVER = REPORTS / "web_server.json"

TABLE_BEGIN = "<!-- written by benches/charts.py: {} -->\n"
TABLE_END = "<!-- end of what benches/charts.py writes -->\n"

BLUE, GREY, ORANGE = "#0067a5", "#8a94a0", "#c8500a"
WIDTH = 760

# The rows of web_server.py with which the chart begins.
HEADLINES = ["production", "files", "cached", "routes", "limits", "tokens", "connections"]
# Labels of the chart and of benchmarks.md, and the names of their tables in peers.md.
PROXY_BENCHMARKS = [
    ("proxied GET, 128 bytes", "proxy"),
    ("proxied GET with 18 headers", "proxy-headers"),
    ("a connection for each request", "proxy-close"),
    ("proxied GET, 16 KiB", "proxy-16k"),
    ("proxied GET, 100 KiB", "proxy-100k"),
    ("1 MiB with TLS", "proxy-1m-tls"),
    ("1 MiB over HTTP/2 with TLS", "http2-1m-tls"),
    ("HTTP/1.1, to HTTP/2", "http2-backend"),
    ("unary gRPC", "grpc"),
    ("TCP proxy", "tcp"),
]
CACHE_BENCHMARKS = [
    ("cache GET", "get"),
    ("cache GET, pipeline of 32", "get-pipelined"),
    ("cache SET, pipeline of 32", "set-pipelined"),
    ("cache GET of 32 KiB", "get-32k"),
    ("cache SET of 32 KiB", "set-32k"),
    ("cache GET of 1 MiB", "get-1m"),
    ("cache SET of 1 MiB", "set-1m"),
    ("cache SET of 2 MiB", "set-2m"),
]
# The sections of benchmarks.md whose ratio follows a link in the README, with its table and peer.
README_RATIOS = [("proxy", "proxy", "nginx"), ("cache", "get-pipelined", "Redis")]
# Labels of the chart, and their rows in commands.md: commands that are not ahead of Valkey.
COMMANDS = [
    ("KEYS among 10,000", "`KEYS key1*`, 10000 keys"),
    ("PFCOUNT of two large keys", "`PFCOUNT a b`, 100000 elements"),
]
# The load tests of the first steps in their order: report, legend and colour.
LOADS = [("backend.txt", "backend alone", GREY), ("proxy.txt", "through Corelane", BLUE)]
# The servers in the report of the neighbours, and their colours.
NEIGHBOUR_SERVERS = {"1 shard": BLUE, "4 shards": ORANGE, "nginx and Valkey": GREY}

# The colours of the servers at constant rates, by the start of their names. The first match counts.
RATE_SERVERS = {"Corelane, --spin": ORANGE, "Corelane": BLUE, "nginx": GREY, "HAProxy": "#c3c9d1"}


class Ratio(NamedTuple):
    """Corelane's CPU time over that of another server, with its 95 % interval."""

    server: str
    median: float
    low: float
    high: float


def parse_ratio(server: str, cell: str) -> Ratio:
    median, low, high = map(float, re.findall(r"[\d.]+", cell))
    return Ratio(server, median, low, high)


def web_server_row(row: dict[str, Any]) -> str:
    """A result of web_server.py as a row of a table."""
    ratios = [f"{it['median']:.2f} ({it['low']:.2f} to {it['high']:.2f}) to {it['server']}" for it in row["ratios"]]
    micros = f"{row['cpu_us']:.1f}" if row["cpu_us"] < 100 else f"{row['cpu_us']:,.0f}"
    return f"| {row['workload']} | {micros} | {'; '.join(ratios)} |"


def web_server_table() -> list[str]:
    """The stored results of web_server.py, in a table for each build and machine."""
    rows = json.loads(WEB_SERVER.read_text()).values()

    lines = []
    for conditions in dict.fromkeys(row["conditions"] for row in rows):
        lines += ["", conditions, "", "| workload | CPU us | ratio |", "| --- | --- | --- |"]
        lines += [web_server_row(row) for row in rows if row["conditions"] == conditions]
    return lines[1:]


def section_of(page: str, benchmark: str) -> str:
    """The text that `corelane-bench peers BENCHMARK` has written, or an empty one."""
    found = re.search(rf"\n### .*\n`corelane-bench peers {benchmark}[ `]((?s:.*?))\n(###|<!--)", page)
    return found[1] if found else ""


def table_after(page: str, benchmark: str) -> list[list[str]]:
    """The rows of the table that `corelane-bench peers BENCHMARK` has written, with its head."""
    section = section_of(page, benchmark)
    if "INVALID" in section:
        sys.exit(f"the table of {benchmark} is invalid; measure it again")
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|")]
    if not rows:
        sys.exit(f"no table of `corelane-bench peers {benchmark}` is stored")
    return [row for row in rows if row[0] != "---"]


def peer_rows(page: str, benchmark: str) -> list[list[str]]:
    """The rows of a table of `corelane-bench peers`, without Corelane and the null server."""
    return [row for row in table_after(page, benchmark)[1:] if not row[0].startswith(("Corelane", "null server"))]


def missing_reason(page: str, benchmark: str) -> str | None:
    """Why `page` has no table for `benchmark`, or None if it has one."""
    section = section_of(page, benchmark)
    if not section:
        return "not measured"
    return "unranked" if "\nUnranked:" in section else None


def summary_row(page: str, label: str, benchmark: str) -> dict[str, str]:
    """The cells of a benchmark by their columns. The label is bold if `--within` was reached."""
    if reason := missing_reason(page, benchmark):
        return {"workload": label, "CPU us": reason}

    section = section_of(page, benchmark)
    if "--within" in section and "precision was not reached" not in section:
        label = f"**{label}**"

    _, micros, noise, *_ = table_after(page, benchmark)[1]
    ratios = {f"to {server}": ratio for server, _, ratio, *_ in peer_rows(page, benchmark)}
    return {"workload": label, "CPU us": micros, **ratios, "to itself": noise}


def summary_table(benchmarks: list[tuple[str, str]]) -> list[str]:
    """A table with a row for each of `benchmarks`, and a column for each of their peers."""
    page = PEERS.read_text()
    rows = [summary_row(page, label, benchmark) for label, benchmark in benchmarks]

    columns = dict.fromkeys(column for row in rows for column in row)
    head = sorted(columns, key=lambda column: column == "to itself")
    body = [[row.get(column, "-") for column in head] for row in rows]
    return [f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *body]]


def rates_summary() -> list[str]:
    """The link to the chart of the constant rates, or the reason why there is none."""
    if reason := missing_reason(PEERS.read_text(), "proxy-rates"):
        return [f"This comparison is {reason}."]
    table = "../../benches/reports/peers.md#latency-that-a-proxy-adds-at-constant-rates"
    return [f"[![Median latency that each proxy adds](rates.svg)]({table})"]


def benchmarks_page() -> str:
    """benchmarks.md with the stored results in its generated tables."""
    tables = {
        "web server": web_server_table(),
        "proxy": summary_table(PROXY_BENCHMARKS),
        "constant rates": rates_summary(),
        "cache": summary_table(CACHE_BENCHMARKS),
    }

    page = (PAGES / "benchmarks.md").read_text()
    for name, lines in tables.items():
        begin = TABLE_BEGIN.format(name)
        before, rest = page.split(begin)
        after = rest.split(TABLE_END, 1)[1]
        page = before + begin + "\n".join([*lines, TABLE_END]) + after
    return page


def readme() -> str:
    """The README with the savings that the stored ratios give, behind its links to benchmarks.md."""
    report = PEERS.read_text()
    page = README.read_text()
    for section, benchmark, peer in README_RATIOS:
        ratios = [row[2] for row in peer_rows(report, benchmark) if row[0].startswith(peer)]
        if not ratios:
            sys.exit(f"the table of {benchmark} lacks {peer}")

        # Rounded down to a multiple of five, since the intervals are about that wide.
        saving = round(100 - 100 * float(ratios[0].split()[0])) // 5 * 5
        if saving <= 0:
            sys.exit(f"the README claims a lead over {peer} that the table of {benchmark} lacks")

        page, count = re.subn(rf"(?<=benchmarks\.md#{section}\) about )\d+(?= % less)", str(saving), page)
        if count == 0:
            sys.exit(f"the README has no ratio behind a link to benchmarks.md#{section}")
    return page


def comparisons() -> list[tuple[str, Ratio | str]]:
    """The ratio of each workload to the other server that needs the least CPU time for it.

    Of two equal servers, the one with the ratio that is worse for Corelane counts. A workload
    without a table has the reason instead.
    """
    page = PEERS.read_text()
    results = json.loads(WEB_SERVER.read_text())
    if missing := [name for name in HEADLINES if name not in results]:
        sys.exit(f"run benches/web_server.py {' '.join(missing)} --write BUILD")

    found: list[tuple[str, Ratio | str]] = []
    for row in (results[name] for name in HEADLINES):
        found.append((row["workload"], Ratio(**max(row["ratios"], key=lambda ratio: ratio["median"]))))

    for label, benchmark in PROXY_BENCHMARKS + CACHE_BENCHMARKS:
        if reason := missing_reason(page, benchmark):
            found.append((label, reason))
            continue
        others = peer_rows(page, benchmark)
        server, _, ratio, *_ = min(others, key=lambda row: (float(row[1]), -float(row[2].split()[0])))
        found.append((label, parse_ratio(server, ratio)))
    head, *rows = table_after((PAGES / "commands.md").read_text(), "commands")
    ratios = {row[0]: row[3] for row in rows}
    if missing := [row for _, row in COMMANDS if row not in ratios]:
        sys.exit(f"commands.md has no row {missing[0]}")
    server = head[2].split(",")[0]
    return found + [(label, parse_ratio(server, ratios[row])) for label, row in COMMANDS]


def text(x: float, y: float, words: str, anchor: str = "start", more: str = "") -> str:
    return f"<text x='{x:.0f}' y='{y:.0f}' text-anchor='{anchor}'{more}>{escape(words)}</text>"


def line(x1: float, y1: float, x2: float, y2: float, colour: str = "#dde1e6") -> str:
    return f"<path d='M{x1:.0f} {y1:.0f}L{x2:.0f} {y2:.0f}' stroke='{colour}'/>"


def svg(title: str, height: float, parts: list[str]) -> str:
    head = [
        f"<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height:.0f}' "
        f"viewBox='0 0 {WIDTH} {height:.0f}' role='img' font-family='sans-serif' font-size='12'>",
        f"<title>{escape(title)}</title>",
        "<rect width='100%' height='100%' fill='white'/>",
        text(16, 24, title, more=" font-size='14' font-weight='bold'"),
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def comparison_chart() -> str:
    rows = comparisons()
    left, right, top, row_height = 225, 520, 58, 24
    bottom = top + row_height * len(rows)
    halves = math.ceil(2 * max(ratio.high for _, ratio in rows if isinstance(ratio, Ratio)))

    def x(ratio: float) -> float:
        return left + (right - left) * ratio * 2 / halves

    parts = [text(x(1) - 6, top - 8, "Corelane needs less", "end", f" fill='{BLUE}'")]
    parts.append(text(x(1) + 6, top - 8, "Corelane needs more", "start", f" fill='{ORANGE}'"))
    for tick in (half / 2 for half in range(halves + 1)):
        parts.append(line(x(tick), top, x(tick), bottom, "black" if tick == 1 else "#dde1e6"))
        parts.append(text(x(tick), bottom + 16, f"{tick:g}", "middle"))
    for index, (label, ratio) in enumerate(rows):
        y = top + row_height * (index + 0.5)
        parts.append(text(left - 8, y + 4, label, "end"))
        if isinstance(ratio, str):
            parts.append(text(right + 12, y + 4, ratio))
            continue
        colour = BLUE if ratio.high < 1 else ORANGE if ratio.low > 1 else GREY
        parts += [
            f"<rect x='{left}' y='{y - 8:.0f}' width='{x(ratio.median) - left:.0f}' height='16' "
            f"fill='{colour}' fill-opacity='0.75'/>",
            line(x(ratio.low), y, x(ratio.high), y, "black"),
            text(right + 12, y + 4, f"{ratio.median:.2f} of {ratio.server}"),
        ]
    note = "Bars are medians, and lines their 95 % intervals. Grey: the interval includes 1."
    parts.append(text(left, bottom + 38, note))
    title = "CPU time of a request, divided by that of the best other server"
    return svg(title, bottom + 52, parts)


def spectrum(report: str) -> list[tuple[float, float]]:
    """The percentiles of a report with -L, each as its number of nines and its milliseconds."""
    rows = re.findall(r"^ +([\d.]+) +(0\.\d+) +\d+ +[\d.]+$", report, re.MULTILINE)
    return [(-math.log10(1 - float(share)), float(millis)) for millis, share in rows]


def latency_chart() -> str:
    left, right, top, bottom, nines = 76, WIDTH - 40, 44, 264, 3
    reports = [(REPORTS / name).read_text() for name, _, _ in LOADS]
    curves = [[point for point in spectrum(it) if point[0] <= nines] for it in reports]
    latencies = [millis for curve in curves for _, millis in curve]
    low, high = math.floor(math.log10(min(latencies))), math.ceil(math.log10(max(latencies)))

    def x(point_nines: float) -> float:
        return left + (right - left) * point_nines / nines

    def y(millis: float) -> float:
        return bottom - (bottom - top) * (math.log10(millis) - low) / (high - low)

    parts = []
    for percent in (0, 50, 90, 99, 99.9):
        at = x(-math.log10(1 - percent / 100))
        parts += [line(at, top, at, bottom), text(at, bottom + 16, f"p{percent}", "middle")]
    for millis in (10.0**power for power in range(low, high + 1)):
        parts.append(line(left, y(millis), right, y(millis)))
        parts.append(text(left - 8, y(millis) + 4, f"{millis:g} ms", "end"))
    for index, (curve, (_, legend, colour)) in enumerate(zip(curves, LOADS)):
        points = " ".join(f"{x(at):.0f},{y(millis):.0f}" for at, millis in curve)
        parts.append(f"<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>")
        style = f" fill='{colour}' font-weight='bold'"
        parts.append(text(left + 10, top + 36 - 18 * index, legend, more=style))
    caveat = " (INVALID: a disturbed run)" if any("INVALID" in it for it in reports) else ""
    return svg(f"Latency by percentile, from the planned send time{caveat}", bottom + 30, parts)


def rates_chart() -> str:
    head, *cells = table_after(PEERS.read_text(), "proxy-rates")
    loads: dict[str, list[dict[str, str]]] = {}
    for row in (dict(zip(head, it)) for it in cells):
        if row["added us"] != "-":
            loads.setdefault(f"{row['requests/s']}, backend of {row['backend ms']} ms", []).append(row)

    left, right, bar_height = 225, 480, 15
    # An overloaded proxy adds milliseconds, beside which all other bars would vanish.
    added = sorted(float(row["added us"]) for rows in loads.values() for row in rows)
    longest = min(added[-1], 4 * added[len(added) // 2])

    parts = []
    y = 44
    for load, rows in loads.items():
        parts += [line(16, y, WIDTH - 16, y), text(left - 8, y + 18, load, "end")]
        y += 6
        for row in rows:
            micros = float(row["added us"])
            width = (right - left) * min(max(micros, 0), longest) / longest
            colour = next(colour for name, colour in RATE_SERVERS.items() if row["server"].startswith(name))
            ratio = "" if row["ratio to nginx"] == "-" else f", {row['ratio to nginx'].split()[0]} of nginx"
            parts.append(f"<rect x='{left}' y='{y}' width='{width:.0f}' height='{bar_height - 2}' fill='{colour}'/>")
            server = re.sub(r"^Corelane [\d.]+", "Corelane", row["server"])
            parts.append(text(left + width + 6, y + 11, f"{server}: {micros:,.0f} us{ratio}"))
            y += bar_height
        y += 4

    note = "Requests a second, and their share of nginx's highest rate."
    if longest < added[-1]:
        note += f" Bars end at {longest:,.0f} us."
    parts.append(text(16, y + 18, note))
    return svg("Median latency that a proxy adds at a constant rate", y + 32, parts)


def neighbours_chart() -> str:
    rows: dict[str, dict[str, dict[str, float]]] = json.loads(NEIGHBOURS.read_text())
    left, right, top, row_height = 230, WIDTH - 40, 58, 24
    bottom = top + row_height * len(rows)
    waits = [millis for row in rows.values() for cell in row.values() for millis in cell.values()]
    low = -1 if min(waits) >= 0.1 else -2
    high = max(1, math.ceil(math.log10(max(waits))))

    def x(millis: float) -> float:
        return left + (right - left) * (math.log10(max(millis, 10.0**low)) - low) / (high - low)

    parts = []
    for millis in (10.0**power for power in range(low, high + 1)):
        parts += [line(x(millis), top, x(millis), bottom), text(x(millis), bottom + 16, f"{millis:g} ms", "middle")]
    parts += [line(x(2), top, x(2), bottom, "black"), text(x(2) - 4, bottom + 16, "2")]
    measured = [it for it in NEIGHBOUR_SERVERS.items() if any(it[0] in row for row in rows.values())]
    for index, (server, colour) in enumerate(measured):
        legend = f"Corelane, {server}" if "shard" in server else server
        parts.append(text(left + 160 * index, top - 10, legend, more=f" fill='{colour}' font-weight='bold'"))

    for number, (neighbour, row) in enumerate(rows.items()):
        row_top = top + row_height * number
        parts += [line(16, row_top, right, row_top), text(left - 8, row_top + 16, neighbour, "end")]
        for index, (server, colour) in enumerate(measured):
            if cell := row.get(server):
                y = row_top + row_height * (index + 1) // (len(measured) + 1)
                parts.append(line(x(cell["p99_ms"]), y, x(cell["longest_ms"]), y, colour))
                parts.append(f"<circle cx='{x(cell['p99_ms']):.0f}' cy='{y}' r='2.5' fill='white' stroke='{colour}'/>")
                parts.append(f"<circle cx='{x(cell['longest_ms']):.0f}' cy='{y}' r='3' fill='{colour}'/>")

    parts.append(text(16, bottom + 38, "Rings are 99th percentiles, and dots the longest waits. nginx and Valkey share a core."))
    return svg("Wait of a proxied GET with a rate limit beside other work, in CPU time", bottom + 52, parts)


def first_steps() -> str:
    """The first steps with the report of the proxy, shortened by its detailed spectrum."""
    report = (REPORTS / "proxy.txt").read_text()
    quoted = re.sub(r"\n\s*Detailed Percentile spectrum.*?\n-{10,}\n", "\n  ...\n", report, flags=re.S)
    before, rest = FIRST_STEPS.read_text().split("```text\n", 1)
    after = rest.split("```", 1)[1]
    return f"{before}```text\n{quoted}```{after}"


def measure() -> None:
    """Starts a node on the default ports, and runs the load test of the first steps as it is written."""
    section = FIRST_STEPS.read_text().split("\n## Load it")[1]
    block = section.split("```sh\n")[1].split("```")[0]
    start = "corelane > node.log 2>&1 &\nuntil grep -qsx ready node.log; do kill -0 $!; sleep 0.1; done\n"
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "output")
        script = f"trap 'kill $(jobs -p); wait' EXIT\n{start}exec > {output}\n{block}"
        with subprocess.Popen(["bash", "-ec", script], cwd=directory, start_new_session=True) as shell:
            try:
                status = shell.wait()
            except KeyboardInterrupt:
                os.killpg(shell.pid, signal.SIGTERM)
                raise
        if status != 0:
            sys.exit(f"the load test failed:\n{Path(directory, 'node.log').read_text()}")
        printed = output.read_text()
    reports = re.findall(r"^Running .*?^(?:IN)?VALID.*?\n", printed, re.MULTILINE | re.S)
    verdicts = [report.splitlines()[-1] for report in reports]
    if verdicts != ["VALID"] * len(LOADS):
        sys.exit("\n".join(["the reports stay as they are:", *verdicts]))
    for (name, _, _), report in zip(LOADS, reports):
        (REPORTS / name).write_text(report)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true")
    mode.add_argument("--measure", action="store_true")
    options = parser.parse_args()
    if options.measure:
        measure()
    generated = {
        PAGES / "benchmarks.md": benchmarks_page(),
        PAGES / "comparison.svg": comparison_chart(),
        PAGES / "latency.svg": latency_chart(),
        FIRST_STEPS: first_steps(),
        README: readme(),
    }
    if not missing_reason(PEERS.read_text(), "proxy-rates"):
        generated[PAGES / "rates.svg"] = rates_chart()
    if NEIGHBOURS.exists():
        generated[PAGES / "neighbours.svg"] = neighbours_chart()
    for path, content in generated.items():
        if not options.check:
            path.write_text(content)
        elif not path.exists() or path.read_text() != content:
            sys.exit(f"{path.relative_to(ROOT)} is outdated: run benches/charts.py")


if __name__ == "__main__":
    main()
