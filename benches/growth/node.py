"""The node of one measurement, and all that must end with it."""

import json
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from clients import Backend, Redis, RowError, get

Document = dict[str, object]
Operation = Callable[[], object]


@dataclass
class Population:
    """The members that a row has given a node."""

    # Each operation concerns one member, checks its result, and keeps the number of members.
    operations: dict[str, Operation]
    # Sends a request to the member with this number, so that the scrape has its metric series.
    use_member: Callable[[int], object] | None = None


class Node(ExitStack):
    def __init__(self, binary: str, shards: int) -> None:
        super().__init__()
        self.binary = binary
        self.shards = shards
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="corelane-growth-")))
        self.resp_port = self.reserve_port()
        self.http_port = self.reserve_port()
        self.admin_port = self.reserve_port()

    def reserve_port(self) -> int:
        """Binds a port without listening, so that the kernel hands it to no other program."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])

    def spawn(self, log_name: str, arguments: Sequence[str]) -> subprocess.Popen[bytes]:
        with (self.folder / log_name).open("w") as log:
            process = subprocess.Popen([self.binary, *arguments], cwd=self.folder, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start(self, documents: Sequence[Document] = (), flags: Sequence[str] = ()) -> None:
        arguments = [
            f"--shards={self.shards}",
            f"--key-shards={self.shards}",
            f"--resp=127.0.0.1:{self.resp_port}",
            f"--http=127.0.0.1:{self.http_port}",
            f"--admin=127.0.0.1:{self.admin_port}",
            "--cluster=off",
            "--data-dir=data",
            *flags,
        ]
        if documents:
            (self.folder / "config.json").write_text(json.dumps(documents))
            arguments.append("--config=config.json")
        self.process = self.spawn("node.log", arguments)

        # Polling the log costs the node nothing.
        while "ready" not in (lines := (self.folder / "node.log").read_text().splitlines()):
            if self.process.poll() is not None:
                raise RowError(f"the node did not start: {' '.join(lines[-3:])}")
            time.sleep(0.02)
        self.wait_for(lambda: get(self.admin(), "/readyz/sync") is not None)

    def restart(self, documents: Sequence[Document] = ()) -> None:
        """Replaces the process, so that the measured start loads the stored members."""
        self.process.terminate()
        self.process.wait()
        self.start(documents)

    def wait_for(self, condition: Callable[[], bool]) -> None:
        """Polls with a backoff, because the node's responses count towards its start."""
        pause = 0.02
        while True:
            try:
                if condition():
                    return
            except RowError:
                pass
            time.sleep(pause)
            pause = min(2 * pause, 1)

    def cpu_seconds(self) -> float:
        """The scheduler's count for all threads. Unlike /proc/PID/task/*/schedstat, it keeps ended ones."""
        # The clock that clock_getcpuclockid(3) returns; Python lacks that function.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def redis(self) -> Redis:
        return self.enter_context(closing(Redis(self.resp_port)))

    def http(self) -> HTTPConnection:
        return self.enter_context(closing(HTTPConnection("127.0.0.1", self.http_port)))

    def admin(self) -> HTTPConnection:
        return self.enter_context(closing(HTTPConnection("127.0.0.1", self.admin_port)))

    def backend(self) -> Backend:
        return self.enter_context(Backend())

    def api(self, path: str, body: object = None) -> Any:
        """Sends a GET to the admin API, or a POST if there is a body."""
        token = (self.folder / "data/admin.token").read_text().strip()
        headers = {"Authorization": f"Bearer {token}"}
        with closing(HTTPConnection("127.0.0.1", self.admin_port)) as connection:
            if body is None:
                connection.request("GET", f"/api/v1/{path}", headers=headers)
            else:
                connection.request("POST", f"/api/v1/{path}", json.dumps(body).encode(), headers)

            response = connection.getresponse()
            content = response.read()
        if response.status != 200:
            raise RowError(f"{path}: {response.status} {content[:300]!r}")
        return json.loads(content)

    def apply(self, documents: Sequence[Document]) -> None:
        self.api("apply", {"files": [{"name": "growth.json", "text": json.dumps(documents)}], "dryRun": False})


def document(kind: str, name: str, spec: object) -> Document:
    gateway_api = "gateway.networking.k8s.io/v1"
    version = {"Service": "v1", "Gateway": gateway_api, "HTTPRoute": gateway_api}.get(kind, "corelane.dev/v1")
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
