"""Minimal clients and a backend. They are cheap enough to hold 10,000 of them in one process."""

import socket
import threading
from collections.abc import Iterable
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice

PIPELINE_DEPTH = 500


class RowError(Exception):
    """A row cannot be measured."""


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise RowError(f"got {actual!r:.200}, expected {expected!r}")


class Redis:
    """A RESP connection. Commands are inline, so their arguments contain no spaces."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def send(self, command: str) -> None:
        self.socket.sendall(f"{command}\r\n".encode())

    def read(self) -> object:
        line = self.reader.readline().decode().rstrip()
        kind = line[:1]
        text = line[1:]
        if kind == "_" or line in ("$-1", "*-1"):
            return None

        match kind:
            case "+":
                return text
            case ":":
                return int(text)
            case "$":
                return self.reader.read(int(text) + 2)[:-2].decode()
            case "*" | ">":
                return [self.read() for _ in range(int(text))]
            case "%":
                return {self.read(): self.read() for _ in range(int(text))}
        raise RowError(line or "the node has closed the connection")

    def call(self, command: str) -> object:
        self.send(command)
        return self.read()

    def pipeline(self, commands: Iterable[str]) -> None:
        remaining = iter(commands)
        while batch := list(islice(remaining, PIPELINE_DEPTH)):
            self.send("\r\n".join(batch))
            for _ in batch:
                self.read()


def get(connection: HTTPConnection, target: str, host: str = "127.0.0.1") -> bytes:
    connection.request("GET", target, headers={"Host": host})
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise RowError(f"GET {target} on {host}: {response.status} {body[:200]!r}")
    return body


class Backend(ThreadingHTTPServer):
    """Serves all loopback addresses, and closes each connection.

    A request therefore costs the node one new connection, however many endpoints share the requests.
    """

    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("0.0.0.0", 0), BackendHandler)
        self.requests = threading.Semaphore(0)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_bind(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class BackendHandler(BaseHTTPRequestHandler):
    server: Backend

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        self.server.requests.release()
