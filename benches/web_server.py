#!/usr/bin/env python3
"""Measures the proxy's CPU time with real populations of files, responses, routes, keys and tokens.

The servers of a row start once on core 0, get each request of the population, and then take the
load in interleaved rounds. The load and the backends run on the last core. The CPU time includes
the opening of the load's connections.

It needs release builds of corelane and corelane-bench in PATH, openssl, `./test setup peers`,
1 GB each in $TMPDIR and /dev/shm, and 20,000 open files.

The exit status is 1 if a row could not be measured, and 2 if other programs disturbed one.
"""

import argparse
import base64
import hashlib
import json
import math
import os
import random
import re
import resource
import shlex
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path

from charts import WEB_SERVER, Ratio, web_server_row
from features import CORELANE, INVALID, START_TIMEOUT_SECONDS, Document, PartError, find_program, free_port

ZIPF_EXPONENT = 0.99
# A run ends before its time at this many requests a second.
MAX_RATE = 120_000
# The fewest rounds that give a 95 % interval.
MIN_ROUNDS = 6
MAX_FOREIGN_SHARE = 0.05
LOAD_CORE = max(os.sched_getaffinity(0))

# Sizes in KiB, and how many of 100 files have each.
FILE_SIZES = {1: 25, 4: 25, 12: 25, 40: 15, 100: 8, 400: 2}

BEARER = "--header=Authorization: Bearer {{raw:token}}"
ACCEPT_GZIP = "--header=Accept-Encoding: gzip"

NGINX = """
daemon off; master_process off; user root; pid {dir}/nginx-{port}.pid; error_log stderr warn;
events { worker_connections 16000; }
http {
    access_log off; keepalive_requests 1000000000; sendfile on; tcp_nopush on; root {dir}/site;
    client_body_temp_path {dir}/body; proxy_temp_path {dir}/proxy; fastcgi_temp_path {dir}/fastcgi;
    uwsgi_temp_path {dir}/uwsgi; scgi_temp_path {dir}/scgi; types { application/json json; }
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffer_size 64k; proxy_buffers 8 64k;
    ssl_certificate {dir}/tls.crt; ssl_certificate_key {dir}/tls.key; ssl_protocols TLSv1.3;
"""
NGINX_UPSTREAM = "upstream app { server 127.0.0.1:{backend}; keepalive 2048; keepalive_requests 1000000000; }"
NGINX_PROXY = "location / { proxy_pass http://app; }"
NGINX_GZIP = "gzip on; gzip_types application/json;"
NGINX_LIMIT = "limit_req_zone $http_x_key zone=keys:64m rate=1r/m; limit_req zone=keys burst=100000000 nodelay;"
NGINX_FILE_CACHE = "open_file_cache max=10000; open_file_cache_valid 1s;"
NGINX_ORIGIN = "expires 1h; location /items/ { try_files /1k =404; } location = /v1/traces { return 200; }"

HAPROXY = """
global
    nbthread 1
    maxconn 4000
defaults
    mode http
    http-reuse always
    timeout connect 30s
    timeout client 60s
    timeout server 60s
listen app
    bind 127.0.0.1:{port}
    server app 127.0.0.1:{backend}
"""
HAPROXY_LIMIT = """
    stick-table type string len 16 size 200k expire 1h store http_req_rate(1h)
    http-request track-sc0 req.hdr(x-key)
    http-request deny deny_status 429 if { sc_http_req_rate(0) gt 100000000 }
"""

# The base point and the group order of Ed25519 (RFC 8032 section 5.1).
ED25519_BASE = bytes([0x58] + [0x66] * 31)
ED25519_ORDER = 2**252 + 27742317777372353535851937790883648493


@dataclass
class Server:
    pid: int
    port: int

    def cpu_seconds(self) -> float:
        # The kernel's ID of a process's CPU clock, as from clock_getcpuclockid.
        return time.clock_gettime(~self.pid << 3 | 2)


@dataclass
class Workload:
    """The servers of a row, of which Corelane is the first, and their load."""

    servers: dict[str, Server]
    # The members of the population, most popular first. Each fills in `{{raw:NAME}}` in the request.
    population: Sequence[dict[str, str]] = ({"path": ""},)
    path: str = "/{{raw:path}}"
    is_zipf: bool = True
    connections: int = 64
    flags: Sequence[str] = ()
    scheme: str = "http"
    # Whether each run directly follows a short one, so that no backend connection has expired.
    needs_warm_pool: bool = False
    # The factor of each run's time, for a load that takes long to open its connections.
    time_factor: float = 1


@dataclass
class Lab:
    """The files and the processes of one row."""

    folder: Path
    scale: float
    stack: ExitStack
    # The port of the backend to which servers forward.
    backend: int = 0
    pids: set[int] = field(default_factory=set)

    def population(self, size: int) -> range:
        return range(max(1, round(size * self.scale)))

    def write(self, name: str, content: bytes) -> None:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)

    def start(self, command: str, config: str = "", core: int = 0) -> Server:
        """Runs a command until the row ends. `{config}` in it is a file with `config`."""
        port = free_port()
        config_path = self.folder / f"{port}.json"
        log = self.folder / f"{port}.log"

        def fill_in(text: str) -> str:
            for name, value in {"port": port, "backend": self.backend, "dir": self.folder, "config": config_path}.items():
                text = text.replace(f"{{{name}}}", str(value))
            return text

        config_path.write_text(fill_in(config))
        program, *arguments = map(fill_in, shlex.split(command))
        with log.open("w") as output:
            argv = ["taskset", "-c", str(core), find_program(program), *arguments]
            process = subprocess.Popen(argv, cwd=self.folder, stdout=output, stderr=output)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        self.pids.add(process.pid)

        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
                return Server(process.pid, port)
            time.sleep(0.05)
        raise PartError(f"{program} did not start: {log.read_text()[-500:]}")

    def null_backend(self) -> None:
        self.backend = self.start("corelane-bench floor http --port {port}", core=LOAD_CORE).port

    def origin(self) -> None:
        """Makes an nginx with the site's files the backend."""
        self.write("site/1k", os.urandom(1 << 10))
        self.backend = self.nginx(NGINX_ORIGIN, "open_file_cache max=100;", core=LOAD_CORE).port

    def corelane(self, flags: str = "", documents: Sequence[Document] = ()) -> Server:
        command = CORELANE + " --config {config}" * bool(documents)
        if "--https" in flags:
            command = command.replace("--http 127.0.0.1:{port}", "--http off")
        return self.start(f"{command} {flags}", json.dumps(documents))

    def nginx(self, server: str, http: str = "", listen: str = "", core: int = 0) -> Server:
        config = NGINX + NGINX_UPSTREAM * bool(self.backend) + http
        config += f" server {{ listen 127.0.0.1:{{port}} default_server backlog=4096 {listen}; {server} }} }}"
        return self.start("nginx -e stderr -c {config}", config, core)

    def haproxy(self, lines: str = "") -> Server:
        return self.start("haproxy -db -f {config}", HAPROXY + lines)

    def envoy(self, filters: Sequence[Document], manager: Document | None = None, chain: Document | None = None) -> Server:
        """Starts an Envoy without statistics, with further fields in its connection manager and its filter chain."""

        def address(port: str) -> Document:
            return {"socket_address": {"address": "127.0.0.1", "port_value": port}}

        routes = [{"match": {"prefix": "/"}, "route": {"cluster": "app"}}]
        http = typed(
            "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            stat_prefix="app",
            route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
            http_filters=[*filters, typed("extensions.filters.http.router.v3.Router")],
            **(manager or {"generate_request_id": False}),
        )
        listener = {"address": address("{port}"), "filter_chains": [{"filters": [http], **(chain or {})}]}
        endpoints = [{"lb_endpoints": [{"endpoint": {"address": address("{backend}")}}]}]
        cluster = {"name": "app", "load_assignment": {"cluster_name": "app", "endpoints": endpoints}}

        config = {
            "static_resources": {"listeners": [listener], "clusters": [cluster]},
            "stats_config": {"stats_matcher": {"reject_all": True}},
        }
        return self.start("envoy --concurrency 1 --disable-hot-restart -l error -c {config}", json.dumps(config))


def typed(kind: str, **fields: object) -> Document:
    return {"name": kind, "typed_config": {"@type": f"type.googleapis.com/envoy.{kind}", **fields}}


def members(name: str, values: Iterable[object]) -> list[dict[str, str]]:
    return [{name: str(value)} for value in values]


def route(name: str = "app", prefix: str = "/", **spec: object) -> Document:
    rule = {"matches": [{"path": {"value": prefix}}], "backendRefs": [{"url": "http://127.0.0.1:{backend}"}]}
    kind = {"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute"}
    return {**kind, "metadata": {"name": name}, "spec": {"rules": [rule], **spec}}


def policy(kind: str, **spec: object) -> Document:
    spec["targetRefs"] = [{"kind": "HTTPRoute", "name": "app"}]
    return {"apiVersion": "corelane.dev/v1", "kind": kind, "metadata": {"name": "app"}, "spec": spec}


def limit_policy(key: str) -> Document:
    """A limit that no key reaches, and whose buckets stay in use."""
    limit = {"name": "each", "rate": 1, "period": "1m", "burst": 10_000_000, "key": [key]}
    return policy("RateLimitPolicy", limits=[limit])


def json_text(size: int) -> bytes:
    rows = (f'{{"id":{n},"name":"user {n * 7919 % 10007}","score":{n * n % 997}}}\n' for n in range(size // 20))
    return "".join(rows).encode()[:size]


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def token(subject: str) -> str:
    """A JWT for the Ed25519 key with the secret scalar 1. With the nonce 1, signing needs no library."""
    claims = {"iss": "bench", "sub": subject, "exp": 4_000_000_000, "scope": "read write " * 20}
    signed = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "EdDSA", "kid": "1"}, claims))

    digest = int.from_bytes(hashlib.sha512(2 * ED25519_BASE + signed.encode()).digest(), "little")
    return f"{signed}.{base64url(ED25519_BASE + ((1 + digest) % ED25519_ORDER).to_bytes(32, 'little'))}"


def users(lab: Lab) -> list[dict[str, str]]:
    return members("token", (token(f"u{number}") for number in lab.population(10_000)))


def jwt_checks(lab: Lab, key_server: int) -> tuple[Document, Document]:
    """Writes the key set into the site, and returns Corelane's policy and Envoy's filter."""
    key = {"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "kid": "1", "x": base64url(ED25519_BASE)}
    lab.write("site/keys", json.dumps({"keys": [key]}).encode())

    provider = {"issuer": "bench", "local_jwks": {"filename": "site/keys"}, "jwt_cache_config": {"jwt_cache_size": 20_000}}
    rules = [{"match": {"prefix": "/"}, "requires": {"provider_name": "bench"}}]
    return (
        policy("AuthPolicy", jwt={"issuer": "bench", "jwksUri": f"http://127.0.0.1:{key_server}/keys"}),
        typed("extensions.filters.http.jwt_authn.v3.JwtAuthentication", providers={"bench": provider}, rules=rules),
    )


def static_site(lab: Lab, kibibytes: Sequence[int], is_zipf: bool = False, is_deep: bool = False) -> Workload:
    def directory(number: int) -> str:
        return "/".join(f"{number % 10_000:04}") if is_deep else str(number % 100)

    paths = [f"{directory(number)}/{number}.bin" for number in range(len(kibibytes))]
    for path, size in zip(paths, kibibytes):
        lab.write(f"site/{path}", os.urandom(size << 10))

    # Corelane gives files of the last two seconds further checks.
    os.sync()
    time.sleep(2)

    servers = {"corelane": lab.corelane("--proxy file://{dir}/site"), "nginx": lab.nginx("")}
    servers["nginx with open_file_cache"] = lab.nginx(NGINX_FILE_CACHE)
    return Workload(servers, members("path", paths), is_zipf=is_zipf, connections=32)


def files(lab: Lab) -> Workload:
    """20,000 files of 1 to 400 KiB"""
    sizes = random.Random(1).choices(list(FILE_SIZES), list(FILE_SIZES.values()), k=len(lab.population(20_000)))
    return static_site(lab, sizes, is_zipf=True)


def files_8k(lab: Lab) -> Workload:
    """20,000 files of 8 KiB, uniform"""
    return static_site(lab, [8 for _ in lab.population(20_000)])


def files_deep(lab: Lab) -> Workload:
    """20,000 files of 8 KiB, four directories deep"""
    return static_site(lab, [8 for _ in lab.population(20_000)], is_deep=True)


def file_1k(lab: Lab) -> Workload:
    """a file of 1 KiB"""
    return static_site(lab, [1])


def files_100k(lab: Lab) -> Workload:
    """3,000 files of 100 KiB, uniform"""
    return static_site(lab, [100 for _ in lab.population(3_000)])


def file_1m(lab: Lab) -> Workload:
    """a file of 1 MiB"""
    return static_site(lab, [1_024])


def file_gzip(lab: Lab) -> Workload:
    """a compressible file of 100 KiB"""
    lab.write("site/a.json", json_text(100 << 10))

    servers = {"corelane": lab.corelane("--compress --proxy file://{dir}/site"), "nginx": lab.nginx(NGINX_GZIP)}
    return Workload(servers, path="/a.json", connections=32, flags=[ACCEPT_GZIP])


def caches(lab: Lab, paths: Sequence[str]) -> Workload:
    lab.origin()

    servers = {"corelane": lab.corelane("--proxy-cache --proxy-cache-memory 1gb --proxy http://127.0.0.1:{backend}")}

    # In memory, as Corelane's cache is. The second nginx finds the files that the first has stored.
    folder = lab.stack.enter_context(tempfile.TemporaryDirectory(prefix="corelane-web-", dir="/dev/shm"))
    zone = f"proxy_cache_path {folder} levels=2 use_temp_path=off keys_zone=pages:64m inactive=1h; proxy_cache pages;"
    servers["nginx"] = lab.nginx(NGINX_PROXY, zone)
    servers["nginx with open_file_cache"] = lab.nginx(NGINX_PROXY + NGINX_FILE_CACHE, zone)

    return Workload(servers, members("path", paths))


def cached(lab: Lab) -> Workload:
    """200,000 cached responses of 1 KiB"""
    return caches(lab, [f"items/{number}" for number in lab.population(200_000)])


def cached_1m(lab: Lab) -> Workload:
    """a cached response of 1 MiB"""
    lab.write("site/1m", os.urandom(1 << 20))
    return caches(lab, ["1m"])


def routes(lab: Lab) -> Workload:
    """1,000 routes on 100 hosts"""
    lab.null_backend()
    hosts = [f"site{number}.test" for number in lab.population(100)]
    prefixes = [f"/api/service{number}" for number in range(10)]
    pairs = [(host, prefix) for prefix in prefixes for host in hosts]

    documents = [route(f"r{number}", prefix, hostnames=[host]) for number, (host, prefix) in enumerate(pairs)]
    locations = "".join(NGINX_PROXY.replace("/ ", f"{prefix}/ ") for prefix in prefixes)
    blocks = "".join(f"server {{ listen 127.0.0.1:{{port}}; server_name {host}; {locations} }}" for host in hosts)
    lab.write("routes.map", "".join(f"{host}{prefix}/ app\n" for host, prefix in pairs).encode())

    servers = {"corelane": lab.corelane(documents=documents), "nginx": lab.nginx("return 404;", blocks)}
    servers["HAProxy"] = lab.haproxy("http-request deny unless { base,map_beg({dir}/routes.map) -m found }\n")

    population = [{"host": host, "path": f"{prefix[1:]}/items"} for host, prefix in pairs]
    return Workload(servers, population, flags=["--header=Host: {{raw:host}}"])


def limits(lab: Lab) -> Workload:
    """a rate limit with 100,000 keys"""
    lab.null_backend()

    servers = {
        "corelane": lab.corelane(documents=[route(), limit_policy("header:X-Key")]),
        "nginx": lab.nginx(NGINX_PROXY, NGINX_LIMIT),
        "HAProxy": lab.haproxy(HAPROXY_LIMIT),
    }
    keys = members("key", lab.population(100_000))
    return Workload(servers, keys, path="/", flags=["--header=X-Key: key-{{raw:key}}"])


def tokens(lab: Lab) -> Workload:
    """10,000 JWTs"""
    lab.origin()
    auth_policy, auth_filter = jwt_checks(lab, key_server=lab.backend)
    lab.null_backend()

    servers = {
        "corelane": lab.corelane(documents=[route(), auth_policy]),
        "nginx without JWT": lab.nginx(NGINX_PROXY),
        "Envoy": lab.envoy([auth_filter]),
    }
    return Workload(servers, users(lab), path="/", flags=[BEARER])


def connections(lab: Lab) -> Workload:
    """2,000 connections"""
    lab.null_backend()

    servers = {"corelane": lab.corelane(documents=[route()]), "nginx": lab.nginx(NGINX_PROXY), "HAProxy": lab.haproxy()}
    return Workload(servers, connections=2_000, needs_warm_pool=True, time_factor=2.5)


def burst(lab: Lab) -> Workload:
    """1,600 concurrent requests over HTTP/2"""
    lab.null_backend()

    servers = {"corelane": lab.corelane(documents=[route()]), "nginx": lab.nginx(NGINX_PROXY, listen="http2")}
    return Workload(servers, connections=16, flags=["--http2", "--streams=100"], needs_warm_pool=True, time_factor=2)


def production(lab: Lab) -> Workload:
    """a production route"""
    lab.write("site/a.json", json_text(4 << 10))
    lab.origin()
    auth_policy, auth_filter = jwt_checks(lab, key_server=lab.backend)

    flags = "--https 127.0.0.1:{port} --tls-cert tls.crt --tls-key tls.key --resp-tls off --compress"
    flags += " --access-log corelane.log --otlp http://127.0.0.1:{backend}"
    corelane = lab.corelane(flags, [route(), auth_policy, limit_policy("client.consumer")])

    directives = NGINX_PROXY + NGINX_GZIP + "access_log {dir}/nginx.log combined buffer=64k;"
    nginx = lab.nginx(directives, NGINX_LIMIT.replace("x_key", "authorization"), listen="ssl http2")

    always = {"default_value": {"numerator": 100}}
    bucket = {"max_tokens": 10**6, "tokens_per_fill": 10**6, "fill_interval": "1s"}
    limit = {"stat_prefix": "all", "token_bucket": bucket, "filter_enabled": always, "filter_enforced": always}
    gzip = typed("extensions.compression.gzip.compressor.v3.Gzip", compression_level="BEST_SPEED")
    collector = {"http_uri": {"uri": "http://127.0.0.1:{backend}/v1/traces", "cluster": "app", "timeout": "5s"}}
    certificate = {"certificate_chain": {"filename": "tls.crt"}, "private_key": {"filename": "tls.key"}}
    tls = {"alpn_protocols": ["h2"], "tls_certificates": [certificate]}
    envoy = lab.envoy(
        [
            auth_filter,
            typed("extensions.filters.http.local_ratelimit.v3.LocalRateLimit", **limit),
            typed("extensions.filters.http.compressor.v3.Compressor", compressor_library=gzip),
        ],
        {
            "access_log": [typed("extensions.access_loggers.file.v3.FileAccessLog", path="envoy.log")],
            "tracing": {"provider": typed("config.trace.v3.OpenTelemetryConfig", service_name="app", http_service=collector)},
        },
        {"transport_socket": typed("extensions.transport_sockets.tls.v3.DownstreamTlsContext", common_tls_context=tls)},
    )

    servers = {"corelane": corelane, "nginx without JWT and traces": nginx, "Envoy with one bucket": envoy}
    load = ["--http2", "--streams=4", "--insecure", BEARER, ACCEPT_GZIP]
    return Workload(servers, users(lab), path="/a.json", connections=16, flags=load, scheme="https")


def proxy_gzip(lab: Lab) -> Workload:
    """gzip of a proxied response of 100 KiB"""
    lab.write("site/a.json", json_text(100 << 10))
    lab.origin()

    servers = {"corelane": lab.corelane("--compress", [route()]), "nginx": lab.nginx(NGINX_PROXY + NGINX_GZIP)}
    return Workload(servers, path="/a.json", connections=32, flags=[ACCEPT_GZIP])


def forward_auth(lab: Lab) -> Workload:
    """forward authentication"""
    lab.null_backend()

    corelane = lab.corelane(documents=[route(), policy("AuthPolicy", forward={"url": "http://127.0.0.1:{backend}/"})])
    auth = "auth_request /auth; location = /auth { proxy_pass http://app; proxy_method HEAD; }"
    return Workload({"corelane": corelane, "nginx": lab.nginx(NGINX_PROXY + auth)}, connections=32)


ROWS: dict[str, Callable[[Lab], Workload]] = {
    row.__name__.replace("_", "-"): row
    for row in [files, cached, routes, limits, tokens, connections, production, burst]
    + [files_8k, files_deep, file_1k, files_100k, file_1m, file_gzip, cached_1m, proxy_gzip, forward_auth]
}


def write_requests(lab: Lab, requests: Sequence[dict[str, str]]) -> None:
    lines = [",".join(requests[0]), *(",".join(request.values()) for request in requests)]
    lab.write("requests.csv", "\n".join(lines).encode())


def send(lab: Lab, workload: Workload, name: str, flags: Sequence[str]) -> int:
    """Sends the written requests in a closed loop without a warm-up, and returns their number."""
    origin = f"{workload.scheme}://127.0.0.1:{workload.servers[name].port}"
    command = ["corelane-bench", "run", *workload.flags, f"--connections={workload.connections}", *flags]
    command += ["--closed", "--warmup=0s", "--timeout=30s", "--status=200", "--json=-", f"--cpu={LOAD_CORE}"]
    if len(workload.population) > 1:
        command += [origin + workload.path, "--template", "--data=requests.csv"]
    else:
        command.append(origin + workload.path.replace("{{raw:path}}", workload.population[0]["path"]))

    done = subprocess.run(command, cwd=lab.folder, check=False, capture_output=True, text=True)
    if done.returncode not in (0, INVALID):
        raise PartError(f"{name}: {done.stderr.strip()}")

    report = json.loads(done.stdout)
    if report["error_rate"] > 0:
        raise PartError(f"{name}: requests failed: {report['wrong']}, {report['unanswered']} unanswered")
    return int(report["latency"]["requests"])


def dials() -> int:
    """The TCP connections that this machine has opened."""
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


def foreign_seconds(own_pids: set[int]) -> float:
    """The time that the host has taken, and the CPU time of all other programs."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            is_kernel_thread = fields[1] == "2"
            if int(path.parent.name) not in own_pids and not is_kernel_thread:
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def ratio_of(server: str, own: Sequence[float], other: Sequence[float]) -> Ratio:
    """The median of the rounds' ratios, with the 95 % interval of the sign test."""
    ratios = sorted(round(a / b, 3) for a, b in zip(own, other))

    tails = accumulate(math.comb(len(ratios), below) / 2 ** len(ratios) for below in range(len(ratios)))
    outliers = max(0, sum(tail <= 0.025 for tail in tails) - 1)
    return Ratio(server, statistics.median(ratios), low=ratios[outliers], high=ratios[-1 - outliers])


def measure(lab: Lab, workload: Workload, options: argparse.Namespace) -> Document:
    write_requests(lab, workload.population)
    for name in workload.servers:
        send(lab, workload, name, [f"--count={max(len(workload.population), workload.connections)}"])
    os.sync()

    exponent = ZIPF_EXPONENT if workload.is_zipf else 0
    weights = list(accumulate(rank**-exponent for rank in range(1, len(workload.population) + 1)))
    seconds = options.seconds * workload.time_factor
    max_count = math.ceil(MAX_RATE * seconds)

    own_pids = lab.pids | {os.getpid()}
    foreign = foreign_seconds(own_pids)
    started = time.monotonic()
    times: dict[str, list[float]] = {name: [] for name in workload.servers}
    dial_rates = []

    for number in range(options.rounds):
        write_requests(lab, random.Random(number).choices(workload.population, cum_weights=weights, k=max_count))

        # Every second round reverses the order, which cancels drift in the machine's speed.
        for name in list(workload.servers)[:: -1 if number % 2 else 1]:
            if workload.needs_warm_pool:
                send(lab, workload, name, ["--duration=300ms"])

            cpu = workload.servers[name].cpu_seconds()
            opened = dials() + workload.connections
            count = send(lab, workload, name, [f"--duration={round(seconds * 1e3)}ms", f"--count={max_count}"])

            times[name].append((workload.servers[name].cpu_seconds() - cpu) * 1e6 / count)
            if name == "corelane":
                dial_rates.append((dials() - opened) / count)

    own = times.pop("corelane")
    return {
        "cpu_us": round(statistics.median(own), 1),
        "ratios": [ratio_of(name, own, other)._asdict() for name, other in times.items()],
        "dials": round(statistics.median(dial_rates), 3),
        "foreign_share": round((foreign_seconds(own_pids) - foreign) / (time.monotonic() - started), 3),
    }


def conditions(options: argparse.Namespace) -> str:
    """The programs, the machine and the rounds, as a sentence for the manual."""

    def version(label: str, program: str, flag: str) -> str:
        done = subprocess.run([find_program(program), flag], check=True, capture_output=True, text=True)
        number = re.search(r"\d+\.\d+\.\d+", done.stdout + done.stderr)
        remark = " with `--with-debug`" if "--with-debug" in done.stderr else ""
        return f"{label} {number[0] if number else '?'}{remark}"

    peers = [version("nginx", "nginx", "-V"), version("HAProxy", "haproxy", "-v"), version("Envoy", "envoy", "--version")]
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    machine = f"{models[0] if models else os.uname().machine}, Linux {os.uname().release}"
    return f"{options.write} beside {', '.join(peers)}: {options.rounds} rounds on {machine}."


def store(name: str, row: Document) -> None:
    stored = json.loads(WEB_SERVER.read_text()) if WEB_SERVER.exists() else {}
    stored[name] = row
    WEB_SERVER.write_text(json.dumps({name: stored[name] for name in ROWS if name in stored}, indent=1) + "\n")


def run_row(name: str, options: argparse.Namespace) -> int:
    """Prints a row, and returns its exit status."""
    with tempfile.TemporaryDirectory(prefix="corelane-web-") as folder, ExitStack() as stack:
        make = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout tls.key -out tls.crt"
        subprocess.run([find_program("openssl"), *make.split()], cwd=folder, check=True, capture_output=True)

        lab = Lab(Path(folder), options.scale, stack)
        row: Document = {"workload": ROWS[name].__doc__, **measure(lab, ROWS[name](lab), options)}

    foreign_share = row["foreign_share"]
    assert isinstance(foreign_share, float)

    is_valid = foreign_share <= MAX_FOREIGN_SHARE
    verdict = "VALID" if is_valid else f"INVALID: others used {foreign_share:.0%} of a core"
    print(f"{web_server_row(row)} {row['dials']:.3f} | {verdict} |", flush=True)

    if is_valid and options.write:
        store(name, {**row, "conditions": conditions(options)})
    return 0 if is_valid else INVALID


def parse_options() -> argparse.Namespace:
    rows = [f"  {name:<14}{row.__doc__}" for name, row in ROWS.items()]
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="\n".join(["rows:", *rows]), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="default: all")
    parser.add_argument("--rounds", type=int, default=9, help="runs of each server; default: 9")
    parser.add_argument("--seconds", type=float, default=0.5, help="of each run; default: 0.5")
    parser.add_argument("--scale", type=float, default=1, help="factor of the populations; default: 1")
    parser.add_argument("--write", metavar="BUILD", help="store the valid rows for benches/charts.py, with this name of Corelane's build")

    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]}")
    if min(options.rounds, options.seconds, options.scale) <= 0:
        parser.error("--rounds, --seconds and --scale must be above 0")
    if options.write and (options.rounds < MIN_ROUNDS or options.scale != 1):
        parser.error(f"--write needs the whole populations and at least {MIN_ROUNDS} rounds")
    return options


def main() -> int:
    options = parse_options()
    # Lets each row stop its servers and remove its files.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    print("| workload | CPU us | ratio | dials a request | verdict |\n" + "| --- " * 5 + "|", flush=True)
    statuses = set()
    for name in options.rows or ROWS:
        try:
            statuses.add(run_row(name, options))
        except (PartError, OSError, subprocess.CalledProcessError) as error:
            print(f"{name} was not measured: {error}", file=sys.stderr)
            statuses.add(1)

    return 1 if statuses - {0, INVALID} else max(statuses)


if __name__ == "__main__":
    sys.exit(main())
