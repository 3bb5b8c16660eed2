"""Records what each process uses at the end of each day, and finds the levels that keep rising."""

import csv
import os
import re
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from deployment import retry
from machines import HEAP_REPORTS
from processes import Process

# The days in which the levels may still settle.
RETENTION_DAYS = 8
# A level rises if its minimum grows from each of these periods to the next. The minimum ignores peaks
# and logs that are truncated now and then. Four periods ignore the steps of a new role.
PERIODS = 4
MIN_PERIOD_DAYS = 3
MIN_DAYS = RETENTION_DAYS + PERIODS * MIN_PERIOD_DAYS
# The growth from one period to the next that does not count.
TOLERANCES = {
    "allocated heap, KiB": 1024,
    "descriptors": 1,
    "threads": 0,
    "sockets": 1,
    "disk, KiB": 512,
    "metric series": 2,
    "log lines a day": 5,
}
# These take longer than a run to reach their peak, so they have a limit instead. A Raft log is truncated
# after 5,000 entries. For resident memory, see heap.c.
LIMITS = {
    "resident memory, KiB": 128 << 10,
    "configuration log, KiB": 64 << 10,
    "job log, KiB": 64 << 10,
}
NAMES = [*TOLERANCES, *LIMITS]

# The values of each day from the first on, by process and level.
Levels = dict[tuple[str, str], list[int]]


class Recorder:
    def __init__(self, file: Path) -> None:
        self.levels: Levels = defaultdict(list)
        self.log_offsets: dict[str, int] = defaultdict(int)
        self.table = csv.writer(file.open("w", buffering=1))
        self.table.writerow(["day", "process", *NAMES])

    def record(self, day: int, process: Process) -> None:
        pids = process.pids()
        descriptors = [target for pid in pids for target in open_files(pid)]
        metrics = retry(lambda: process.request("/metrics")).splitlines()
        configuration_log = segment_bytes(process.data_dir / "raft/config")
        job_log = segment_bytes(process.data_dir / "raft/jobs")

        values = {
            "allocated heap, KiB": sum(allocated_bytes(pid) for pid in pids) // 1024,
            "resident memory, KiB": sum(status_field(pid, "RssAnon") + status_field(pid, "RssShmem") for pid in pids),
            "descriptors": len(descriptors),
            "threads": sum(status_field(pid, "Threads") for pid in pids),
            "sockets": sum(target.startswith("socket:") for target in descriptors),
            "disk, KiB": (disk_bytes(process.data_dir) - configuration_log - job_log) // 1024,
            "metric series": sum(not line.startswith(b"#") for line in metrics),
            "log lines a day": self.count_new_log_lines(process),
            "configuration log, KiB": configuration_log // 1024,
            "job log, KiB": job_log // 1024,
        }

        self.table.writerow([day, process.name, *(values[level] for level in NAMES)])
        for level, value in values.items():
            self.levels[process.name, level].append(value)

    def count_new_log_lines(self, process: Process) -> int:
        with process.log.open("rb") as log:
            log.seek(self.log_offsets[process.name])
            count = log.read().count(b"\n")
            self.log_offsets[process.name] = log.tell()
        return count


def status_field(pid: int, name: str) -> int:
    """Returns 0 for a process that has just ended."""
    with suppress(OSError):
        if field := re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE):
            return int(field[1])
    return 0


def allocated_bytes(pid: int) -> int:
    """Returns 0 for the command of a job."""
    with suppress(FileNotFoundError):
        return int.from_bytes((HEAP_REPORTS / str(pid)).read_bytes(), sys.byteorder)
    return 0


def open_files(pid: int) -> list[str]:
    targets = []
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(OSError):
            targets.append(os.readlink(link))
    return targets


def disk_bytes(folder: Path) -> int:
    return sum(file_bytes(Path(parent, name)) for parent, _, names in os.walk(folder) for name in names)


def segment_bytes(log: Path) -> int:
    """The disk use of a Raft log without its snapshot."""
    return sum(file_bytes(segment) for segment in log.glob("[0-9]*"))


def file_bytes(file: Path) -> int:
    """Returns 0 for a file that has just been removed."""
    with suppress(FileNotFoundError):
        return file.lstat().st_blocks * 512
    return 0


def period_minima(values: Sequence[int]) -> list[int]:
    """Returns the minimum of each period. Retention fills during the first fifth of a long run."""
    days = min(len(values) - RETENTION_DAYS, len(values) * PERIODS // (PERIODS + 1)) // PERIODS
    first = len(values) - PERIODS * days
    return [min(values[start : start + days]) for start in range(first, len(values), days)]


def rising(levels: Levels) -> dict[tuple[str, str], list[int]]:
    """Returns the minima of the levels that keep rising, and the maxima of those over their limits."""
    found = {}
    for (process, level), values in levels.items():
        if level in LIMITS:
            if max(values) > LIMITS[level]:
                found[process, level] = [max(values)]
        elif len(values) >= MIN_DAYS and keeps_rising(minima := period_minima(values), TOLERANCES[level]):
            found[process, level] = minima
    return found


def keeps_rising(minima: Sequence[int], tolerance: int) -> bool:
    return all(later - earlier > tolerance for earlier, later in pairwise(minima))
