"""Nodes and sidecars, each on a simulated machine and with its own installed binary."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from run import Shop

from machines import Machine, run
from stacks import TIMEOUT_SECONDS, Failure, eventually

PEER_PORT = 7900
DIRECT_PORT = 6380
SIDECAR_ADMIN_PORT = 15020
# Segments of the journal grow to a share of the free space. On a small disk they get there within days.
DISK_SIZE = "256m"
# Clients give up after this time, and try again.
REQUEST_SECONDS = 15
# The errors that a client can get from a cluster with a fault.
UNAVAILABLE = (Failure, OSError, HTTPException, redis.RedisError)


class Process:
    def __init__(self, name: str, machine: Machine, binary: Path, log: Path, admin_port: int) -> None:
        self.name = name
        self.machine = machine
        self.log = log
        self.admin_port = admin_port
        self.data_dir = machine.folder / f"{name}.data"
        self.program = machine.folder / name
        self.install(binary)

    def arguments(self) -> list[str]:
        raise NotImplementedError

    def install(self, binary: Path) -> None:
        self.program.unlink(missing_ok=True)
        self.program.symlink_to(binary)

    def start(self, *flags: str) -> None:
        command = [str(self.program), *self.arguments(), *flags]
        environment = self.machine.environment()
        with self.machine.entered(), self.log.open("a") as log:
            self.leader = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
        eventually(f"{self.name} has started", self.has_started)

    def has_started(self) -> bool:
        if self.leader.poll() is not None:
            raise Failure(f"{self.name} does not start:\n{self.log.read_text()[-1000:]}")
        with suppress(*UNAVAILABLE):
            return bool(self.request("/metrics"))
        return False

    def pids(self) -> list[int]:
        """The members of the process group. After an upgrade, they no longer include its leader."""
        pids = []
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):
                state, _, group = stat.read_text().rpartition(")")[2].split()[:3]
                if int(group) == self.leader.pid and state != "Z":
                    pids.append(int(stat.parent.name))
        return pids

    def send_signal(self, number: signal.Signals) -> None:
        os.killpg(self.leader.pid, number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        self.send_signal(number)
        eventually(f"{self.name} has ended", lambda: not self.pids())
        self.leader.wait()
        # The kernel closes the listeners of an io_uring some time after its process has ended.
        eventually(f"the ports of {self.name} are free", self.has_no_listeners)

    def has_no_listeners(self) -> bool:
        with self.machine.entered():
            lines = subprocess.check_output(["ss", "-Htlnp"], text=True).splitlines()
        return all("users:" in line for line in lines)

    def request(self, target: str, body: object = None, token: str = "") -> bytes:
        """Sends a GET to the admin port, or a POST if there is a body."""
        method = "GET" if body is None else "POST"
        content = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token}"} if token else {}

        connection = HTTPConnection("127.0.0.1", self.admin_port, timeout=REQUEST_SECONDS)
        with self.machine.entered(), closing(connection):
            connection.request(method, target, content, headers)
            response = connection.getresponse()
            content = response.read()
        if response.status != 200:
            raise Failure(f"{target} on {self.name}: {response.status} {content[:300]!r}")
        return content


class Sidecar(Process):
    def __init__(self, name: str, machine: Machine, binary: Path, log: Path, flags: Sequence[str], slot: int = 0) -> None:
        """Sidecars that share a machine need different values of `slot`."""
        super().__init__(name, machine, binary, log, SIDECAR_ADMIN_PORT + slot)
        self.flags = flags

    def arguments(self) -> list[str]:
        common = [f"--admin=127.0.0.1:{self.admin_port}", f"--data-dir={self.data_dir}", "--drain-timeout=2s"]
        return ["sidecar", *common, *self.flags]


class Node(Process):
    def __init__(self, machine: Machine, binary: Path, log: Path, shop: Shop, flags: Sequence[str]) -> None:
        super().__init__(machine.name, machine, binary, log, shop.admin_port)
        self.resp_port = shop.resp_port
        self.flags = flags

        disk = machine.folder / "disk"
        disk.mkdir()
        run(f"mount -t tmpfs -o size={DISK_SIZE} disk {disk}")
        self.data_dir = disk / "data"
        self.disk_copy = machine.folder / "disk-copy"

    @property
    def peer(self) -> str:
        return f"{self.machine.address}:{PEER_PORT}"

    def arguments(self) -> list[str]:
        cache = [f"--resp=127.0.0.1:{self.resp_port}", f"--resp-direct=127.0.0.1:{DIRECT_PORT}", "--cluster=off"]
        ports = [f"--peer={self.peer}", f"--admin=127.0.0.1:{self.admin_port}", "--http=0.0.0.0:8080"]
        return ["serve", f"--data-dir={self.data_dir}", "--worker", "--drain-timeout=2s", *cache, *ports, *self.flags]

    def api(self, path: str, body: object = None) -> Any:
        token = (self.data_dir / "admin.token").read_text().strip()
        return json.loads(self.request(f"/api/v1/{path}", body, token))

    def cli(self, command: str, stdin: str = "") -> str:
        words = [str(self.program), *command.split(), f"--server=127.0.0.1:{self.admin_port}"]
        environment = self.machine.environment()
        with self.machine.entered():
            result = subprocess.run(
                words, input=stdin, env=environment, text=True, capture_output=True, timeout=2 * TIMEOUT_SECONDS
            )
        if result.returncode != 0:
            raise Failure(f"`{command}` on {self.name}: {result.stdout}{result.stderr}")
        return result.stdout.strip()

    def redis(self, port: int | None = None) -> redis.Redis:
        """Returns a client that never repeats a command. Use it on the node's machine."""
        no_retry = Retry(NoBackoff(), 0)
        return redis.Redis("127.0.0.1", port or self.resp_port, socket_timeout=REQUEST_SECONDS, retry=no_retry)

    def copy_disk(self) -> None:
        """Copies the data directory of the running node at one instant, as a snapshot of a VM does."""
        shutil.rmtree(self.disk_copy, ignore_errors=True)
        self.send_signal(signal.SIGSTOP)
        try:
            eventually(f"{self.name} is paused", self.is_paused)
            run(f"cp -a {self.data_dir} {self.disk_copy}")
        finally:
            self.send_signal(signal.SIGCONT)

    def is_paused(self) -> bool:
        threads = [stat for pid in self.pids() for stat in Path(f"/proc/{pid}/task").glob("*/stat")]
        return all(stat.read_text().rpartition(")")[2].split()[0] == "T" for stat in threads)

    def restore_disk(self) -> None:
        shutil.rmtree(self.data_dir)
        run(f"cp -a {self.disk_copy} {self.data_dir}")
