"""Measures how the CPU time of a node grows with each thing that it can have many of.

Each row starts a node with a small and with a large population. One operation may cost three times as
much with the large one. The start and a scrape (/metrics and INFO) may grow 1.5 times as much as the
population. The start lasts until all members are loaded or have connected, and one has been served.

The exit status is 1 if a row is over a bound, or could not be measured.
"""

import argparse
import os
import resource
import shutil
import signal
import subprocess
import sys
from http.client import HTTPException

import cache_rows
import control_rows
import measure
import proxy_rows
from clients import RowError
from measure import Row
from node import Node

ROWS: list[Row] = [*cache_rows.ROWS, *proxy_rows.ROWS, *control_rows.ROWS, *control_rows.PROCESS_ROWS]
OPERATION_BOUND = 3.0
LINEAR_MARGIN = 1.5
LINE = "{:<19} {:<19} {:>11} {:>11} {:>11} {:>7} {:>6}  {}"


class TimeLimit(Exception):
    """A row has used up its time. Unlike a RowError, no polling loop catches it."""


def parse_arguments() -> argparse.Namespace:
    names = "rows: " + " ".join(row.__name__ for row in ROWS)
    parser = argparse.ArgumentParser(prog="python3 benches/growth", description=__doc__, epilog=names)
    pair = ("SMALL", "LARGE")
    parser.add_argument("filters", nargs="*", metavar="FILTER", help="run only the rows whose names contain one of these")
    parser.add_argument("--corelane", default="corelane", help="the program; default: corelane in PATH")
    parser.add_argument("--sizes", type=int, nargs=2, metavar=pair, default=[100, 10_000], help="default: 100 10000")
    parser.add_argument(
        "--processes", type=int, nargs=2, metavar=pair, default=[2, 200], help="sizes of workers and sidecars; default: 2 200"
    )
    parser.add_argument("--shards", type=int, default=1, help="shards, which all own keys; default: 1")
    parser.add_argument("--time-limit", type=int, default=300, metavar="SECONDS", help="for each row; default: 300")
    args = parser.parse_args()

    for small, large in args.sizes, args.processes:
        if not 2 <= small < large:
            parser.error("SMALL must be at least 2, and less than LARGE")
    if args.time_limit < 1 or args.shards < 1:
        parser.error("--time-limit and --shards must be at least 1")
    for text in args.filters:
        if not any(text in row.__name__ for row in ROWS):
            parser.error(f"no row matches {text!r}; {names}")

    program = shutil.which(args.corelane)
    if not program:
        parser.error(f"cannot run {args.corelane}")
    args.corelane = os.path.abspath(program)
    return args


def run_row(row: Row, args: argparse.Namespace) -> bool:
    """Prints the lines of a row, and returns whether it is within its bounds."""
    small, large = args.processes if row in control_rows.PROCESS_ROWS else args.sizes
    deadline = float(args.time_limit)
    results = []
    for size in small, large:
        with Node(args.corelane, args.shards) as node:
            signal.setitimer(signal.ITIMER_REAL, deadline)
            try:
                results.append(measure.costs(node, row, size))
            except (RowError, TimeLimit, OSError, HTTPException, subprocess.CalledProcessError) as error:
                print(f"{row.__name__:<19} NOT MEASURED with {size}: {error}", flush=True)
                return False
            finally:
                # The alarm must not interrupt the clean-up. A timer of 0 would never expire.
                deadline = max(signal.setitimer(signal.ITIMER_REAL, 0)[0], 0.001)

    is_good = True
    for name, few in results[0].items():
        many = results[1][name]
        bound = LINEAR_MARGIN * large / small if name in (measure.START, measure.SCRAPE) else OPERATION_BOUND
        is_within = many / few <= bound
        is_good &= is_within

        numbers = [f"{few * 1000:.3f}", f"{many * 1000:.3f}", f"{many / few:.1f}", f"{bound:g}"]
        print(LINE.format(row.__name__, name, f"{small}/{large}", *numbers, "ok" if is_within else "OVER"), flush=True)
    return is_good


def on_alarm(number: int, frame: object) -> None:
    raise TimeLimit("the row has reached its time limit")


def main() -> int:
    args = parse_arguments()
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    signal.signal(signal.SIGALRM, on_alarm)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    print(LINE.format("population", "CPU time of", "sizes", "small, ms", "large, ms", "ratio", "bound", "").rstrip())
    chosen = [row for row in ROWS if any(text in row.__name__ for text in args.filters or [""])]
    failed = [row.__name__ for row in chosen if not run_row(row, args)]

    print(f"\n{len(chosen) - len(failed)} of {len(chosen)} rows are within their bounds")
    if failed:
        print("over a bound, or not measured:", *failed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
