"""Counts the jobs of a queue library through the planned changes of a replicated cache."""

import json
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import cast

import redis
from run import reserve_port, serve

from stacks import HERE, TIMEOUT_SECONDS, Failure, Stack, corelane_binary, eventually

CLIENTS_PYTHON = Path.home() / ".cache/corelane/venv/bin/python"
KEYSPACE = """\
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec:
  cluster: {primaries: 1, replicas: 2}
"""
# On a busy machine a change can turn into an unplanned failover, which leaves commands in doubt.
ATTEMPTS = 3


class Node(ExitStack):
    """A node of the cluster. Closing it ends its process."""

    def __init__(self, state: Path, flags: list[str]) -> None:
        super().__init__()
        self.port, self.admin_port, peer_port = (self.enter_context(reserve_port()) for _ in range(3))
        self.log = state.with_suffix(".log")
        self.command = [corelane_binary(), "serve", f"--data-dir={state}", "--shards=2", "--key-shards=2", *flags]
        self.command += [f"--resp=127.0.0.1:{self.port}", f"--admin=127.0.0.1:{self.admin_port}"]
        self.command += [f"--peer=127.0.0.1:{peer_port}", "--cluster=off", "--http=off"]
        self.process = self.enter_context(ExitStack())

    def restart(self) -> None:
        self.process.close()
        self.process.enter_context(serve(self.command, self.admin_port, {}, self.log))

    def run(self, *words: str, text: str = "") -> str:
        """Repeats a command until it succeeds, and returns its output."""
        command = [corelane_binary(), *words, f"--server=127.0.0.1:{self.admin_port}"]
        outputs = []

        def succeeds() -> bool:
            result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
            outputs.append(result.stdout)
            return result.returncode == 0

        eventually(f"{words} succeeds", succeeds)
        return outputs[-1]

    def pops(self) -> int:
        with suppress(redis.RedisError), redis.Redis(port=self.port) as client:
            calls = cast(dict[str, dict[str, int]], client.info("commandstats"))
            return calls.get("cmdstat_brpop", {}).get("calls", 0)
        return 0

    def wait_for_replicas_and_traffic(self) -> None:
        eventually("the replicas are in sync", lambda: self.run("status").count("in sync") == 2)
        before = self.pops()
        eventually("the workers pop jobs", lambda: self.pops() > before + 100)


def queue_through_planned_changes(stack: Stack) -> None:
    """Each job arrives exactly once. The shop has a single node, so this starts its own cluster."""
    check_job_counts(stack.shop.state.with_name("queue"))


def check_job_counts(state: Path) -> None:
    state.mkdir()
    with ExitStack() as nodes:
        first = start_cluster(state, nodes)

        attempts = []
        for _ in range(ATTEMPTS):
            counts = count_jobs(first)
            if counts["lost"] == counts["repeated"] == 0:
                return
            attempts.append(counts)

    raise Failure(f"jobs are lost or repeated in each attempt: {attempts}")


def start_cluster(state: Path, nodes: ExitStack) -> Node:
    first = nodes.enter_context(Node(state / "1", []))
    first.restart()

    token = first.run("cluster", "token").split()[3]
    for number in 2, 3:
        nodes.enter_context(Node(state / str(number), [f"--join={token}"])).restart()

    eventually("all nodes vote", lambda: first.run("status").count("voter") >= 2)
    first.run("apply", "-f", "-", text=KEYSPACE)
    return first


def count_jobs(node: Node) -> dict[str, int]:
    """The clients stay with `node`, which is the primary at each change or relays to it."""
    program = [str(CLIENTS_PYTHON), str(HERE.parent / "clients/queue_count.py"), str(node.port)]
    changes: list[Callable[[], object]] = [
        lambda: node.run("cluster", "failover", "2"),
        lambda: node.run("cluster", "failover", "1"),
        node.restart,
        lambda: node.run("cluster", "failover", "1"),
        lambda: node.run("upgrade"),
    ]

    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:
        try:
            node.wait_for_replicas_and_traffic()
            for change in changes:
                change()
                node.wait_for_replicas_and_traffic()
            return cast(dict[str, int], json.loads(clients.communicate(timeout=TIMEOUT_SECONDS)[0]))
        finally:
            clients.kill()
