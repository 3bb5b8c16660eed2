#!/usr/bin/env python3
"""Compares the CPU time of a proxied request in Corelane, nginx and HAProxy, under wrk or h2load.

The servers run on core 0. The load generators and an nginx backend, which counts the requests, run
on core 1. A machine can change its speed within seconds, so each server has its own load generator,
and these take turns of 60 ms. A round gives each server five turns.

The null server copies bytes without parsing them. It cannot log or translate between HTTP versions,
so its HTTP/2 clients reach the backend over HTTP/2, and two workloads have no null server.

corelane and corelane-bench come from PATH. nginx and HAProxy are the newest of those in PATH,
/usr/sbin and the directory of `./test setup peers`. A workload is invalid if a load generator reports
errors, or other programs use over 5 % of the two cores. After three invalid attempts, its row says
so and the exit status is 1.
"""

import argparse
import os
import re
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

SERVER_CORE, LOAD_CORE = 0, 1
WARMUP_SECONDS, TURN_SECONDS, DRAIN_SECONDS = 0.2, 0.06, 0.004
TURNS_PER_ROUND = 5
TIMEOUT_SECONDS = 10
MAX_ATTEMPTS = 3
MAX_OTHER_LOAD = 0.05
# The first version with `proxy_http_version 2`.
NGINX_WITH_HTTP2_BACKENDS = (1, 29, 4)
PEER_DIRS = ["/usr/sbin", str(Path.home() / ".cache/corelane/peers/bin")]
NULL_SERVER = "null server"

# Without a master process nginx never changes its user, but as root it needs one that exists.
NGINX_CONFIG = """
daemon off; master_process off; user root; pid {port}.pid; error_log stderr error;
events {{ worker_connections 8192; }}
http {{
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    keepalive_requests 1000000000;
    {http}
}}
"""
NGINX_BACKEND = """
    access_log off;
    open_file_cache max=16;
    server {{
        listen 127.0.0.1:{port} backlog=4096;
        http2 on; root .; sendfile on; tcp_nopush on;
        location = /status {{ stub_status; }}
        location = /128 {{ return 200 {small_body}; }}
    }}
"""
NGINX_PROXY = """
    access_log {log};
    upstream backend {{ server 127.0.0.1:{backend}; keepalive 1024; keepalive_requests 1000000000; }}
    server {{
        listen 127.0.0.1:{port} backlog=4096 {tls};
        location / {{
            proxy_pass http://backend;
            proxy_http_version {http_version};
            proxy_set_header Connection "";
            proxy_buffer_size 64k; proxy_buffers 8 64k; proxy_busy_buffers_size 128k;
            proxy_max_temp_file_size 0;
        }}
    }}
"""
NGINX_TLS = "ssl; http2 on; ssl_certificate cert.pem; ssl_certificate_key key.pem"
HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn 2000
defaults
    mode http
    http-reuse always
    option splice-{splice}
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    {log}
frontend clients
    bind 127.0.0.1:{port} {tls}
    default_backend origin
backend origin
    server one 127.0.0.1:{backend} {protocol}
"""


@dataclass(frozen=True)
class Workload:
    label: str
    body_bytes: int = 128
    connections: int = 64
    # Concurrent streams of each HTTP/2 connection of h2load. 0 selects HTTP/1.1 and wrk.
    streams: int = 0
    headers: tuple[str, ...] = ()
    close: bool = False
    tls: bool = False
    access_log: bool = False
    http2_backend: bool = False
    haproxy_splice: str = "auto"


HEADERS = tuple(f"X-Header-{n}: value-{n}-abcdefghijklmnopqrstuvwxyz" for n in range(16))
WORKLOADS = {
    "plain": Workload("128 bytes"),
    "log": Workload("128 bytes with an access log", access_log=True),
    "tls": Workload("128 bytes with TLS", tls=True),
    "headers": Workload("16 more headers and a cookie of 1.5 KB", headers=(*HEADERS, "Cookie: s=" + "c" * 1500)),
    "many": Workload("1,000 connections", connections=1000),
    "close": Workload("a connection for each request", close=True),
    "16k": Workload("16 KiB", 16 << 10),
    "100k": Workload("100 KiB", 100 << 10, connections=32, haproxy_splice="response"),
    "tls1m": Workload("1 MiB with TLS", 1 << 20, connections=16, tls=True),
    "h2tls1m": Workload("1 MiB over HTTP/2 with TLS", 1 << 20, connections=4, streams=4, tls=True),
    "h2tls": Workload("128 bytes over HTTP/2 with TLS", connections=8, streams=8, tls=True),
    "h2backend": Workload("an HTTP/2 backend", http2_backend=True),
}


@dataclass(frozen=True)
class Program:
    path: str
    version: tuple[int, ...]

    def __str__(self) -> str:
        return ".".join(map(str, self.version))


@dataclass(frozen=True)
class Process:
    name: str
    popen: subprocess.Popen[bytes]
    output: Path

    def cpu_seconds(self) -> float:
        threads = Path(f"/proc/{self.popen.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


class InvalidRun(Exception):
    """The measurement of a workload cannot be trusted."""


received_signals: list[int] = []


def pause(seconds: float) -> None:
    """Sleeps. Signals take effect only here, so that they interrupt no process start or cleanup."""
    time.sleep(seconds)
    if received_signals:
        sys.exit(128 + received_signals[0])


def output_of(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout


def find_program(name: str, version_flag: str, remedy: str, dirs: list[str] | None = None) -> Program:
    """Returns the program in PATH, or the newest one in `dirs`."""
    paths = [shutil.which(name, path=directory) for directory in dirs] if dirs else [shutil.which(name)]
    programs = []
    for path in filter(None, paths):
        if version := re.search(r"\d+\.\d+\.\d+", output_of(path, version_flag)):
            programs.append(Program(os.path.abspath(path), tuple(map(int, version[0].split(".")))))
    if not programs:
        sys.exit(f"{name} is missing or does not start: {remedy}")
    return max(programs, key=lambda program: program.version)


def find_programs() -> dict[str, Program]:
    remedy, dirs = "run `./test setup peers`", os.get_exec_path() + PEER_DIRS
    programs = {
        "corelane": find_program("corelane", "--version", "put a release build in PATH"),
        "corelane-bench": find_program("corelane-bench", "--version", "put a release build in PATH"),
        "nginx": find_program("nginx", "-v", remedy, dirs),
        "haproxy": find_program("haproxy", "-v", remedy, dirs),
        "wrk": find_program("wrk", "--version", "install the package wrk"),
        "h2load": find_program("h2load", "--version", "install the package nghttp2-client"),
        "openssl": find_program("openssl", "version", "install the package openssl"),
    }
    nginx = programs["nginx"]
    for path, flag, features in [
        (nginx.path, "-V", ["http_ssl_module", "http_v2_module", "http_stub_status_module"]),
        (programs["haproxy"].path, "-vv", ["+OPENSSL", "+LINUX_SPLICE"]),
    ]:
        build = output_of(path, flag)
        if missing := [feature for feature in features if feature not in build]:
            sys.exit(f"{path} was built without {', '.join(missing)}: {remedy}")
    return programs


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


class Testbed(ExitStack):
    """The files and processes of one attempt. Leaving the context ends and removes them all."""

    def __init__(self, programs: dict[str, Program], workload: Workload, shards: int) -> None:
        super().__init__()
        self.programs, self.workload, self.shards = programs, workload, shards
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="wrk-proxies-")))
        self.processes: list[Process] = []
        self.backend_port = free_port()

    def start(self, name: str, core: int, program: str, args: list[str]) -> Process:
        output = self.dir / f"{len(self.processes)}.out"
        command = ["taskset", "-c", str(core), self.programs[program].path, *args]
        with output.open("ab") as file:
            popen = subprocess.Popen(command, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        self.callback(popen.wait)
        # SIGKILL also ends a stopped process.
        self.callback(popen.kill)
        self.processes.append(Process(name, popen, output))
        return self.processes[-1]

    def start_server(self, name: str, port: int, program: str, args: list[str], core: int = SERVER_CORE) -> Process:
        server = self.start(name, core, program, args)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while server.popen.poll() is None and time.monotonic() < deadline:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    return server
            pause(0.01)
        sys.exit(f"{name} did not start:\n{server.output.read_text()}")

    def write_files(self) -> None:
        (self.dir / str(self.workload.body_bytes)).write_bytes(os.urandom(self.workload.body_bytes))
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem"
        subject = "-subj /CN=localhost -addext subjectAltName=DNS:localhost"
        command = [self.programs["openssl"].path, *request.split(), *subject.split()]
        openssl = subprocess.run(command, cwd=self.dir, capture_output=True, text=True)
        if openssl.returncode != 0:
            sys.exit(f"openssl made no certificate:\n{openssl.stderr}")
        (self.dir / "both.pem").write_text((self.dir / "cert.pem").read_text() + (self.dir / "key.pem").read_text())

    def nginx_args(self, port: int, http: str) -> list[str]:
        (self.dir / f"{port}.conf").write_text(NGINX_CONFIG.format(port=port, http=http))
        return ["-e", "stderr", "-p", str(self.dir), "-c", f"{port}.conf"]

    def start_backend(self) -> None:
        port = self.backend_port
        args = self.nginx_args(port, NGINX_BACKEND.format(port=port, small_body="x" * 128))
        self.start_server("the backend", port, "nginx", args, LOAD_CORE)

    def start_corelane(self, port: int) -> Process:
        args = f"serve --shards {self.shards} --resp off --admin off --durability none --data-dir data"
        args += f" --proxy {'h2c' if self.workload.http2_backend else 'http'}://127.0.0.1:{self.backend_port}"
        if self.workload.tls:
            args += f" --http 127.0.0.1:0 --https 127.0.0.1:{port} --tls-cert cert.pem --tls-key key.pem"
        else:
            args += f" --http 127.0.0.1:{port}"
        if self.workload.access_log:
            args += " --access-log corelane.log"
        return self.start_server("Corelane", port, "corelane", args.split())

    def start_nginx(self, port: int) -> Process:
        http = NGINX_PROXY.format(
            port=port,
            backend=self.backend_port,
            log="nginx.log combined buffer=64k flush=1s" if self.workload.access_log else "off",
            tls=NGINX_TLS if self.workload.tls else "",
            http_version="2" if self.workload.http2_backend else "1.1",
        )
        return self.start_server("nginx", port, "nginx", self.nginx_args(port, http))

    def start_haproxy(self, port: int) -> Process:
        config = HAPROXY_CONFIG.format(
            port=port,
            backend=self.backend_port,
            splice=self.workload.haproxy_splice,
            log="log stdout format raw local0\n    option httplog" if self.workload.access_log else "",
            tls="ssl crt both.pem alpn h2,http/1.1" if self.workload.tls else "",
            protocol="proto h2" if self.workload.http2_backend else "",
        )
        (self.dir / "haproxy.cfg").write_text(config)
        return self.start_server("HAProxy", port, "haproxy", ["-db", "-f", "haproxy.cfg"])

    def start_null_server(self, port: int) -> Process:
        args = f"floor relay --port {port} --to 127.0.0.1:{self.backend_port}"
        args += " --tls both.pem" if self.workload.tls else ""
        args += " --close" if self.workload.close else ""
        return self.start_server(NULL_SERVER, port, "corelane-bench", args.split())

    def start_load(self, server: str, port: int, seconds: int) -> Process:
        """Warms a server up, and returns its load generator in the stopped state."""
        workload = self.workload
        url = f"{'https' if workload.tls else 'http'}://127.0.0.1:{port}/{workload.body_bytes}"
        if workload.streams:
            program, args = "h2load", [f"-D{seconds}", f"-m{workload.streams}"]
        else:
            program, args = "wrk", ["-t1", f"-d{seconds}", f"--timeout={seconds}"]
        args += [f"-H{header}" for header in workload.headers]
        # The null server closes its clients unasked, and would pass this header on to the backend.
        if workload.close and server != NULL_SERVER:
            args.append("-HConnection: close")
        load = self.start(f"{program} for {server}", LOAD_CORE, program, [*args, f"-c{workload.connections}", url])
        pause(WARMUP_SECONDS)
        load.popen.send_signal(signal.SIGSTOP)
        return load

    def backend_requests(self) -> int:
        with socket.create_connection(("127.0.0.1", self.backend_port), TIMEOUT_SECONDS) as connection:
            connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
            status = connection.makefile("rb").read()
        _accepted, _handled, requests = status.split(b"requests")[1].split()[:3]
        return int(requests)

    def run_turn(self, load: Process) -> int:
        """Lets a load generator run for one turn, and returns the number of its requests."""
        before = self.backend_requests()
        load.popen.send_signal(signal.SIGCONT)
        pause(TURN_SECONDS)
        load.popen.send_signal(signal.SIGSTOP)
        pause(DRAIN_SECONDS)
        # The backend also counts the request for its status.
        return self.backend_requests() - before - 1

    def run_round(self, number: int, servers: list[Process], loads: list[Process]) -> list[float]:
        """Returns the CPU microseconds per request of each server."""
        before = [server.cpu_seconds() for server in servers]
        requests = dict.fromkeys(loads, 0)
        for turn in range(TURNS_PER_ROUND):
            for load in reversed(loads) if (number + turn) % 2 else loads:
                requests[load] += self.run_turn(load)
        for process in self.processes:
            if process.popen.poll() is not None:
                raise InvalidRun(f"{process.name} exited early, with status {process.popen.returncode}")
            if requests.get(process) == 0:
                raise InvalidRun(f"no request of {process.name} reached the backend")
        used = [server.cpu_seconds() - start for server, start in zip(servers, before)]
        # HAProxy's access log is its output.
        for log in [*self.dir.glob("*.log"), *(server.output for server in servers)]:
            os.truncate(log, 0)
        return [seconds * 1e6 / requests[load] for seconds, load in zip(used, loads)]

    def other_cpu_seconds(self) -> float:
        """Returns a counter of the time that the two cores have spent on other programs."""
        ticks = 0
        for name, *fields in map(str.split, Path("/proc/stat").read_text().splitlines()):
            if name in (f"cpu{SERVER_CORE}", f"cpu{LOAD_CORE}"):
                user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, fields[:8])
                ticks += user + nice + system + irq + softirq + steal
        own = time.process_time() + sum(process.cpu_seconds() for process in self.processes)
        return ticks / os.sysconf("SC_CLK_TCK") - own

    def check_load(self, load: Process, seconds: int) -> None:
        """Ends a load generator, and checks its report for errors."""
        load.popen.send_signal(signal.SIGCONT)
        deadline = time.monotonic() + TIMEOUT_SECONDS + (seconds if self.workload.streams else 0)
        while load.popen.poll() is None and time.monotonic() < deadline:
            # h2load prints no report after a signal, so it runs to the end of its duration.
            # wrk ends only when the signal reaches its main thread, which can take several tries.
            if not self.workload.streams:
                load.popen.send_signal(signal.SIGINT)
            pause(0.02)
        report = load.output.read_text()
        if not re.search(r"^(Requests/sec|status codes):", report, re.MULTILINE):
            raise InvalidRun(f"{load.name} printed no report")
        if error := re.search(r"(Socket errors|Non-2xx).*|[1-9]\d* (failed|errored|timeout|[345]xx)", report):
            raise InvalidRun(f"{load.name} reported {error[0]}")


def measure(programs: dict[str, Program], workload: Workload, rounds: int, shards: int) -> dict[str, list[float]]:
    """Returns each server's CPU microseconds per request in each round."""
    with Testbed(programs, workload, shards) as testbed:
        testbed.write_files()
        testbed.start_backend()
        starters = [testbed.start_corelane, testbed.start_haproxy]
        if workload.http2_backend and programs["nginx"].version < NGINX_WITH_HTTP2_BACKENDS:
            print(f"  without nginx: {programs['nginx']} lacks `proxy_http_version 2`", file=sys.stderr)
        else:
            starters.append(testbed.start_nginx)
        if not workload.access_log and not workload.http2_backend:
            starters.append(testbed.start_null_server)
        ports: dict[Process, int] = {}
        for start in starters:
            port = free_port()
            ports[start(port)] = port
        planned = len(ports) * (WARMUP_SECONDS + rounds * TURNS_PER_ROUND * (TURN_SECONDS + DRAIN_SECONDS))
        # Only h2load runs for its whole duration, so only its margin costs time.
        seconds = round(planned * 1.25) + (2 if workload.streams else 600)
        loads = [testbed.start_load(server.name, port, seconds) for server, port in ports.items()]

        started, other_before = time.monotonic(), testbed.other_cpu_seconds()
        results = [testbed.run_round(number, list(ports), loads) for number in range(rounds)]
        other_load = (testbed.other_cpu_seconds() - other_before) / (time.monotonic() - started) / 2
        micros = {server.name: list(column) for server, column in zip(ports, zip(*results))}
        medians = ", ".join(f"{name} {median(values):.2f} µs" for name, values in micros.items())
        print(f"  {medians}; other programs {max(other_load, 0):.1%}", file=sys.stderr)
        for load in loads:
            testbed.check_load(load, seconds)
        if other_load > MAX_OTHER_LOAD:
            raise InvalidRun(f"other programs used {other_load:.1%} of the CPU")
        return micros


def result_cells(micros: dict[str, list[float]]) -> list[str]:
    peer = min(micros.keys() & {"nginx", "HAProxy"}, key=lambda name: median(micros[name]))
    ratios = [ours / theirs for ours, theirs in zip(micros["Corelane"], micros[peer])]
    return [
        f"{median(micros['Corelane']):.2f}",
        f"{peer} {median(micros[peer]):.2f}",
        f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        f"{median(micros[NULL_SERVER]):.2f}" if NULL_SERVER in micros else "-",
    ]


def parse_options() -> argparse.Namespace:
    epilog = "workloads:\n" + "\n".join(f"  {name:11}{workload.label}" for name, workload in WORKLOADS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help="default: all, in about two minutes")
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="rounds of each workload (default: 5)")
    parser.add_argument("--shards", type=int, default=1, metavar="N", help="Corelane's shards on core 0 (default: 1)")
    options = parser.parse_args()
    if unknown := [name for name in options.workloads if name not in WORKLOADS]:
        parser.error(f"unknown workload {unknown[0]}; choose from {', '.join(WORKLOADS)}")
    if options.rounds < 1 or options.shards < 1:
        parser.error("--rounds and --shards must be at least 1")
    return options


def main() -> None:
    options = parse_options()
    if not {SERVER_CORE, LOAD_CORE} <= os.sched_getaffinity(0) or not shutil.which("taskset"):
        sys.exit(f"this benchmark needs the cores {SERVER_CORE} and {LOAD_CORE}, and taskset from util-linux")
    os.sched_setaffinity(0, {SERVER_CORE, LOAD_CORE})

    # The backend has 1,000 connections from each proxy.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    programs = find_programs()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _frame: received_signals.append(received))

    rows = [["workload", "Corelane, µs", "better peer, µs", "ratio: median (range)", "null server, µs"], ["---"] * 5]
    invalid = []
    for name in options.workloads or WORKLOADS:
        for attempt in range(1, MAX_ATTEMPTS + 1):
            print(f"{name}, attempt {attempt}", file=sys.stderr)
            try:
                cells = result_cells(measure(programs, WORKLOADS[name], options.rounds, options.shards))
                break
            except (InvalidRun, OSError) as error:
                print(f"  invalid: {error}", file=sys.stderr)
                cells = ["-", "-", f"INVALID: {error}", "-"]
        else:
            invalid.append(name)
        rows.append([WORKLOADS[name].label, *cells])

    print(", ".join(f"{name} {program}" for name, program in programs.items() if name != "openssl"))
    print(f"CPU per request on Linux {os.uname().release}, --rounds {options.rounds} --shards {options.shards}\n")
    print("\n".join(f"| {' | '.join(row)} |" for row in rows))
    if invalid:
        sys.exit(f"invalid workloads: {' '.join(invalid)}")


if __name__ == "__main__":
    main()
