#!/usr/bin/env python3
"""Measures one node with many HTTP jobs. It needs nginx, which handles their requests.

history   Runs each job three times. Reports memory, files, first pages, a restart and a restore.
cost      Reports the CPU time of a scheduled run and of a task, once their histories are full.
"""

import argparse
import json
import re
import resource
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

MIB = 1 << 20
JOBS_PER_APPLY = 50_000
RUNS_PER_JOB = 3
# The time until a schedule begins, which its `apply` must not exceed. Each `apply` rewrites all jobs.
APPLY_SECONDS = 30
APPLY_SECONDS_PER_JOB = 0.00015
TIMEOUT_SECONDS = 4 * 3_600
NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid; error_log stderr warn;
events { worker_connections 4096; }
http { access_log off; keepalive_requests 1000000000; server { listen ADDRESS backlog=4096; return 200 ok; } }
"""


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def client_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Node(ExitStack):
    """A node without a cluster, in a temporary directory."""

    def __init__(self, program: str) -> None:
        super().__init__()
        self.program = program
        self.admin = free_address()
        self.data = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="corelane-jobs-")))
        self.callback(self.kill)
        self.start()

    def start(self) -> None:
        ports = ["--admin", self.admin, "--resp", free_address(), "--http", free_address(), "--cluster", "off"]
        command = [self.program, "serve", "--shards", "1", "--data-dir", str(self.data), *ports]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.wait_until(lambda: self.request("/readyz") and self.request("/api/v1/jobs?limit=1"))

    def wait_until(self, condition: Callable[[], object], interval: float = 0.1) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                raise RuntimeError(f"the node has exited with status {self.process.returncode}")
            with suppress(OSError):
                if condition():
                    return
            time.sleep(interval)
        raise TimeoutError

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def request(self, path: str, body: object = None) -> bytes:
        request = Request(f"http://{self.admin}{path}")
        if body is not None:
            request.data = json.dumps(body).encode()
            request.add_header("Authorization", "Bearer " + (self.data / "admin.token").read_text().strip())
        with build_opener(ProxyHandler({})).open(request) as response:
            return bytes(response.read())

    def run(self, *words: str) -> None:
        command = [self.program, *words, "--server", self.admin]
        done = subprocess.run(command, text=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        if done.returncode:
            raise RuntimeError(done.stderr[-1_000:])

    def apply(self, names: list[str], spec: dict[str, object]) -> None:
        job = {"apiVersion": "corelane.dev/v1", "kind": "ScheduledJob", "spec": spec}
        documents = (json.dumps({**job, "metadata": {"name": name}}) for name in names)
        self.request("/api/v1/apply", {"files": [{"name": "jobs.yaml", "text": "\n---\n".join(documents)}]})

    def metric(self, name: str) -> int:
        text = self.request("/metrics").decode()
        return int(text.split(f"\n{name} ")[1].split()[0])

    def successes(self) -> int:
        """The number of successful runs. Other endings invalidate a measurement."""
        endings = self.endings()
        successes = endings.pop("Succeeded")
        if any(endings.values()):
            raise RuntimeError(f"runs have not succeeded: {endings}")
        return successes

    def endings(self) -> dict[str, int]:
        text = self.request("/metrics").decode()
        counts = re.findall(r'^corelane_job_ended_total\{ending="(\w+)"\} (\d+)$', text, re.MULTILINE)
        return {ending: int(count) for ending, count in counts}

    def cpu_seconds(self) -> float:
        # The clock that clock_getcpuclockid(3) returns; Python lacks that function.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def mebibytes(self, field: str) -> int:
        text = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(text.split(f"{field}:")[1].split()[0]) >> 10


@contextmanager
def measured(subject: str, node: Node) -> Iterator[None]:
    process = node.process
    node_before = node.cpu_seconds() if process.poll() is None else 0
    client_before = client_cpu_seconds()
    start = time.monotonic()
    yield

    print(
        f"{subject}: {time.monotonic() - start:.2f} s; CPU time {node.cpu_seconds() - node_before:.2f} s in the node, "
        f"{client_cpu_seconds() - client_before:.2f} s in the client; "
        f"the node has {node.mebibytes('VmRSS')} MiB, and had at most {node.mebibytes('VmHWM')}",
        flush=True,
    )


def history(node: Node, url: str, options: argparse.Namespace) -> None:
    jitter = max(1, options.jobs * RUNS_PER_JOB // options.rate)
    lead_seconds = APPLY_SECONDS + APPLY_SECONDS_PER_JOB * options.jobs

    with measured(f"apply {options.jobs} jobs, and run each {RUNS_PER_JOB} times", node):
        for first in range(0, options.jobs, JOBS_PER_APPLY):
            due = datetime.fromtimestamp(time.time() + lead_seconds, UTC)
            second = min(due.second, 60 - RUNS_PER_JOB)
            schedule = f"{second}-{second + RUNS_PER_JOB - 1} {due.minute} {due.hour} * * *"
            names = [f"job-{number}" for number in range(first, min(first + JOBS_PER_APPLY, options.jobs))]
            node.apply(names, {"schedule": schedule, "jitter": f"{jitter}s", "missedRuns": "all", "http": {"url": url}})
            if time.time() > due.timestamp() - RUNS_PER_JOB:
                raise RuntimeError("the machine is too busy to apply the jobs before they are due")
        node.wait_until(lambda: node.successes() >= options.jobs * RUNS_PER_JOB, interval=1)

    sizes = [path.stat().st_size for path in node.data.rglob("*") if path.is_file()]
    print(f"data directory: {len(sizes)} files, {sum(sizes) // MIB} MiB")

    for page in ["jobs?limit=1000", "jobs/search", "jobs/search?sort=last", "jobs/search?sort=next"]:
        with measured(f"GET {page}", node):
            node.request(f"/api/v1/{page}")
    with measured("one more job", node):
        node.apply(["last"], {"http": {"url": url}})

    node.kill()
    with measured("restart", node):
        node.start()

    with tempfile.TemporaryDirectory(prefix="corelane-backup-") as backup:
        with measured("backup", node):
            node.run("cluster", "backup", "--all", backup)
        node.kill()

        with Node(node.program) as new, measured("restore", new):
            new.run("cluster", "restore", "--all", backup)
            new.wait_until(lambda: new.metric("corelane_jobs") > options.jobs)


def report_cost(subject: str, node: Node, advance: Callable[[], None], count: int) -> None:
    """Prints the CPU time for each of about `count` successes, after a third as many."""
    warm = node.successes() + count // 3
    while (first := node.successes()) < warm:
        advance()

    before = node.cpu_seconds()
    while (done := node.successes() - first) < count:
        advance()
    print(f"{subject}: {(node.cpu_seconds() - before) / done * 1e6:.0f} us of CPU time, of {done}", flush=True)


def cost(node: Node, url: str, options: argparse.Namespace) -> None:
    def run_tasks() -> None:
        expected = node.successes() + 5_000
        for _ in range(5):
            node.request("/api/v1/jobs", {"enqueue": {"job": "queue", "tasks": [{"body": "x" * 100}] * 1_000}})
        node.wait_until(lambda: node.successes() >= expected)

    node.apply(["queue"], {"maxActiveRuns": 64, "http": {"url": url, "method": "POST"}})
    report_cost("a task", node, run_tasks, 12 * options.rate)

    names = [f"job-{number}" for number in range(options.rate)]
    node.apply(names, {"schedule": "@every 1s", "jitter": "1s", "http": {"url": url}})
    report_cost("a scheduled run", node, lambda: time.sleep(1), 12 * options.rate)


def main() -> None:
    parts = {"history": history, "cost": cost}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--corelane", default="corelane", help="the program, as a release build")
    parser.add_argument("--jobs", type=int, default=100_000, help="the number of jobs of `history`")
    parser.add_argument("--rate", type=int, default=3_000, help="scheduled runs a second")
    options = parser.parse_args()

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corelane-nginx-")))
        address = free_address()
        (folder / "nginx.conf").write_text(NGINX_CONFIG.replace("ADDRESS", address))

        program = shutil.which("nginx") or "/usr/sbin/nginx"
        nginx = stack.enter_context(subprocess.Popen([program, "-p", folder, "-c", "nginx.conf"]))
        stack.callback(nginx.kill)

        parts[options.part](stack.enter_context(Node(options.corelane)), f"http://{address}/", options)


if __name__ == "__main__":
    main()
