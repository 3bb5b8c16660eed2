"""The neighbours. Each prepares a server, and returns the work during which the probe runs."""

import socket
import time
from collections.abc import Callable
from typing import NamedTuple

from loads import Redis, Work, encode, fetch_distinct, h2load, json_text, redis_benchmark, repeated
from servers import Needs, Node, Server, wait_for
from waits import HOST, TIMEOUT_SECONDS, NotMeasured

MEMBERS = 500_000
CACHED_RESPONSES = 120_000
# Long enough for the trim of the heap that follows a large deletion.
TRIM_SECONDS = 6
CACHE = Needs(filter={"type": "Cache"})
COMPRESSION = Needs(filter={"type": "Compression"})

Prepare = Callable[[Server], Work]


class Neighbour(NamedTuple):
    name: str
    description: str
    prepare: Prepare
    needs: Needs
    # Whether nginx and Valkey can do this work without a module.
    has_control: bool


NEIGHBOURS: list[Neighbour] = []


def neighbour(description: str, needs: Needs = Needs(), has_control: bool = True) -> Callable[[Prepare], Prepare]:
    def register(prepare: Prepare) -> Prepare:
        NEIGHBOURS.append(Neighbour(prepare.__name__, description, prepare, needs, has_control))
        return prepare

    return register


def collection(server: Server, command: str, count: int = MEMBERS) -> Redis:
    """A client of a server that has the collection `{large}`."""
    redis = Redis(server)
    redis.fill(command, "{large}", count)
    return redis


@neighbour("SORT of 500,000")
def sort(server: Server) -> Work:
    return collection(server, "RPUSH").repeat("SORT", "{large}")


@neighbour("RESTORE of 500,000")
def restore(server: Server) -> Work:
    redis = collection(server, "ZADD")
    return redis.repeat("RESTORE", "copy", 0, redis.dump("{large}"), "REPLACE")


@neighbour("RESTORE of 100,000 on a replica", Needs(is_replica=True))
def replica_restore(server: Server) -> Work:
    # On a busy machine, a larger one holds the primary until it fails over.
    redis = collection(server, "ZADD", 100_000)
    wait = encode("WAIT", 2 if isinstance(server, Node) else 1, 0)
    request = encode("RESTORE", "copy", 0, redis.dump("{large}"), "REPLACE") + wait
    redis.pipeline(wait)
    return repeated(lambda: redis.pipeline(request))


@neighbour("DUMP of 500,000")
def dump(server: Server) -> Work:
    return collection(server, "ZADD").repeat("DUMP", "{large}")


@neighbour("SMEMBERS of 500,000")
def smembers(server: Server) -> Work:
    return collection(server, "SADD").repeat("SMEMBERS", "{large}")


@neighbour("LREM in 500,000")
def lrem(server: Server) -> Work:
    return collection(server, "RPUSH").repeat("LREM", "{large}", 0, "absent")


@neighbour("HGETALL of 500,000")
def hgetall(server: Server) -> Work:
    return collection(server, "HSET").repeat("HGETALL", "{large}")


@neighbour("ZUNIONSTORE of 100,000")
def zunionstore(server: Server) -> Work:
    return collection(server, "ZADD", 100_000).repeat("ZUNIONSTORE", "{large}copy", 2, "{large}", "{large}")


@neighbour("MULTI of 100,000 commands")
def multi(server: Server) -> Work:
    redis = Redis(server)
    requests = encode("MULTI") + b"".join(encode("SET", f"key:{n}", n) for n in range(100_000)) + encode("EXEC")
    return repeated(lambda: redis.pipeline(requests))


@neighbour("a long script in MULTI")
def script_in_multi(server: Server) -> Work:
    redis = Redis(server)
    requests = encode("MULTI") + encode("EVAL", "for i = 1, 1e7 do end", 1, "key") + encode("EXEC")
    return repeated(lambda: redis.pipeline(requests))


@neighbour("JSON.SET of 5 MB", has_control=False)
def json_set(server: Server) -> Work:
    return Redis(server).repeat("JSON.SET", "document", "$", json_text(5_000_000))


@neighbour("JSON.GET of 5 MB", has_control=False)
def json_get(server: Server) -> Work:
    redis = Redis(server)
    redis.call("JSON.SET", "document", "$", json_text(5_000_000))
    return redis.repeat("JSON.GET", "document")


@neighbour("BITOP of 32 MB")
def bitop(server: Server) -> Work:
    redis = Redis(server)
    for key in "{bits}a", "{bits}b":
        redis.call("SET", key, b"x" * 32_000_000)
    return redis.repeat("BITOP", "XOR", "{bits}c", "{bits}a", "{bits}b")


@neighbour("50 pipelines of 1,000 SETs")
def pipelines(server: Server) -> Work:
    return lambda: redis_benchmark(server, 600_000, "-t", "set", "-P", 1000, "-r", 100_000, "-d", 64)


@neighbour("4 KB values evict small ones")
def eviction(server: Server) -> Work:
    redis_benchmark(server, 400_000, "-t", "set", "-c", 1, "-P", 500, "-r", 10**9, "-d", 64)
    Redis(server).call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "64mb")
    return lambda: redis_benchmark(server, 15_000, "-t", "set", "-c", 1, "-P", 30, "-r", 10**9, "-d", 4000)


@neighbour("PUBLISH to 5,000")
def publish(server: Server) -> Work:
    for _ in range(5000):
        Redis(server).socket.sendall(encode("SUBSCRIBE", "news"))

    redis = Redis(server)
    wait_for("all have subscribed", lambda: redis.call("PUBSUB", "NUMSUB", "news").endswith(b":5000\r\n"))
    return redis.repeat("PUBLISH", "news", "x" * 100)


@neighbour("XADD wakes 400 readers")
def woken_readers(server: Server) -> Work:
    readers = [Redis(server) for _ in range(400)]
    redis = Redis(server)

    def wake() -> None:
        for reader in readers:
            reader.socket.sendall(encode("XREAD", "BLOCK", 0, "STREAMS", "events", "$"))
        wait_for("all readers block", lambda: b"\nblocked_clients:400\r" in redis.call("INFO", "clients"))

        redis.call("XADD", "events", "*", "body", "x" * 1000)
        for reader in readers:
            reader.pipeline(b"")

    return repeated(wake)


@neighbour("DEL of half of 1 GB, beside HTTPS")
def delete(server: Server) -> Work:
    redis = Redis(server)
    value = b"x" * 20_000
    for first in range(0, 50_000, 500):
        redis.pipeline(b"".join(encode("SET", f"key:{n}", value) for n in range(first, first + 500)))

    def work() -> None:
        for first in range(0, 50_000, 500):
            redis.pipeline(b"".join(encode("DEL", f"key:{n}") for n in range(first, first + 500, 2)))
        # TLS allocates, and so meets the allocator's lock.
        h2load(server, "/page.json", 4 * 200 * TRIM_SECONDS, "-c", 4, "--rps", 200)

    return work


@neighbour("FLUSHALL of 200,000 streams")
def flushall(server: Server) -> Work:
    redis = Redis(server)
    for first in range(0, 200_000, 2000):
        redis.pipeline(b"".join(encode("XADD", f"key:{n}", "*", "a", "b") for n in range(first, first + 2000)))

    def work() -> None:
        redis.call("FLUSHALL", "ASYNC")
        time.sleep(TRIM_SECONDS / 2)

    return work


@neighbour("48 TLS handshakes, RSA-4096", Needs(key="rsa"))
def rsa(server: Server) -> Work:
    return repeated(lambda: h2load(server, "/small.json", 48, "-c", 48))


@neighbour("48 QUIC handshakes, RSA-4096", Needs(key="rsa", flags=["--http3"]), has_control=False)
def quic(server: Server) -> Work:
    url = f"https://{HOST}:{server.https}/small.json"
    options = ["--http3", "--insecure", "--closed", "--warmup=0s", "--timeout=60s", "-c48", "-n48"]
    # The status is 2 if so few requests are no valid measurement.
    return repeated(lambda: server.run("corelane-bench", "run", url, *options, accepted=(0, 2)))


@neighbour("64 clients, Brotli of 6 KB", COMPRESSION, has_control=False)
def brotli(server: Server) -> Work:
    return lambda: h2load(server, "/page.json", 4000, "--h1", "-c", 64, "-H", "Accept-Encoding: br")


@neighbour("64 clients, zstd of 1 MB", COMPRESSION, has_control=False)
def zstd(server: Server) -> Work:
    (server.site.folder / "large.json").write_text(json_text(1_000_000))
    return lambda: h2load(server, "/large.json", 128, "--h1", "-c", 64, "-H", "Accept-Encoding: zstd")


@neighbour("64 downloads after short responses")
def after_short(server: Server) -> Work:
    # Leaves backend connections that expect short responses.
    h2load(server, "/small.json", 3000, "--h1", "-c", 64)
    return lambda: h2load(server, "/large", 128, "--h1", "-c", 64)


@neighbour("1,600 HTTP/2 streams")
def streams(server: Server) -> Work:
    return lambda: h2load(server, "/small.json", 16_000, "-c", 16, "-m", 100)


@neighbour("64 downloads of 1 MiB, HTTP/2")
def downloads(server: Server) -> Work:
    return lambda: h2load(server, "/large", 384, "-c", 16, "-m", 4)


@neighbour("caching 120,000 responses", CACHE, has_control=False)
def cache_growth(server: Server) -> Work:
    return lambda: fetch_distinct(server, CACHED_RESPONSES)


@neighbour("purge of 120,000 responses", CACHE, has_control=False)
def purge(server: Server) -> Work:
    assert isinstance(server, Node)
    fetch_distinct(server, CACHED_RESPONSES)

    def work() -> None:
        server.command("purge", "--prefix", "http://site/cached/")
        time.sleep(TRIM_SECONDS / 2)

    return work


LONG_LIBRARY_CALL = "table.insert({'a'}, tonumber(req.get('query:at')), 'b')"


@neighbour("a long library call in Lua", Needs(filter={"type": "Lua", "lua": {"request": LONG_LIBRARY_CALL}}), has_control=False)
def lua_library(server: Server) -> Work:
    def request() -> None:
        with socket.create_connection((HOST, server.http), TIMEOUT_SECONDS) as client:
            client.sendall(b"GET /small.json?at=-2000000 HTTP/1.1\r\nHost: site\r\n\r\n")
            # The filter may end the script with an error.
            if not client.recv(4096).startswith((b"HTTP/1.1 200", b"HTTP/1.1 500")):
                raise NotMeasured("the request with the script has failed")

    return repeated(request)
