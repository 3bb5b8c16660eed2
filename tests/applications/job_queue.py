"""Counts the jobs of a queue library through each kind of planned change of a replicated cache.

The soak test runs this file, which repeats all changes for `CORELANE_MINUTES`.
"""

import itertools
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import redis
from run import reserve_port, serve

from stacks import HERE, TIMEOUT_SECONDS, Failure, Stack, corelane_binary, eventually, expect

CLIENTS_PYTHON = Path.home() / ".cache/corelane/venv/bin/python"
KEYSPACE = """\
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec:
  cluster: {%s}
"""
ALONE = "replicas: 0, acknowledge: primary"
# The slot of the queue's keys.
QUEUE_SLOT = 16383
# On a busy machine a change can turn into an unplanned failover, which leaves commands in doubt.
ATTEMPTS = 3
# The soak test tolerates one miscount, and a further one in each this many runs.
RUNS_PER_MISCOUNT = 20

Change = Callable[[], object]


class Node(ExitStack):
    """A node of the cluster. Closing it ends its process."""

    def __init__(self, state: Path, flags: list[str]) -> None:
        super().__init__()
        self.port, self.proxy_port, self.admin_port, peer_port = (self.enter_context(reserve_port()) for _ in range(4))
        self.log = state.with_suffix(".log")
        self.command = [corelane_binary(), "serve", f"--data-dir={state}", "--shards=2", "--key-shards=2", *flags]
        self.command += [f"--resp=127.0.0.1:{self.port}", f"--admin=127.0.0.1:{self.admin_port}"]
        self.command += [f"--peer=127.0.0.1:{peer_port}", "--cluster=off", "--http=off"]
        self.command += [f"--resp-proxy=127.0.0.1:{self.proxy_port}"]
        self.process = self.enter_context(ExitStack())

    def restart(self) -> None:
        self.process.close()
        self.process.enter_context(serve(self.command, self.admin_port, {}, self.log))

    def run(self, *words: str, text: str = "", done: str | None = None) -> str:
        """Repeats a command until it succeeds or its error says `done`, and returns its output."""
        command = [corelane_binary(), *words, f"--server=127.0.0.1:{self.admin_port}"]
        outputs = []

        def succeeds() -> bool:
            result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
            outputs.append(result.stdout)
            return result.returncode == 0 or (done is not None and done in result.stderr)

        eventually(f"{words} succeeds", succeeds)
        return outputs[-1]

    def apply(self, cluster: str) -> None:
        self.run("apply", "-f", "-", text=KEYSPACE % cluster)

    def wait_for_replicas(self, count: int) -> None:
        eventually("the replicas are in sync", lambda: self.run("status").count("in sync") == count)

    def fail_over(self, number: int) -> None:
        self.wait_for_replicas(2)
        self.run("cluster", "failover", str(number))
        self.wait_for_replicas(2)

    def switch_over(self) -> None:
        self.run("cluster", "switchover", done="is the source;")

    def has_queue(self) -> bool:
        """Whether the node is the primary of the queue's slot."""
        with redis.Redis(port=self.port) as client:
            try:
                ranges = cast(list[Any], client.execute_command("CLUSTER", "SLOTS"))
            except redis.RedisError:
                return False
        return any(last == QUEUE_SLOT and primary[1] == self.port for _, last, primary, *_ in ranges)


class Nodes(ExitStack):
    """The nodes of one attempt. Closing it ends them."""

    def __init__(self, state: Path) -> None:
        super().__init__()
        self.state = state
        self.count = 0

    def start(self, member: Node | None = None) -> Node:
        """Starts a node in the cluster of `member`, or in a new one."""
        flags = [f"--join={member.run('cluster', 'token').split()[3]}"] if member else []
        self.count += 1
        node = self.enter_context(Node(self.state / str(self.count), flags))
        node.restart()
        return node

    def start_cluster(self, spec: str) -> list[Node]:
        first = self.start()
        cluster = [first, self.start(first), self.start(first)]
        eventually("all nodes vote", lambda: first.run("status").count("voter") >= 2)
        first.apply(spec)
        return cluster


def handovers(nodes: Nodes) -> dict[str, int]:
    """The clients stay with the first node, which is the primary at each change or relays to it."""
    node = nodes.start_cluster("primaries: 1, replicas: 2")[0]
    node.wait_for_replicas(2)

    def remove_second() -> None:
        node.run("cluster", "transfer", "1")
        node.run("cluster", "remove", "2", done="there is no node")

    changes: list[Change] = [
        lambda: node.fail_over(2),
        lambda: node.fail_over(1),
        node.restart,
        lambda: node.fail_over(1),
        lambda: node.run("upgrade"),
        lambda: node.fail_over(2),
        remove_second,
    ]
    return count_jobs(node.port, changes)


def switchovers(nodes: Nodes) -> dict[str, int]:
    """The clients stay in the east, and get errors while it is the standby."""
    east = nodes.start()
    west = nodes.start()
    west.run("apply", "-f", "-", text=east.run("cluster", "export", "east", "--share", "keys"))
    east.run("apply", "-f", "-", text=west.run("cluster", "export", "west", "--share", "keys"))
    east.apply(ALONE)
    west.apply(f"{ALONE}, standbyOf: east")
    eventually("the standby follows", lambda: "generation 1, lag" in west.run("status"))

    def there_and_back() -> None:
        west.switch_over()
        eventually("the east follows", lambda: ", lag" in east.run("status"))
        east.switch_over()

    return count_jobs(east.port, [there_and_back] * 2)


def slot_moves(nodes: Nodes) -> dict[str, int]:
    """Kombu is no cluster client, so it uses the proxy port."""
    cluster = nodes.start_cluster(f"primaries: 2, {ALONE}")
    first = cluster[0]
    eventually("the queue has moved", lambda: any(node.has_queue() for node in cluster[1:]))

    def move_queue(primaries: int) -> None:
        source = next(node for node in cluster if node.has_queue())
        first.apply(f"primaries: {primaries}, {ALONE}")
        eventually("the queue has moved", lambda: any(node.has_queue() for node in cluster if node is not source))

    return count_jobs(first.proxy_port, [lambda: move_queue(3), lambda: move_queue(2)])


def count_jobs(port: int, changes: list[Change]) -> dict[str, int]:
    program = [str(CLIENTS_PYTHON), str(HERE.parent / "clients/queue_count.py"), str(port)]

    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as clients:

        def wait_for_jobs() -> None:
            assert clients.stdin and clients.stdout
            clients.stdin.write(b"\n")
            expect("the progress of the queue", clients.stdout.readline(), b"ok\n")

        try:
            wait_for_jobs()
            for change in changes:
                change()
                wait_for_jobs()
            return cast(dict[str, int], json.loads(clients.communicate(timeout=TIMEOUT_SECONDS)[0]))
        finally:
            clients.kill()


SCENARIOS = [handovers, switchovers, slot_moves]


def run_once(scenario: Callable[[Nodes], dict[str, int]]) -> bool:
    """Returns whether each job has arrived exactly once."""
    with tempfile.TemporaryDirectory(prefix="corelane-queue-") as state, Nodes(Path(state)) as nodes:
        counts = scenario(nodes)

    print(f"    {scenario.__name__}: {counts}", flush=True)
    return counts["lost"] == counts["repeated"] == 0


def queue_through_planned_changes(_: Stack) -> None:
    """The shop has a single node, so this starts its own clusters."""
    for scenario in SCENARIOS:
        if not any(run_once(scenario) for _ in range(ATTEMPTS)):
            raise Failure(f"{scenario.__name__} lose or repeat jobs in each attempt")


def soak() -> None:
    # The nodes have their own process groups, so only unwinding ends them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    end = time.monotonic() + 60 * float(os.environ.get("CORELANE_MINUTES", "10"))

    miscounts = 0
    for runs, scenario in enumerate(itertools.cycle(SCENARIOS), start=1):
        miscounts += not run_once(scenario)
        if miscounts > 1 + runs // RUNS_PER_MISCOUNT:
            raise Failure(f"{miscounts} of {runs} runs have lost or repeated jobs")
        if runs >= len(SCENARIOS) and time.monotonic() > end:
            return


if __name__ == "__main__":
    soak()
