"""Compares nginx with its converted configuration over time, in front of Gunicorn and Uvicorn.

Gunicorn runs with its defaults: one worker that serves one connection at a time.
"""

import hashlib
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from random import Random

from run import reserve_port, serve

from plain_apps import BLOCK_BYTES
from stacks import HERE, TIMEOUT_SECONDS, Stack, corelane_binary, expect

# More than the socket buffers of a client hold.
DOWNLOAD_BLOCKS = 384
CLIENTS = 6


def connect(port: int) -> closing[HTTPConnection]:
    return closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS))


def summary(response: HTTPResponse) -> str:
    return f"{response.status} {hashlib.sha256(response.read()).hexdigest()}"


def call(connection: HTTPConnection, request: str, body: bytes | Iterator[bytes] | None = None) -> str:
    method, target = request.split()
    connection.request(method, target, body)
    return summary(connection.getresponse())


def slow_downloads(port: int) -> list[str]:
    """Each response begins while the earlier clients read nothing."""
    with ExitStack() as clients:
        responses = []
        for _ in range(3):
            connection = clients.enter_context(connect(port))
            connection.request("GET", f"/wsgi/download?{DOWNLOAD_BLOCKS}")
            responses.append(connection.getresponse())
        return [summary(response) for response in responses]


def slow_uploads(port: int) -> list[str]:
    """Another client is served while uploads stand still."""
    body = Random(1).randbytes(3 << 20)
    with ExitStack() as clients:
        uploads = [clients.enter_context(connect(port)) for _ in range(3)]
        for upload in uploads:
            upload.request("POST", "/wsgi/echo", body[: 2 << 20], {"Content-Length": str(len(body))})

        results = [call(clients.enter_context(connect(port)), "POST /wsgi/echo", b"other")]
        for upload in uploads:
            upload.send(body[2 << 20 :])
            results.append(summary(upload.getresponse()))
        return results


def bodies_without_length(port: int) -> list[str]:
    block = Random(2).randbytes(BLOCK_BYTES)
    with connect(port) as connection:
        return [call(connection, "POST /wsgi/echo", iter([block] * count)) for count in (1, 2, 40)]


def several_connections(port: int) -> list[str]:
    """Exceptions and HEAD on some connections fail no request on others."""
    requests = ["POST /wsgi/echo", "HEAD /wsgi/download?1", "POST /asgi/echo", "POST /asgi/exception"]

    def visit(seed: int) -> list[str]:
        with connect(port) as connection:
            chosen = Random(seed).choices(requests, k=40)
            return [call(connection, request, b"order" if "POST" in request else None) for request in chosen]

    with ThreadPoolExecutor(CLIENTS) as pool:
        return [result for results in pool.map(visit, range(CLIENTS)) for result in results]


def event_stream(port: int) -> list[str]:
    """An event arrives while its response is still open."""
    with connect(port) as connection:
        connection.request("GET", "/asgi/events")
        return [connection.getresponse().readline().decode()]


PROBES: list[Callable[[int], list[str]]] = [
    slow_downloads,
    slow_uploads,
    bodies_without_length,
    several_connections,
    event_stream,
]


@contextmanager
def site(folder: Path) -> Iterator[int]:
    """Starts the backends and writes nginx.conf for them. Yields the port of the site."""
    with ExitStack() as servers:
        port, wsgi_port, asgi_port = (servers.enter_context(reserve_port()) for _ in range(3))
        environment = {"PYTHONPATH": str(HERE)}

        gunicorn = ["gunicorn", f"--bind=127.0.0.1:{wsgi_port}", "--timeout=0", "plain_apps:wsgi"]
        uvicorn = ["uvicorn", f"--port={asgi_port}", "--lifespan=off", "--timeout-graceful-shutdown=1", "plain_apps:asgi"]
        for command, own_port in (gunicorn, wsgi_port), (uvicorn, asgi_port):
            log = folder / f"{command[0]}.log"
            servers.enter_context(serve([sys.executable, "-m", *command], own_port, environment, log))

        text = (HERE / "converted.conf").read_text()
        for name, value in {"port": port, "wsgi_port": wsgi_port, "asgi_port": asgi_port}.items():
            text = text.replace(f"@{name}@", str(value))
        # As root, nginx would give its temporary folders to a user who cannot reach them.
        (folder / "nginx.conf").write_text(("user root;\n" if os.geteuid() == 0 else "") + text)
        yield port


def convert(folder: Path) -> list[str]:
    """Converts nginx.conf, and returns the command that serves the result."""
    command = [corelane_binary(), "convert", "nginx", str(folder / "nginx.conf")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    expect(f"the exit status of convert ({result.stderr})", result.returncode, 0)

    (folder / "site.yaml").write_text(result.stdout)
    flags = shlex.split(result.stdout.splitlines()[0].partition("flags:")[2])
    own = ["--resp=off", "--admin=off", "--shards=4", f"--data-dir={folder / 'data'}"]
    return [corelane_binary(), *own, f"--config={folder / 'site.yaml'}", *flags]


def converted_site(stack: Stack) -> None:
    folder = stack.shop.state / "converted"
    folder.mkdir()

    with site(folder) as port:
        nginx = ["nginx", "-e", "stderr", "-p", str(folder), "-c", "nginx.conf"]
        with serve(nginx, port, {}, folder / "nginx.log"):
            expected = [probe(port) for probe in PROBES]
        expect("nginx's responses with 502", [it for results in expected for it in results if it[:3] == "502"], [])

        with serve(convert(folder), port, {}, folder / "corelane.log"):
            for probe, results in zip(PROBES, expected, strict=True):
                expect(probe.__name__, probe(port), results)
