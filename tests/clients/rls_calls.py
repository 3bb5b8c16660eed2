"""Calls Envoy's rate-limit service at the address in the first argument. The messages are written by hand."""

import sys
import time

import grpc

METHOD = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
OK, OVER_LIMIT = 1, 2


def field(number: int, content: bytes) -> bytes:
    head, length = [number << 3 | 2], len(content)
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes([*head, length]) + content


def descriptor(*values: str, hits: int | None = None) -> bytes:
    entries = b"".join(field(1, field(1, b"k") + field(2, value.encode())) for value in values)
    return field(2, entries + (b"" if hits is None else field(3, bytes([8, hits]))))


def codes(channel: grpc.Channel, *parts: bytes) -> list[int]:
    """The overall code, and that of each descriptor."""
    response = channel.unary_unary(METHOD)(field(1, b"domain") + b"".join(parts), timeout=60)
    found, rest = [response[1]], response[2:]
    while rest[:1] == b"\x12":
        found.append(rest[3])
        rest = rest[2 + rest[1] :]
    return found


def error_of(channel: grpc.Channel, method: str, message: bytes) -> grpc.StatusCode:
    try:
        channel.unary_unary(method)(message, timeout=60)
    except grpc.RpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def limits(channel: grpc.Channel) -> None:
    assert codes(channel, descriptor("per-user", "a"), b"\x18\x03") == [OK, OK], "three hits"
    assert codes(channel, descriptor("per-user", "a"), descriptor("log", hits=5)) == [OVER_LIMIT, OVER_LIMIT, OK]
    assert codes(channel, descriptor("nothing"), descriptor("per-user"), descriptor()) == [OK] * 4
    assert codes(channel, descriptor("log", hits=5), descriptor("per-user", "a")) == [OVER_LIMIT, OK, OVER_LIMIT]
    deadline = time.monotonic() + 60
    while codes(channel, descriptor("log", hits=5)) != [OK, OK]:
        assert time.monotonic() < deadline, "the rejected calls have kept tokens"
    assert codes(channel, descriptor("log")) == [OVER_LIMIT, OVER_LIMIT]
    assert codes(channel, descriptor("log", hits=0)) == [OVER_LIMIT, OVER_LIMIT], "no token is left"
    assert codes(channel, descriptor("log", "another key")) == [OK, OK]
    assert [codes(channel, descriptor("slots"))[0] for _ in range(2)] == [OK, OVER_LIMIT]


def budget(channel: grpc.Channel) -> None:
    """Late charges count, even beyond the budget and after another limit's rejection."""
    for key, charge in ("a", []), ("b", [descriptor("log")]):
        for _ in range(2):
            assert codes(channel, descriptor("budget", key, hits=0)) == [OK, OK]
            codes(channel, *charge, descriptor("budget", key, hits=60))
        assert codes(channel, descriptor("budget", key, hits=0)) == [OVER_LIMIT, OVER_LIMIT]


def flood(channel: grpc.Channel) -> None:
    """A limit without a free bucket rejects, since Envoy admits after an error."""
    for key in range(10_000):
        if codes(channel, descriptor("per-user", f"key{key}")) == [OVER_LIMIT, OVER_LIMIT]:
            return
    raise AssertionError("the buckets never ran out")


def large_calls(channel: grpc.Channel) -> None:
    """No size gets an error, after which Envoy would admit the request."""
    long_key = descriptor("per-user", "k" * 100_000)
    assert [codes(channel, long_key)[0] for _ in range(4)] == [OK, OK, OK, OVER_LIMIT]

    # The domain, the key and the heads of the fields take 26 bytes. Together, the calls exceed a shard's memory.
    largest = "x" * ((4 << 20) - 26)
    for _ in range(10):
        assert codes(channel, descriptor(largest)) == [OK, OK]
    assert codes(channel, descriptor(largest + "x")) == [OVER_LIMIT]
    assert codes(channel, descriptor(largest * 2)) == [OVER_LIMIT]

    for too_many in descriptor() * 65, descriptor() * 40_000, field(2, field(1, b"") * 40_000):
        assert codes(channel, too_many) == [OVER_LIMIT]


def errors(channel: grpc.Channel) -> None:
    assert error_of(channel, METHOD, b"\x12\x7f") == grpc.StatusCode.INTERNAL
    assert error_of(channel, METHOD.replace("v3", "v2"), b"") == grpc.StatusCode.UNIMPLEMENTED
    health = "/grpc.health.v1.Health/Check"
    for service in b"", b"\n\x2benvoy.service.ratelimit.v3.RateLimitService":
        assert channel.unary_unary(health)(service, timeout=60) == b"\x08\x01"
    assert error_of(channel, health, b"\n\x05other") == grpc.StatusCode.NOT_FOUND


with grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)]) as connection:
    errors(connection)
    large_calls(connection)
    limits(connection)
    budget(connection)
    flood(connection)
