"""Times a proxied GET, and converts its waits to the CPU time of the server.

The probe is the request's client and its backend. The kernel stamps each send and receive, which
gives two legs: to the backend, and back. The server's CPU time during them is the latency that the
request would have had if the server had its cores to itself.
"""

import bisect
import itertools
import math
import mmap
import multiprocessing
import random
import select
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60
# The mean time between two requests of the probe.
INTERVAL_MS = 1.0
# The probe's buckets, which have their homes on all shards.
BUCKETS = 61
RECORD = struct.Struct("QQQ")
MAX_RECORDS = 1 << 23
SO_TIMESTAMPING = 37
# SOF_TIMESTAMPING_TX_SOFTWARE, RX_SOFTWARE, SOFTWARE and OPT_TSONLY.
SOFTWARE_STAMPS = 1 << 1 | 1 << 3 | 1 << 4 | 1 << 11


class NotMeasured(Exception):
    """A server, a load or the probe has failed."""


class Leg(NamedTuple):
    """The wall clock in nanoseconds when a message entered the server, and when it left."""

    start: int
    end: int


class Request(NamedTuple):
    connection: int
    legs: tuple[Leg, Leg]


class Summary(NamedTuple):
    p99_ms: float
    longest_ms: float


@dataclass
class Thread:
    """A thread's CPU time at the times of its records."""

    wall: list[int] = field(default_factory=list)
    cpu: list[int] = field(default_factory=list)

    def cpu_at(self, wall: int) -> float:
        after = bisect.bisect(self.wall, wall)
        if after in (0, len(self.wall)):
            return self.cpu[max(after - 1, 0)]

        share = (wall - self.wall[after - 1]) / (self.wall[after] - self.wall[after - 1])
        return self.cpu[after - 1] + share * (self.cpu[after] - self.cpu[after - 1])

    def used(self, leg: Leg) -> float:
        return self.cpu_at(leg.end) - self.cpu_at(leg.start)

    def longest_piece(self, leg: Leg) -> float:
        """The most CPU time between two records, within the leg."""
        inner = self.cpu[bisect.bisect(self.wall, leg.start) : bisect.bisect(self.wall, leg.end)]
        points = [self.cpu_at(leg.start), *inner, self.cpu_at(leg.end)]
        return max(after - before for before, after in itertools.pairwise(points))


class Records:
    """The file that recorder.c fills."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("w+b") as file:
            file.truncate(8 + RECORD.size * MAX_RECORDS)
            self.memory = mmap.mmap(file.fileno(), 0)

    def count(self) -> int:
        return int.from_bytes(self.memory[:8], "little")

    def threads(self, first: int) -> dict[int, Thread]:
        """The records from number `first` on, by thread ID."""
        count = self.count()
        if count > MAX_RECORDS:
            raise NotMeasured("the recorder's file is full")

        threads: dict[int, Thread] = defaultdict(Thread)
        for thread, wall, cpu in RECORD.iter_unpack(self.memory[8 + RECORD.size * first : 8 + RECORD.size * count]):
            if cpu:  # otherwise the record is still being written
                threads[thread].wall.append(wall)
                threads[thread].cpu.append(cpu)
        return dict(threads)


def stamp(messages: Iterable[tuple[int, int, bytes]]) -> int | None:
    for level, kind, data in messages:
        if (level, kind) == (socket.SOL_SOCKET, SO_TIMESTAMPING):
            seconds, nanos = struct.unpack_from("qq", data)
            return int(seconds * 10**9 + nanos)
    return None


def send(peer: socket.socket, message: bytes) -> int:
    """Returns when the message left. Without a stamp, that is the time before the call."""
    sent = time.time_ns()
    peer.send(message)
    with suppress(BlockingIOError):
        while True:
            sent = max(sent, stamp(peer.recvmsg(0, 256, socket.MSG_ERRQUEUE)[1]) or 0)
    return sent


def readable(sockets: list[socket.socket]) -> list[socket.socket]:
    """Waits for some of `sockets`. Unlike `select`, it accepts descriptors above 1,023."""
    poll = select.poll()
    for peer in sockets:
        poll.register(peer, select.POLLIN)

    descriptors = {descriptor for descriptor, _ in poll.poll(TIMEOUT_SECONDS * 1000)}
    return [peer for peer in sockets if peer.fileno() in descriptors]


class Probe:
    """One client connection for each shard, and the backend of their route."""

    def __init__(self) -> None:
        self.listener = socket.create_server((HOST, 0))
        self.listener.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPING, SOFTWARE_STAMPS)
        self.port: int = self.listener.getsockname()[1]
        self.clients: list[socket.socket] = []
        self.backends: list[socket.socket] = []

    def close(self) -> None:
        for peer in self.listener, *self.clients, *self.backends:
            peer.close()

    def connect(self, port: int, shards: int) -> None:
        """These must be the server's first clients, so that shard N gets connection N."""
        for number in range(shards):
            self.clients.append(self.prepare(socket.create_connection((HOST, port))))
            self.request(number)

    @staticmethod
    def prepare(peer: socket.socket) -> socket.socket:
        peer.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPING, SOFTWARE_STAMPS)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        peer.setblocking(False)
        return peer

    def receive(self, client: socket.socket) -> tuple[socket.socket, bytes, int]:
        """The next message to the client or to the backend, with its socket and its arrival."""
        while True:
            ready = readable([self.listener, client, *self.backends])
            if not ready:
                raise NotMeasured("the probe has timed out")
            if ready[0] is self.listener:
                self.backends.append(self.prepare(self.listener.accept()[0]))
                continue

            try:
                message, stamps, _, _ = ready[0].recvmsg(4096, 256)
            except BlockingIOError:
                ready[0].recvmsg(0, 256, socket.MSG_ERRQUEUE)  # the late stamp of a send
                continue
            if message or ready[0] is client:
                return ready[0], message, stamp(stamps) or time.time_ns()
            self.backends.remove(ready[0])
            ready[0].close()

    def request(self, number: int) -> Request:
        connection = number % len(self.clients)
        client = self.clients[connection]

        sent = send(client, b"GET /probe HTTP/1.1\r\nHost: probe\r\nX-Bucket: %d\r\n\r\n" % (number % BUCKETS))
        backend, message, forwarded = self.receive(client)
        if backend is client:
            raise NotMeasured(f"the probe's request was not forwarded: {message[:40]!r}")

        responded = send(backend, b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        _, message, received = self.receive(client)
        if not message.startswith(b"HTTP/1.1 200"):
            raise NotMeasured(f"the probe got {message[:40]!r}")
        return Request(connection, (Leg(sent, forwarded), Leg(responded, received)))

    def run(self, parent: Connection) -> None:
        """Sends requests until the parent says stop, and passes them or the error to it."""
        requests: list[Request] = []
        try:
            while not parent.poll():
                requests.append(self.request(len(requests)))
                if len(requests) == 10 * len(self.clients):
                    parent.send(None)
                time.sleep(random.uniform(0.5, 1.5) * INTERVAL_MS / 1e3)
            parent.send(requests)
        except (NotMeasured, OSError) as error:
            parent.send(NotMeasured(str(error)))

    def during(self, work: Callable[[], object]) -> list[Request]:
        """The requests that overlap with `work`. Another process sends them."""
        child, parent = multiprocessing.Pipe()
        process = multiprocessing.get_context("fork").Process(target=self.run, args=(parent,), daemon=True)
        process.start()
        # Without this end of the pipe, a probe that has died gives an error instead of a hang.
        parent.close()
        try:
            if error := child.recv():
                raise error

            start = time.time_ns()
            work()
            child.send(None)
            requests = child.recv()
        except EOFError:
            raise NotMeasured("the probe has died") from None
        finally:
            process.kill()
            process.join()

        if isinstance(requests, NotMeasured):
            raise requests
        return [request for request in requests if request.legs[1].end >= start]


def summarize(waits_ms: list[float]) -> Summary:
    """Adds the requests that a long wait has kept the probe from sending, as HdrHistogram does."""
    if not waits_ms:
        raise NotMeasured("the probe has sent no request")

    omitted = [wait - INTERVAL_MS * n for wait in waits_ms for n in range(1, int(wait / INTERVAL_MS))]
    waits = sorted(waits_ms + omitted)
    return Summary(waits[math.ceil(0.99 * len(waits)) - 1], waits[-1])
