"""Measures the CPU time of a node with one population of one size."""

import time
from collections.abc import Callable
from statistics import median

from clients import RowError, get
from node import Node, Operation, Population

Row = Callable[[Node, int], Population]

START = "start"
SCRAPE = "scrape"
BATCHES = 5
# A batch ends at the first of these limits.
BATCH_CPU_SECONDS = 0.05
MAX_BATCH_CALLS = 500
# Calls of one operation, including the first one, which warms it up.
MAX_CALLS = BATCHES * MAX_BATCH_CALLS + 1
# The period in which a node checks its certificate files. Heartbeats and health checks have half of it.
IDLE_SECONDS = 2.0


def costs(node: Node, row: Row, size: int) -> dict[str, float]:
    """Returns the CPU seconds of the start, of one call of each operation, and of a scrape."""
    population = row(node, size)
    # A node may put off work until its first request.
    first = next(iter(population.operations.values()))
    first()
    results = {START: node.cpu_seconds()}

    if population.use_member:
        for number in range(size):
            population.use_member(number)

    idle = idle_load(node)
    for name, operation in population.operations.items():
        if operation is not first:
            operation()
        results[name] = cost(node, operation, idle)

    admin = node.admin()
    cache = node.redis()

    def scrape() -> None:
        get(admin, "/metrics")
        cache.call("INFO")

    results[SCRAPE] = cost(node, scrape, idle)
    return results


def idle_load(node: Node) -> float:
    """Returns the share of a core that the node uses without requests, once that has stopped falling."""
    previous = float("inf")
    while True:
        began = time.monotonic()
        before = node.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        load = (node.cpu_seconds() - before) / (time.monotonic() - began)

        if load < 0.01 or load > 0.7 * previous:
            return min(load, previous)
        previous = load


def cost(node: Node, operation: Operation, idle: float) -> float:
    """Returns the median over the batches. The idle load is subtracted, because it grows with waiting."""
    samples = []
    for _ in range(BATCHES):
        began = time.monotonic()
        before = node.cpu_seconds()
        calls = 0
        while calls < MAX_BATCH_CALLS and node.cpu_seconds() - before < BATCH_CPU_SECONDS:
            operation()
            calls += 1

        used = node.cpu_seconds() - before
        background = idle * (time.monotonic() - began)
        samples.append((used - background) / calls)

    if median(samples) <= 0:
        raise RowError(f"the idle load of {idle:.0%} of a core hides the operation")
    return median(samples)
