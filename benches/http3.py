#!/usr/bin/env python3
"""Measures HTTP/3 beside nginx and HAProxy: CPU time of responses and handshakes, and idle memory.

It needs release builds of corelane and corelane-bench in PATH, the servers of `./test setup peers`,
openssl, and two idle cores. Servers run on core 0, and the load and the backend on the last core.

The exit status is 1 if a part could not be measured, and 2 if a measurement was not valid.
"""

import argparse
import os
import resource
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from features import INVALID, START_TIMEOUT_SECONDS, PartError, free_port, median_and_range

PEERS = Path.home() / ".cache/corelane/peers/bin"
LARGE_BODY_BYTES = 1_000_000
CONNECTIONS = 1_000

# `compare` replaces {port}, {backend} and {dir}. FILES is the folder with the certificate and the bodies.
CORELANE = (
    "corelane serve --cpus 0 --http 127.0.0.1:0 --https 127.0.0.1:{port} --http3 --resp 127.0.0.1:0 --admin off"
    " --resp-tls off --cluster off --durability none --tls-cert FILES/site.crt --tls-key FILES/site.key"
    " --proxy http://127.0.0.1:{backend}"
)
NGINX_PROCESS = """
daemon off; master_process off; user root; pid {dir}/nginx-{port}.pid; error_log stderr warn;
events { worker_connections 8192; }
"""
NGINX_ORIGIN = """
http { access_log off; keepalive_requests 1000000000; sendfile on; server { listen 127.0.0.1:{port}; root FILES; } }
"""
NGINX_PROXY = """
http {
    access_log off; keepalive_requests 1000000000; quic_gso on;
    upstream backend { server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }
    server {
        listen 127.0.0.1:{port} ssl; listen 127.0.0.1:{port} quic rcvbuf=4m sndbuf=4m;
        ssl_certificate FILES/site.crt; ssl_certificate_key FILES/site.key;
        location / {
            proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";
            proxy_buffering off; proxy_buffer_size 64k; proxy_buffers 8 64k;
        }
    }
}
"""
HAPROXY = """
global
    nbthread 1
    maxconn 4000
    tune.quic.retry-threshold 4000
    tune.rcvbuf.frontend 4194304
    tune.sndbuf.frontend 4194304
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    http-reuse always
listen site
    bind 127.0.0.1:{port} ssl crt FILES/both.pem
    bind quic4@127.0.0.1:{port} ssl crt FILES/both.pem alpn h3
    server backend 127.0.0.1:{backend}
"""


class Servers:
    """The commands of the proxies and their backend, and the files that they read."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

        key = folder / "site.key"
        certificate = folder / "site.crt"
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        command += ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
        subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)

        (folder / "both.pem").write_text(certificate.read_text() + key.read_text())
        (folder / "small").write_bytes(os.urandom(128))
        (folder / "large").write_bytes(os.urandom(LARGE_BODY_BYTES))

        self.origin = f"{PEERS}/nginx -e stderr -c {self.template('origin.conf', NGINX_PROCESS + NGINX_ORIGIN)}"
        self.proxies = {
            "corelane": CORELANE.replace("FILES", str(folder)),
            "nginx": f"{PEERS}/nginx -e stderr -c {self.template('nginx.conf', NGINX_PROCESS + NGINX_PROXY)}",
            "haproxy": f"{PEERS}/haproxy -db -f {self.template('haproxy.cfg', HAPROXY)}",
        }

    def template(self, name: str, content: str) -> str:
        (self.folder / name).write_text(content.replace("FILES", str(self.folder)))
        return f"{{file:{self.folder / name}}}"

    @contextmanager
    def running(self, command: str, port: int, backend: int) -> Iterator[int]:
        """Runs a server on core 0 as `compare` would, and yields its process ID."""

        def fill(text: str) -> str:
            text = text.replace("{port}", str(port)).replace("{backend}", str(backend))
            return text.replace("{dir}", str(self.folder))

        words = shlex.split(command)
        if words[-1].startswith("{file:"):
            config = self.folder / f"{port}.conf"
            config.write_text(fill(Path(words[-1].removeprefix("{file:").removesuffix("}")).read_text()))
            words[-1] = str(config)

        process = subprocess.Popen(
            ["taskset", "-c", "0", *map(fill, words)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            wait_for_port(process, port)
            yield process.pid
        finally:
            process.kill()
            process.wait()


def wait_for_port(process: subprocess.Popen[bytes], port: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS

    while process.poll() is None and time.monotonic() < deadline:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
            return
        except OSError:
            time.sleep(0.05)

    raise PartError(f"{process.args!r} did not start")


def cpu_us(pid: int) -> float:
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e3


def resident_bytes(pid: int) -> int:
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0])


def compare(servers: Servers, rounds: int, load: list[str]) -> int:
    command = ["corelane-bench", "compare", f"https://127.0.0.1:{{port}}{load[0]}", *load[1:]]
    command += ["--http3", "--insecure", "--closed", "--cpu-only", "--no-calls", "-d", "1s", f"--rounds={rounds}"]
    command += [f"--server={name}={server}" for name, server in servers.proxies.items()]
    command += [f"--helper=backend={servers.origin}", "--repeats=4"]

    return subprocess.run(command, check=False).returncode


def small(servers: Servers, rounds: int) -> int:
    """responses of 128 bytes, 8 connections with 8 streams"""
    return compare(servers, rounds, ["/small", "-c", "8", "--pipeline", "8", "--turn=50ms"])


def large(servers: Servers, rounds: int) -> int:
    """responses of 1 MB, 4 connections with 4 streams"""
    return compare(servers, rounds, ["/large", "-c", "4", "--pipeline", "4"])


def load_command(port: int, *options: str) -> list[str]:
    url = f"https://127.0.0.1:{port}/small"
    return ["corelane-bench", "run", url, "--http3", "--insecure", "--warmup=0s", *options]


def connections(servers: Servers, rounds: int) -> int:
    """CPU time to open one of 1,000 connections, and its memory once it has served a request"""
    times: dict[str, list[float]] = {name: [] for name in servers.proxies}
    sizes: dict[str, list[float]] = {name: [] for name in servers.proxies}
    backend = free_port()

    with servers.running(servers.origin, backend, backend):
        for _ in range(rounds):
            for name, command in servers.proxies.items():
                port = free_port()
                with servers.running(command, port, backend) as pid:
                    try:
                        used_us, grown_bytes = hold_connections(pid, port)
                    except PartError as error:
                        raise PartError(f"{name}: {error}") from error

                times[name].append(used_us / CONNECTIONS)
                sizes[name].append(grown_bytes / CONNECTIONS / 1e3)

    for name in servers.proxies:
        print(f"{name}: us {median_and_range(times[name])}; KB {median_and_range(sizes[name])}")
    return 0


def hold_connections(pid: int, port: int) -> tuple[float, int]:
    """The server's CPU time and new memory for connections that each carry one request and stay open."""
    # The first requests make the server touch its buffers.
    subprocess.run(load_command(port, "--closed", "-c", "8", "-n", "2000"), check=False, capture_output=True)
    start_us = cpu_us(pid)
    start_bytes = resident_bytes(pid)

    command = load_command(port, "-c", str(CONNECTIONS), "-n", str(CONNECTIONS), "-R", str(CONNECTIONS))
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as load:
        held_bytes = start_bytes
        while load.poll() is None:
            held_bytes = max(held_bytes, resident_bytes(pid))
            time.sleep(0.05)

        if load.returncode not in (0, INVALID):
            raise PartError(load.communicate()[1].strip())

    return cpu_us(pid) - start_us, held_bytes - start_bytes


PARTS: dict[str, Callable[[Servers, int], int]] = {"small": small, "large": large, "connections": connections}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--part", action="append", choices=PARTS, help="default: all")
    parser.add_argument("--rounds", type=int, default=10, help="runs of each server; default: 10")
    options = parser.parse_args()

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    statuses = set()
    with tempfile.TemporaryDirectory(prefix="corelane-http3-") as folder:
        servers = Servers(Path(folder))

        for name in options.part or PARTS:
            print(f"\n## {PARTS[name].__doc__}", flush=True)
            try:
                statuses.add(PARTS[name](servers, options.rounds))
            except (PartError, OSError) as error:
                print(f"{name} was not measured: {error}", file=sys.stderr)
                statuses.add(1)

    return 1 if statuses - {0, INVALID} else max(statuses)


if __name__ == "__main__":
    sys.exit(main())
