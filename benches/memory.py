#!/usr/bin/env python3
"""Measures the memory of the cache and its hit ratio, beside Redis, Valkey and memcached.

It needs a release build of corelane in PATH, and the other servers that a part names. Memory is the
growth of RssAnon over that of the empty server. Only `save` and `workers` need an idle machine.
"""

import argparse
import itertools
import os
import random
import resource
import selectors
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from growth.clients import Redis, RowError, expect

MIB = 1 << 20
CACHE = Path.home() / ".cache/corelane"
SEARCH_PATH = os.pathsep.join([f"{CACHE}/peers/bin", f"{CACHE}/valkey/bin", os.environ.get("PATH", "")])
START_TIMEOUT_SECONDS = 30
PIPELINE_BYTES = 64 << 10
# Time for the node to compact and trim its heap.
SETTLE_SECONDS = 40


@dataclass
class Options:
    corelane: str
    shards: int
    # Words that select rows by their names.
    rows: list[str]
    limit_mib: int

    def selects(self, name: str) -> bool:
        return not self.rows or any(word in name for word in self.rows)


class Server(ExitStack):
    """A server in a temporary directory. `{port}` in an argument is replaced."""

    def __init__(self, program: str, arguments: list[str]) -> None:
        super().__init__()
        path = shutil.which(program, path=SEARCH_PATH)
        if not path:
            raise RowError(f"{program} is not installed")

        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        command = [os.path.abspath(path), *(it.format(port=self.port) for it in arguments)]
        folder = self.enter_context(tempfile.TemporaryDirectory(prefix="corelane-memory-"))
        self.process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.callback(self.process.wait)
        self.callback(self.process.kill)

        try:
            self.client = self.wait_for_port()
        except RowError:
            self.close()
            raise
        time.sleep(0.5)
        self.empty_bytes = self.status("RssAnon")

    def wait_for_port(self) -> Redis:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            try:
                return self.connect()
            except ConnectionRefusedError:
                time.sleep(0.05)
        raise RowError(f"{self.process.args!r} did not start")

    def connect(self) -> Redis:
        return self.enter_context(closing(Redis(self.port)))

    def status(self, name: str) -> int:
        text = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(text.split(f"{name}:")[1].split()[0]) << 10

    def resident_bytes(self) -> int:
        return self.status("RssAnon") - self.empty_bytes

    def reset_peak(self) -> None:
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")

    def peak_bytes(self) -> int:
        return self.status("VmHWM") - self.status("RssFile") - self.status("RssShmem") - self.empty_bytes

    def cpu_seconds(self) -> float:
        # The clock that clock_getcpuclockid(3) returns; Python lacks that function.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def info(self, name: str) -> int:
        return int(str(self.client.call("INFO")).split(f"\n{name}:")[1].split()[0])

    def exchange(self, requests: bytes, last: bytes = b"ECHO done\r\n", end: bytes = b"$4\r\ndone\r\n") -> bytes:
        """Sends a pipeline, and returns its responses undecoded. `end` is the response to `last`."""
        self.client.socket.sendall(requests + last)
        responses = b""
        while not responses.endswith(end):
            received = self.client.socket.recv(MIB)
            if not received:
                raise RowError("the server has closed the connection")
            responses += received
        return responses[: -len(end)]

    def write(self, requests: Iterable[bytes]) -> None:
        pipeline = bytearray()
        for request in itertools.chain(requests, [b""]):
            pipeline += request
            if len(pipeline) >= PIPELINE_BYTES or not request:
                responses = b"\r\n" + self.exchange(bytes(pipeline))
                if b"\r\n-" in responses:
                    raise RowError(responses.split(b"\r\n-")[1][:200].decode())
                pipeline.clear()


def start(options: Options, name: str, flags: str = "", save_points: str = "") -> Server:
    """Starts `corelane`, `redis` or `valkey`."""
    arguments = ["--bind", "127.0.0.1", "--port", "{port}", "--save", save_points, *flags.split()]
    if name == "corelane":
        shards = ["--shards", str(options.shards), "--key-shards", str(options.shards)]
        return Server(options.corelane, ["redis-server", *shards, *arguments])

    defragmentation = ["--activedefrag", "yes"] if name == "redis" else []
    return Server(f"{name}-server", [*arguments, *defragmentation])


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def print_row(*cells: object) -> None:
    print("|", " | ".join(f"{it:.2f}" if isinstance(it, float) else str(it) for it in cells), "|", flush=True)


def print_header(*cells: str) -> None:
    print()
    print_row(*cells)
    print_row(*["---"] * len(cells))


def request(text: str, *arguments: bytes) -> bytes:
    """Encodes a template, in which `keys` replaces `KEY` with a name of 16 bytes."""
    return encode(*text.replace("KEY", "K" * 16).encode().split(), *arguments)


def keys(template: bytes, numbers: Iterable[int]) -> Iterator[bytes]:
    pieces = template.split(b"K" * 16)
    return ((b"key:%012d" % number).join(pieces) for number in numbers)


def integers(count: int) -> list[bytes]:
    return [b"%d" % number for number in random.Random(1).sample(range(1_000_000), count)]


def pairs(count: int, first: bytes, second: bytes) -> list[bytes]:
    return [word % number for number in range(count) for word in (first, second)]


# The requests that create a key of each type.
VALUES = {
    "strings of 64 bytes": request("SET KEY", b"x" * 64),
    "strings of 200 bytes": request("SET KEY", b"x" * 200),
    "strings of 20 KB": request("SET KEY", b"x" * 20_000),
    "hashes of ten texts": request("HSET KEY", *pairs(10, b"field%d", b"value%d")),
    "sessions": request("HSET KEY user 123456 data", b"x" * 500),
    "hashes with a field's TTL": request("HSET KEY user 123456 token abcdef")
    + request("HEXPIRE KEY 86400 FIELDS 1 token"),
    "hashes of 200 fields": request("HSET KEY", *pairs(200, b"field%d", b"%040d")),
    **{f"lists of {count} integers": request("RPUSH KEY", *integers(count)) for count in (10, 100, 300, 1_000, 5_000)},
    **{f"sets of {count} integers": request("SADD KEY", *integers(count)) for count in (10, 100, 500, 5_000)},
    "lists of 50 texts": request("RPUSH KEY", *[b"x" * 100] * 50),
    "sets of 200 texts": request("SADD KEY", *[b"%040d" % number for number in range(200)]),
    "sorted sets of 200": request("ZADD KEY", *pairs(200, b"%d", b"%040d")),
    "streams with a group": request("XADD KEY * n 1")
    + request("XGROUP CREATE KEY g 0")
    + request("XREADGROUP GROUP g c STREAMS KEY >"),
    "JSON documents": request("JSON.SET KEY $", b"[" + b",".join([b'{"id":1,"text":"%s"}' % (b"x" * 60)] * 8) + b"]"),
}
SIZED_VALUES = [it for it in VALUES if "integers" in it or it in ("strings of 64 bytes", "hashes of ten texts")]
SIZED_VALUES += ["sessions", "hashes with a field's TTL"]
# Each type replaces the one before, in one process.
SUCCESSIONS = {
    "strings": ["strings of 200 bytes", "strings of 20 KB", "sessions", "hashes of 200 fields", "strings of 200 bytes"],
    "collections": [
        "lists of 50 texts",
        "sets of 200 texts",
        "sorted sets of 200",
        "streams with a group",
        "strings of 20 KB",
        "JSON documents",
        "sessions",
    ],
}


def fill(server: Server, template: bytes, numbers: Iterator[int], total_bytes: int) -> int:
    """Creates keys that use about `total_bytes` together, and returns their number."""
    first = next(numbers)
    server.write(keys(template, [first]))
    count = total_bytes // int(str(server.client.call(f"MEMORY USAGE key:{first:012d} SAMPLES 0")))

    server.write(keys(template, itertools.islice(numbers, count)))
    return count + 1


def sizes(options: Options) -> None:
    """Resident bytes for a key of each type, over Redis's."""
    print_header("keys", "Corelane", "Redis", "ratio")
    for name in filter(options.selects, SIZED_VALUES):
        results = []
        for program in "corelane", "redis":
            with start(options, program) as server:
                # The first keys also pay for buffers and tables of a fixed size.
                numbers = itertools.count()
                fill(server, VALUES[name], numbers, 8 * MIB)
                before = server.resident_bytes()
                count = fill(server, VALUES[name], numbers, 24 * MIB)
                results.append((server.resident_bytes() - before) / count)
        print_row(name, round(results[0]), round(results[1]), results[0] / results[1])


def limit(options: Options) -> None:
    """Resident memory over maxmemory, while 1.5 times as much of each type replaces the type before."""
    limit_bytes = options.limit_mib * MIB
    print_header("keys", "peak", "after the last write", f"{SETTLE_SECONDS} s later")

    for succession in filter(options.selects, SUCCESSIONS):
        with start(options, "corelane", f"--maxmemory {limit_bytes} --maxmemory-policy allkeys-lru") as server:
            numbers = itertools.count()
            for name in SUCCESSIONS[succession]:
                server.reset_peak()
                fill(server, VALUES[name], numbers, limit_bytes * 3 // 2)
                at_end = server.resident_bytes()
                time.sleep(SETTLE_SECONDS)

                results = server.peak_bytes(), at_end, server.resident_bytes()
                print_row(name, *(it / limit_bytes for it in results))


TRACE_BYTES = 28 * MIB
TRACE_KEYS = 1_000_000
TRACE_READS = 2_500_000
# About the number of keys that fit.
CAPACITY = 120_000
# Keys from this number on are read once, by scans. They do not count.
FIRST_SCANNED = 50_000_000
SCAN_READS = 50_000
BATCH_READS = 200
TRACE_VALUE = b"x" * 200
# Keys from these numbers on have values of other sizes.
FIRST_MEDIUM = 10_000_000
FIRST_LARGE = 20_000_000
MEDIUM_VALUE = b"x" * 4_000
LARGE_VALUE = b"x" * 500_000


def zipf(exponent: float, count: int) -> list[int]:
    sums = list(itertools.accumulate(rank**-exponent for rank in range(1, TRACE_KEYS + 1)))
    return random.Random(1).choices(range(TRACE_KEYS), cum_weights=sums, k=count)


def with_scans(exponent: float) -> Iterator[int]:
    draws = iter(zipf(exponent, TRACE_READS * 4 // 5))
    for first in range(FIRST_SCANNED, FIRST_SCANNED + TRACE_READS // 5, SCAN_READS):
        yield from itertools.islice(draws, 4 * SCAN_READS)
        yield from range(first, first + SCAN_READS)


def moving_hot_set() -> Iterator[int]:
    return (rank + read * 4 // TRACE_READS * TRACE_KEYS for read, rank in enumerate(zipf(0.9, TRACE_READS)))


def few_hot_keys() -> Iterator[int]:
    """Twenty keys get a sixteenth of the reads. Of the others, which are equally popular, five in six fit."""
    draw = random.Random(1)
    for read in range(TRACE_READS):
        yield read // 16 % 20 if read % 16 == 0 else 20 + draw.randrange(CAPACITY * 6 // 5)


def abandoned_large_keys() -> Iterator[int]:
    """Forty large values, which fill most of the cache, are read only in the first tenth of the trace."""
    for read, rank in enumerate(zipf(0.8, TRACE_READS)):
        is_large = read < TRACE_READS // 10 and read % 100 == 0
        yield FIRST_LARGE + read // 100 % 40 if is_large else rank


def mixed_sizes() -> Iterator[int]:
    return (rank + FIRST_MEDIUM if rank % 20 == 19 else rank for rank in zipf(0.9, TRACE_READS))


def value_of(key: int) -> bytes:
    if FIRST_MEDIUM <= key < FIRST_LARGE:
        return MEDIUM_VALUE
    return LARGE_VALUE if FIRST_LARGE <= key < 2 * FIRST_LARGE else TRACE_VALUE


TRACES: dict[str, Callable[[], Iterator[int]]] = {
    "Zipf 0.9 with scans": lambda: with_scans(0.9),
    "Zipf 0.7 with scans": lambda: with_scans(0.7),
    "Zipf 1.1 with scans": lambda: with_scans(1.1),
    "loop over 1.3 times the cache": lambda: (read % (CAPACITY * 13 // 10) for read in range(TRACE_READS)),
    "Zipf 0.9 over new keys, four times": moving_hot_set,
    "twenty hot keys among uniform ones": few_hot_keys,
    "Zipf 0.8 with abandoned large keys": abandoned_large_keys,
    "Zipf 0.9 with mixed sizes": mixed_sizes,
}


@dataclass
class Protocol:
    """How a trace reads and stores keys. `get` takes the number of a key, `hit` a value's length and
    bytes, and `set` all three."""

    get: bytes
    set: bytes
    hit: bytes
    miss: bytes
    # A request that ends a pipeline, and its response.
    last: bytes
    end: bytes


RESP = Protocol(
    get=b"*2\r\n$3\r\nGET\r\n$12\r\nkey:%08d\r\n",
    set=b"*3\r\n$3\r\nSET\r\n$12\r\nkey:%08d\r\n$%d\r\n%s\r\n",
    hit=b"$%d\r\n%s\r\n",
    miss=b"$-1\r\n",
    last=b"PING\r\n",
    end=b"+PONG\r\n",
)
MEMCACHED = Protocol(
    get=b"mg key:%08d v\r\n",
    set=b"ms key:%08d %d\r\n%s\r\n",
    hit=b"VA %d\r\n%s\r\n",
    miss=b"EN\r\n",
    last=b"mn\r\n",
    end=b"MN\r\n",
)


def replay(server: Server, protocol: Protocol, trace: "array[int]") -> float:
    """Reads each key, and stores it after a miss. Returns the hits in percent."""
    hit_responses = [protocol.hit % (len(it), it) for it in (TRACE_VALUE, MEDIUM_VALUE, LARGE_VALUE)]
    hits = 0
    reads = 0
    stores = b""
    for first in range(0, len(trace), BATCH_READS):
        batch = tuple(trace[first : first + BATCH_READS])
        responses = server.exchange(stores + protocol.get * len(batch) % batch, protocol.last, protocol.end)
        for hit in hit_responses:
            responses = responses.replace(hit, b"\0")
        outcomes = responses.replace(protocol.miss, b"\1")[-len(batch) :]
        missed = tuple(itertools.compress(batch, outcomes))
        expect(outcomes.count(0) + outcomes.count(1), len(batch))

        stores = b"".join(protocol.set % (key, len(value_of(key)), value_of(key)) for key in missed)
        if batch[0] < FIRST_SCANNED:
            hits += len(batch) - len(missed)
            reads += len(batch)
    return 100 * hits / reads


def start_cache(options: Options, name: str, limit_bytes: int) -> Server:
    if name == "memcached":
        flags = f"-l 127.0.0.1 -p {{port}} -u nobody -t 1 -m {round(limit_bytes / MIB)}"
        return Server("memcached", flags.split())

    program, policy = name.split()
    return start(options, program, f"--maxmemory {limit_bytes} --maxmemory-policy allkeys-{policy}")


def hit_ratios(options: Options) -> None:
    """Hit ratios on seeded traces. A first run finds the limit that gives each server the same resident memory."""
    protocols = dict.fromkeys(["corelane adaptive", "redis lfu", "valkey lfu", "valkey lru"], RESP)
    protocols["memcached"] = MEMCACHED

    limits = {}
    for name, protocol in protocols.items():
        with start_cache(options, name, TRACE_BYTES) as server:
            replay(server, protocol, array("i", range(FIRST_SCANNED, FIRST_SCANNED - 2 * CAPACITY, -1)))
            limits[name] = 2 * TRACE_BYTES - server.resident_bytes()

    print_header("hits in percent (resident MiB)", *protocols)
    for trace_name in filter(options.selects, TRACES):
        trace = array("i", TRACES[trace_name]())
        cells = []
        for name, protocol in protocols.items():
            with start_cache(options, name, limits[name]) as server:
                cells.append(f"{replay(server, protocol, trace):.1f} ({server.resident_bytes() / MIB:.1f})")
        print_row(trace_name, *cells)


LARGE_KEYS: dict[str, Callable[[], Iterable[bytes]]] = {
    "hash": lambda: (encode(b"HSET", b"large", b"%d" % n, b"x" * 200) for n in range(800_000)),
    "hash with TTLs": lambda: (
        encode(b"HSETEX", b"large", b"EX", b"86400", b"FIELDS", b"1", b"%d" % n, b"x" * 200) for n in range(650_000)
    ),
    "list": lambda: [encode(b"RPUSH", b"large", *[b"x" * 200] * 1_000)] * 1_000,
    "string": lambda: [encode(b"APPEND", b"large", b"x" * MIB)] * 200,
    # A document is limited to 128 MiB.
    "JSON": lambda: [encode(b"JSON.SET", b"large", b"$", b"[]")]
    + [encode(b"JSON.ARRAPPEND", b"large", b"$", *[b'"%s"' % (b"x" * 200)] * 1_000)] * 520,
}
SAVES = 3


def longest_wait(is_over: Callable[[], bool]) -> float:
    """Returns the longest time of a request in milliseconds, at one request each millisecond."""
    longest = 0.0
    while True:
        began = time.perf_counter()
        is_last = is_over()
        longest = max(longest, time.perf_counter() - began)
        if is_last:
            return longest * 1_000
        time.sleep(0.001)


def save(options: Options) -> None:
    """Extra memory and the longest wait of a request during BGSAVE, which writes an RDB file and a snapshot."""
    print_header("key", "MiB", "extra MiB", "longest wait of each save, ms")
    for name in filter(options.selects, LARGE_KEYS):
        with start(options, "corelane", save_points="3600 100000000") as server:
            server.write(LARGE_KEYS[name]())
            expect(server.client.call("SAVE"), "OK")
            time.sleep(1)

            before = server.resident_bytes()
            server.reset_peak()
            waits = []
            for _ in range(SAVES):
                server.client.call("BGSAVE")
                waits.append(longest_wait(lambda: "bgsave_in_progress:0" in str(server.client.call("INFO persistence"))))

            extra = (server.peak_bytes() - before) / MIB
            print_row(name, server.info("used_memory") // MIB, extra, ", ".join(f"{it:.1f}" for it in waits))


WORKERS = 2_000
QUEUES = 20
JOBS = 500
ROUNDS = 7
POP = "BRPOP " + " ".join(f"queue:{number}" for number in range(QUEUES)) + " 0"


def block_workers(server: Server) -> selectors.BaseSelector:
    selector = server.enter_context(selectors.DefaultSelector())
    for _ in range(WORKERS):
        worker = server.connect()
        worker.send(POP)
        selector.register(worker.socket, selectors.EVENT_READ, worker)

    while server.info("blocked_clients") < WORKERS:
        time.sleep(0.1)
    return selector


def job_microseconds(server: Server, selector: selectors.BaseSelector) -> float:
    before = server.cpu_seconds()
    for job in range(JOBS):
        queue = f"queue:{job % QUEUES}"
        server.client.call(f"LPUSH {queue} job")

        [(ready, _)] = selector.select(START_TIMEOUT_SECONDS)
        expect(ready.data.read(), [queue, "job"])
        ready.data.send(POP)
    return (server.cpu_seconds() - before) / JOBS * 1e6


def workers(options: Options) -> None:
    """CPU time of a job while 2,000 workers wait in BRPOP for 20 queues, over Redis's. The servers take turns."""
    with start(options, "corelane") as own, start(options, "redis") as redis:
        servers = [(server, block_workers(server)) for server in (own, redis)]
        rounds = [[job_microseconds(*it) for it in servers] for _ in range(ROUNDS)]

    ratios = sorted(ours / theirs for ours, theirs in rounds)
    print_header("Corelane, us", "Redis, us", "ratio", "lowest", "highest")
    print_row(*map(statistics.median, zip(*rounds)), statistics.median(ratios), ratios[0], ratios[-1])


PARTS = {part.__name__.replace("_", "-"): part for part in (sizes, limit, hit_ratios, save, workers)}


def main() -> None:
    parts = "\n".join(f"{name}: {part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=parts, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("rows", nargs="*", metavar="WORD", help="measure only the rows whose names contain one of these")
    parser.add_argument("--corelane", default="corelane", help="the program; default: corelane in PATH")
    parser.add_argument("--shards", type=int, default=1, help="shards, which all own keys; default: 1")
    parser.add_argument("--maxmemory", type=int, default=256, metavar="MIB", help="for `limit`; default: 256")
    args = parser.parse_args()

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    try:
        PARTS[args.part](Options(args.corelane, args.shards, args.rows, args.maxmemory))
    except (RowError, OSError) as error:
        raise SystemExit(f"not measured: {error}") from error


if __name__ == "__main__":
    main()
