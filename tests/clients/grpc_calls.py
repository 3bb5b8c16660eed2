"""A grpcio server and client around the proxy. Usage: grpc_calls.py BACKEND_PORT PROXY_PORT METRICS_URL"""

import queue
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc

LIMIT = 120
cancelled = threading.Event()


def unary(request: bytes, context: grpc.ServicerContext) -> bytes:
    context.set_trailing_metadata([("x-rule", dict(context.invocation_metadata())["x-rule"])])
    if request == b"fail":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
    return request


def echo(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
    context.add_callback(cancelled.set)
    yield from requests


def health(request: bytes, _: grpc.ServicerContext) -> bytes:
    return b"\x08\x02" if b"sick" in request else b"\x08\x01"


def status_of(call: Callable[[], object]) -> grpc.StatusCode:
    try:
        call()
    except grpc.RpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def await_metric(url: str, name: str, label: str) -> None:
    deadline = time.monotonic() + LIMIT
    while True:
        with urllib.request.urlopen(url) as page:
            lines = page.read().decode().splitlines()
        if any(it.startswith(name) and label in it and not it.endswith(" 0") for it in lines):
            return
        assert time.monotonic() < deadline, f"no {name} {label}"
        time.sleep(0.05)


def calls(channel: grpc.Channel) -> None:
    call = channel.unary_unary("/t.Echo/Unary")
    for message in b"", b"hello", b"x" * 3_000_000:
        reply, state = call.with_call(message, timeout=LIMIT)
        assert reply == message and dict(state.trailing_metadata())["x-rule"] == "echo"
    futures = [call.future(b"%d" % n, timeout=LIMIT) for n in range(200)]
    assert [it.result() for it in futures] == [b"%d" % n for n in range(200)]
    assert status_of(lambda: call(b"fail")) == grpc.StatusCode.NOT_FOUND
    assert list(channel.unary_stream("/t.Echo/Split")(b"abc")) == [b"a", b"b", b"c"]
    assert channel.stream_unary("/t.Echo/Join")(iter([b"a", b"b"])) == b"ab"

    # Each reply arrives before the next message is sent.
    messages: queue.Queue[bytes | None] = queue.Queue()
    replies = channel.stream_stream("/t.Echo/Chat")(iter(messages.get, None))
    for message in b"one", b"two":
        messages.put(message)
        assert next(replies) == message
    replies.cancel()
    assert cancelled.wait(LIMIT), "the cancellation reaches the server"
    silent = channel.stream_stream("/t.Echo/Chat")(iter(messages.get, None), timeout=0.2)
    assert status_of(lambda: next(silent)) == grpc.StatusCode.DEADLINE_EXCEEDED
    messages.put(None)
    messages.put(None)

    for method, expected in [
        ("/t.Other/Unary", grpc.StatusCode.UNIMPLEMENTED),
        ("/t.Other/Secret", grpc.StatusCode.PERMISSION_DENIED),
        ("/t.Nowhere/Unary", grpc.StatusCode.UNAVAILABLE),
    ]:
        assert status_of(lambda method=method: channel.unary_unary(method)(b"")) == expected, method


def main() -> None:
    backend_port, proxy_port, metrics = sys.argv[1:]
    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(unary),
        "Split": grpc.unary_stream_rpc_method_handler(lambda it, _: (bytes([byte]) for byte in it)),
        "Join": grpc.stream_unary_rpc_method_handler(lambda it, _: b"".join(it)),
        "Chat": grpc.stream_stream_rpc_method_handler(echo),
    }
    check = {"Check": grpc.unary_unary_rpc_method_handler(health)}
    services = [("t.Echo", methods), ("grpc.health.v1.Health", check)]
    server = grpc.server(ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler(*it) for it in services])
    server.add_insecure_port(f"127.0.0.1:{backend_port}")
    server.start()
    with grpc.insecure_channel(f"127.0.0.1:{proxy_port}", [("grpc.enable_http_proxy", 0)]) as channel:
        calls(channel)
    await_metric(metrics, "corelane_route_grpc_requests_total", 'grpc_status="5"')
    await_metric(metrics, "corelane_http_health_checks_total", "passed")
    deadline = time.monotonic() + LIMIT
    while b"not_serving" not in urllib.request.urlopen(metrics.replace("metrics", "routes")).read():
        assert time.monotonic() < deadline, "the sick Service fails its health check"
        time.sleep(0.05)
    server.stop(0).wait()


main()
