#!/usr/bin/env python3
"""Measures the Lua filter, FastCGI, the spool, the start with many TLS sites, and the Enqueue filter.

It needs release builds of corelane and corelane-bench in PATH, and two idle cores. Servers run on
core 0, and the load and the backends on the last core.

The exit status is 1 if a part could not be measured, and 2 if a measurement was not valid.
"""

import argparse
import json
import os
import re
import resource
import shlex
import shutil
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

Document = dict[str, object]

INVALID = 2
START_TIMEOUT_SECONDS = 30
SEARCH_PATH = os.pathsep.join(
    [os.environ.get("PATH", ""), str(Path.home() / ".cache/corelane/peers/bin"), "/usr/sbin"]
)
CORELANE = (
    "corelane serve --cpus 0 --http 127.0.0.1:{port} --resp 127.0.0.1:0 --admin off --cluster off --durability none"
)
NULL_BACKEND = "{bench} floor http --port {port}"

LARGE_BODY_BYTES = 100_000_000
SLOW_BODY_BYTES = 5_000_000
SLOW_CLIENTS = 1_000
TLS_SITES = 2_000

# A job holds 64 MiB of tasks by default.
TASKS = 40_000
TASK_BODY = "x" * 1_000
BATCH = 100

# One process, so that its CPU time is that of one core. Words in capitals are replaced.
NGINX_CONFIG = """
MODULES
daemon off; master_process off; user root; pid {dir}/nginx-{port}.pid; error_log stderr warn;
events { worker_connections 4096; }
http {
    access_log off; keepalive_requests 1000000000; sendfile on; tcp_nopush on; client_max_body_size 0;
    client_body_temp_path {dir}/body-{port}; proxy_temp_path {dir}/proxy-{port};
    fastcgi_temp_path {dir}/fastcgi; uwsgi_temp_path {dir}/uwsgi; scgi_temp_path {dir}/scgi;
    UPSTREAM
    server { listen 127.0.0.1:{port} backlog=2048; root ROOT; SERVER }
}
"""
NGINX_UPSTREAM = "upstream backend { server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }"
NGINX_PROXY = 'proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";'
# `mirror` reads the whole body first. `return` alone would respond before it.
NGINX_ORIGIN = """
    location = /upload { mirror /discard; empty_gif; error_page 405 =200 /empty; }
    location = /discard { internal; return 204; }
"""
NGINX_PHP = """
    location ~ \\.php$ {
        try_files $uri =404;
        fastcgi_pass 127.0.0.1:{php};
        fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;
        fastcgi_param SCRIPT_NAME $fastcgi_script_name;
        fastcgi_param DOCUMENT_ROOT $document_root;
        fastcgi_param DOCUMENT_URI $document_uri;
        fastcgi_param REQUEST_METHOD $request_method;
        fastcgi_param REQUEST_URI $request_uri;
        fastcgi_param REQUEST_SCHEME $scheme;
        fastcgi_param QUERY_STRING $query_string;
        fastcgi_param CONTENT_TYPE $content_type;
        fastcgi_param CONTENT_LENGTH $content_length;
        fastcgi_param GATEWAY_INTERFACE CGI/1.1;
        fastcgi_param SERVER_PROTOCOL $server_protocol;
        fastcgi_param SERVER_NAME $server_name;
        fastcgi_param SERVER_ADDR $server_addr;
        fastcgi_param SERVER_PORT $server_port;
        fastcgi_param REMOTE_ADDR $remote_addr;
        fastcgi_param REMOTE_PORT $remote_port;
    }
"""
PHP_FPM_CONFIG = """
[global]
error_log = {dir}/php-fpm.log
[www]
listen = 127.0.0.1:{port}
pm = static
pm.max_children = 32
"""

# Both scripts store the key at their first request, so that all later ones are hits.
LUA_HEADER = "req.set_header('X-Tenant', 'shop')"
LUA_GET = """
local tenant = redis.call('GET', 'tenant')
if not tenant then tenant = 'shop' redis.call('SET', 'tenant', tenant) end
req.set_header('X-Tenant', tenant)
"""
NGINX_LUA_GET = """
    access_by_lua_block {
        local cache = ngx.socket.tcp()
        assert(cache:connect("unix:{dir}/valkey-{port}.sock"))
        assert(cache:send("*2\\r\\n$3\\r\\nGET\\r\\n$6\\r\\ntenant\\r\\n"))
        local tenant = "shop"
        if assert(cache:receive()) == "$-1" then
            assert(cache:send("SET tenant shop\\r\\n"))
            assert(cache:receive())
        else
            tenant = assert(cache:receive())
        end
        cache:setkeepalive(0, 64)
        ngx.req.set_header("X-Tenant", tenant)
    }
"""
# Both are children of the shell, so that `compare` adds up their CPU time.
NGINX_WITH_VALKEY = """
socket={dir}/valkey-{port}.sock
"$1" --port 0 --unixsocket "$socket" --save '' --appendonly no &
cache=$!
until [ -S "$socket" ]; do kill -0 "$cache" || exit 1; sleep 0.01; done
shift
"$@" &
proxy=$!
trap 'kill "$cache" "$proxy"; wait' TERM
wait
"""


class PartError(Exception):
    """A part cannot be measured."""


def find_program(*names: str) -> str:
    for name in names:
        if path := shutil.which(name, path=SEARCH_PATH):
            return path
    raise PartError(f"{' or '.join(names)} is not installed")


def free_port() -> int:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])


def fetch(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=10) as response:
        return str(response.read().decode())


def metric(metrics: str, name: str) -> float:
    """The sum of all series of a metric."""
    values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", metrics, re.MULTILINE)
    return sum(float(value) for value in values)


def route(rule: Document) -> Document:
    return {
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": "bench"},
        "spec": {"rules": [rule]},
    }


@contextmanager
def running(command: Sequence[str], ready_url: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server on core 0, from when `ready_url` responds until the end of the block."""
    with log.open("w") as output:
        process = subprocess.Popen(["taskset", "-c", "0", *command], stdout=output, stderr=output)

    try:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while True:
            try:
                fetch(ready_url)
                break
            except OSError:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise PartError(f"{command[0]} did not start: {log.read_text()[-500:]}") from None
                time.sleep(0.05)

        yield process
    finally:
        process.kill()
        process.wait()


@dataclass
class Node:
    pid: int
    http_port: int
    admin_url: str
    token: str


@dataclass
class Bench:
    """The settings and the temporary files of one run of this script."""

    folder: Path
    options: argparse.Namespace
    is_valid: bool = True

    @property
    def site(self) -> Path:
        return self.folder / "site"

    def template(self, name: str, content: str) -> str:
        """Writes a file, and returns the word that makes `compare` fill in its placeholders."""
        (self.folder / name).write_text(content)
        return f"{{file:{self.folder / name}}}"

    def nginx_program(self) -> str:
        return str(self.options.nginx or find_program("nginx"))

    def nginx_config(self, server: str, modules: Sequence[str] = ()) -> str:
        config = NGINX_CONFIG.replace("UPSTREAM", NGINX_UPSTREAM if "http://backend" in server else "")
        config = config.replace("SERVER }", server + " }")
        config = config.replace("root ROOT;", f"root {self.site};")
        return config.replace("MODULES", "".join(f"load_module {module};" for module in modules), 1)

    def nginx(self, name: str, server: str) -> str:
        """The command of an nginx with these directives in its server block."""
        config = self.template(f"{name}.conf", self.nginx_config(server))
        return f"{shlex.quote(self.nginx_program())} -e stderr -c {config}"

    def compare(self, title: str, servers: dict[str, str], helpers: dict[str, str], load: Sequence[str]) -> None:
        """Prints the CPU time of each server over that of the first. `load` begins with a path."""
        print(f"\n## {title}", flush=True)

        command = ["corelane-bench", "compare", f"http://127.0.0.1:{{port}}{load[0]}", *load[1:]]
        command += ["--closed", "--cpu-only", "--no-calls", f"--rounds={self.options.rounds}"]
        command += [f"--server={name}={server}" for name, server in servers.items()]
        command += [f"--helper={name}={helper}" for name, helper in helpers.items()]
        for name in ("within", "repeats", "warmup", "duration", "turn"):
            if value := getattr(self.options, name):
                command.append(f"--{name}={value}")

        status = subprocess.run(command, check=False).returncode
        if status not in (0, INVALID):
            raise PartError(f"corelane-bench exited with {status}")
        self.is_valid &= status == 0

    def load(self, arguments: Sequence[str]) -> Any:
        """Sends POST requests in a closed loop, and returns the JSON report."""
        path = self.folder / "report.json"
        command = ["corelane-bench", "run", *arguments, "--closed", "--method=POST", f"--json={path}"]

        done = subprocess.run(command, check=False, capture_output=True, text=True)
        if done.returncode not in (0, INVALID):
            raise PartError(done.stderr.strip())

        report = json.loads(path.read_text())
        if report["error_rate"] > 0:
            raise PartError(f"requests failed: {report['wrong']}, {report['unanswered']} unanswered")
        if not report["valid"]:
            print(f"INVALID: {report['objections']}")
            self.is_valid = False
        return report

    @contextmanager
    def node(self, flags: Sequence[str]) -> Iterator[Node]:
        """Runs a node with one shard and a new data directory."""
        http_port = free_port()
        admin = f"127.0.0.1:{free_port()}"

        with tempfile.TemporaryDirectory(dir=self.folder) as data:
            command = ["corelane", "serve", "--shards=1", "--cluster=off", "--resp=127.0.0.1:0"]
            command += [f"--http=127.0.0.1:{http_port}", f"--admin={admin}", f"--data-dir={data}", *flags]

            with running(command, f"http://{admin}/readyz/sync", self.folder / "node.log") as process:
                token = (Path(data) / "admin.token").read_text().strip()
                yield Node(process.pid, http_port, f"http://{admin}", token)


def corelane_with_script(bench: Bench, name: str, script: Document) -> str:
    rule: Document = {
        "filters": [{"type": "Lua", "lua": script}],
        "backendRefs": [{"url": "http://127.0.0.1:{backend}"}],
    }
    return f"{CORELANE} --config {bench.template(f'{name}.json', json.dumps([route(rule)]))}"


def lua(bench: Bench) -> None:
    """scripts with one header, and with one GET, beside a plain route"""
    servers = {
        "plain": CORELANE + " --proxy http://127.0.0.1:{backend}",
        "header": corelane_with_script(bench, "header", {"request": LUA_HEADER}),
        "get": corelane_with_script(bench, "get", {"user": "default", "request": LUA_GET}),
    }
    bench.compare("Lua, beside a plain route", servers, {"backend": NULL_BACKEND}, ["/", "-c", "64"])


def lua_nginx(bench: Bench) -> None:
    """the script with one GET, beside Debian's nginx and libnginx-mod-http-lua with Valkey"""
    modules = [f"/usr/lib/nginx/modules/{name}_module.so" for name in ("ndk_http", "ngx_http_lua")]
    if not all(Path(module).exists() for module in modules):
        raise PartError("libnginx-mod-http-lua is not installed")

    config = bench.nginx_config(f"location / {{ {NGINX_LUA_GET} {NGINX_PROXY} }}", modules)
    script = bench.template("both.sh", NGINX_WITH_VALKEY)
    valkey = shlex.quote(find_program("valkey-server"))

    # The modules only fit the nginx of the same distribution.
    servers = {
        "nginx+valkey": f"sh {script} {valkey} /usr/sbin/nginx -e stderr -c {bench.template('lua.conf', config)}",
        "corelane": corelane_with_script(bench, "get", {"user": "default", "request": LUA_GET}),
    }
    bench.compare("Lua with one GET", servers, {"backend": NULL_BACKEND}, ["/", "-c", "64"])


def fastcgi(bench: Bench) -> None:
    """a PHP script that prints one line, beside nginx"""
    (bench.site / "index.php").write_text('<?php echo "hello\\n";')

    program = find_program("php-fpm", *(f"php-fpm8.{minor}" for minor in range(5, -1, -1)))
    config = bench.template("php-fpm.conf", PHP_FPM_CONFIG)
    helpers = {"php": f"{shlex.quote(program)} --nodaemonize --allow-to-run-as-root --fpm-config {config}"}

    servers = {
        "nginx": bench.nginx("php", NGINX_PHP),
        "corelane": f"{CORELANE} --proxy php://{bench.site} --php 127.0.0.1:{{php}}",
    }
    bench.compare("PHP that prints one line", servers, helpers, ["/index.php", "-c", "16", "--status", "200"])


def spool(bench: Bench) -> None:
    """buffered downloads and uploads of 100 MB, beside nginx"""
    body = bench.site / "large"
    body.write_bytes(os.urandom(LARGE_BODY_BYTES))

    helpers = {"backend": bench.nginx("origin", NGINX_ORIGIN)}
    servers = {
        "nginx": bench.nginx("buffering", f"location / {{ {NGINX_PROXY} }}"),
        "corelane": CORELANE + " --buffer --spool-dir {dir} --proxy http://127.0.0.1:{backend}",
    }
    load = ["-c", "2", "--timeout", "60s"]

    # A download reaches the disk only as far as the backend is faster than the client.
    bench.compare("download of 100 MB", servers, helpers, ["/large", *load])
    bench.compare("upload of 100 MB", servers, helpers, ["/upload", "--method=POST", f"--body=@{body}", *load])


def spool_memory(bench: Bench) -> None:
    """the memory for 1,000 stalled downloads of 5 MB; needs 6 GB in $TMPDIR and 16,000 open files"""
    print(f"\n## {SLOW_CLIENTS} stalled downloads of 5 MB", flush=True)
    (bench.site / "slow").write_bytes(os.urandom(SLOW_BODY_BYTES))

    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    origin_port = free_port()
    origin_url = f"http://127.0.0.1:{origin_port}"
    config = bench.folder / "slow.conf"
    config.write_text(bench.nginx_config("").replace("{port}", str(origin_port)).replace("{dir}", str(bench.folder)))

    with ExitStack() as stack:
        origin = [bench.nginx_program(), "-e", "stderr", "-c", str(config)]
        stack.enter_context(running(origin, f"{origin_url}/empty", bench.folder / "origin.log"))
        node = stack.enter_context(bench.node(["--buffer", f"--proxy={origin_url}"]))

        clients = [stack.enter_context(start_download(node.http_port)) for _ in range(SLOW_CLIENTS)]
        metrics = wait_for_full_spool(node)
        if metric(metrics, "corelane_http_spool_limited_bodies_total") > 0:
            raise PartError("the spool has reached a limit, so it does not hold the whole bodies")

        for client in clients:
            response = HTTPResponse(client)
            response.begin()
            if len(response.read()) != SLOW_BODY_BYTES:
                raise PartError(f"a download with status {response.status} is not complete")

        status = Path(f"/proc/{node.pid}/status").read_text()

    peak_bytes = 1024 * int(status.split("VmHWM:")[1].split()[0])
    spooled_bytes = metric(metrics, "corelane_http_spool_bytes")
    print(f"{peak_bytes / 1e6:.0f} MB of resident memory at most, with {spooled_bytes / 1e6:.0f} MB in the spool")


def start_download(port: int) -> socket.socket:
    client = socket.socket()
    client.settimeout(60)
    # A small buffer leaves the body in the proxy.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)

    client.connect(("127.0.0.1", port))
    client.sendall(b"GET /slow HTTP/1.1\r\nHost: bench\r\n\r\n")
    return client


def wait_for_full_spool(node: Node) -> str:
    """Returns the node's metrics once the spool has stopped growing."""
    previous = 0.0

    for _ in range(60):
        time.sleep(2)
        metrics = fetch(f"{node.admin_url}/metrics")
        spooled = metric(metrics, "corelane_http_spool_bytes")
        if 0 < spooled <= previous:
            return metrics
        previous = spooled

    raise PartError(f"the spool did not settle; it has {previous:.0f} bytes")


def tls_sites(bench: Bench) -> None:
    """the start with 2,000 TLS sites that have their own files, beside nginx"""
    print(f"\n## start with {TLS_SITES} TLS sites", flush=True)

    make = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout key -out crt"
    names = ["-addext", "subjectAltName=DNS:*.a.test,DNS:*.b.test"]
    subprocess.run([find_program("openssl"), *make.split(), *names], cwd=bench.folder, check=True, capture_output=True)

    port = free_port()
    servers = "server_names_hash_max_size 65536;"
    for site in range(TLS_SITES):
        certificate = shutil.copy(bench.folder / "crt", bench.folder / f"{site}.crt")
        key = shutil.copy(bench.folder / "key", bench.folder / f"{site}.key")
        servers += f"server {{ listen 127.0.0.1:{port} ssl; server_name s{site}.a.test s{site}.b.test;"
        servers += f" ssl_certificate {certificate}; ssl_certificate_key {key}; return 204; }}\n"

    source = bench.folder / "sites.conf"
    source.write_text(f"daemon off; master_process off; pid sites.pid; events {{}} http {{ access_log off; {servers} }}")
    converted = subprocess.run(["corelane", "convert", "nginx", str(source)], check=True, capture_output=True)
    config = bench.folder / "sites.yaml"
    config.write_bytes(converted.stdout)

    commands = {
        "nginx": [bench.nginx_program(), "-e", "stderr", "-p", str(bench.folder), "-c", str(source)],
        "corelane": [*CORELANE.format(port=free_port()).split(), f"--config={config}"],
    }
    ratios = []
    for round_number in range(bench.options.rounds):
        order = sorted(commands, reverse=round_number % 2 == 1)
        seconds = {name: time_until_last_site(commands[name], port) for name in order}

        print(f"nginx {seconds['nginx']:.2f} s, Corelane {seconds['corelane']:.2f} s")
        ratios.append(seconds["corelane"] / seconds["nginx"])

    print(f"Corelane's time over nginx's: {median_and_range(ratios)}")


def time_until_last_site(command: Sequence[str], port: int) -> float:
    """Starts a server on core 0, and returns the seconds until its last TLS site has responded."""
    host = f"s{TLS_SITES - 1}.b.test"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    started = time.monotonic()
    process = subprocess.Popen(["taskset", "-c", "0", *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        while process.poll() is None and time.monotonic() < started + START_TIMEOUT_SECONDS:
            with suppress(OSError), socket.create_connection(("127.0.0.1", port), START_TIMEOUT_SECONDS) as plain:
                with context.wrap_socket(plain, server_hostname=host) as client:
                    client.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                    if client.recv(4_096).startswith(b"HTTP/1.1 204"):
                        return time.monotonic() - started
            time.sleep(0.01)

        raise PartError(f"{command[0]} did not serve {host}")
    finally:
        process.kill()
        process.wait()


def enqueue(bench: Bench) -> None:
    """tasks of 1 KB through the Enqueue filter, beside batches of 100 through the jobs API"""
    print("\n## Enqueue on one node, without workers", flush=True)

    job: Document = {
        "apiVersion": "corelane.dev/v1",
        "kind": "ScheduledJob",
        "metadata": {"name": "events"},
        "spec": {"command": {"argv": ["true"]}},
    }
    config = bench.folder / "enqueue.json"
    config.write_text(json.dumps([job, route({"filters": [{"type": "Enqueue", "enqueue": {"job": "events"}}]})]))

    # Each run has a new node, so that no job is full.
    def through_filter() -> Any:
        with bench.node([f"--config={config}"]) as node:
            url = f"http://127.0.0.1:{node.http_port}/"
            return bench.load([url, "-c", "64", "-n", str(TASKS), "--status=202", f"--body={TASK_BODY}"])

    def through_api(batch: int, requests: int, connections: int) -> Any:
        body = bench.folder / "batch.json"
        body.write_text(json.dumps({"enqueue": {"job": "events", "tasks": [{"body": TASK_BODY}] * batch}}))

        with bench.node([f"--config={config}"]) as node:
            headers = ["-H", f"Authorization: Bearer {node.token}", "-H", "Content-Type: application/json"]
            load = ["-c", str(connections), "-n", str(requests), f"--body=@{body}"]
            return bench.load([f"{node.admin_url}/api/v1/jobs", *headers, *load])

    rate_ratios = []
    p99_commits = []
    for round_number in range(bench.options.rounds):
        # Every second round reverses the order, which cancels drift in the machine's speed.
        if round_number % 2 == 0:
            filtered = through_filter()
            batched = through_api(BATCH, TASKS // BATCH, 4)
        else:
            batched = through_api(BATCH, TASKS // BATCH, 4)
            filtered = through_filter()
        commit_us = through_api(1, 500, 1)["latency"]["p50_us"]

        filter_rate = filtered["requests_per_second"]
        api_rate = BATCH * batched["requests_per_second"]
        p99_us = filtered["latency"]["p99_us"]
        print(f"filter {filter_rate:.0f}/s, API {api_rate:.0f}/s, p99 {p99_us:.0f} us, commit {commit_us:.0f} us")

        rate_ratios.append(filter_rate / api_rate)
        p99_commits.append(p99_us / commit_us)

    print(f"the filter's rate over the API's: {median_and_range(rate_ratios)}")
    print(f"the filter's p99 over the median time of a single task: {median_and_range(p99_commits)}")


def median_and_range(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f}, with a range of {min(values):.2f} to {max(values):.2f}"


PARTS: dict[str, Callable[[Bench], None]] = {
    "lua": lua,
    "lua-nginx": lua_nginx,
    "fastcgi": fastcgi,
    "spool": spool,
    "spool-memory": spool_memory,
    "tls-sites": tls_sites,
    "enqueue": enqueue,
}


def parse_options() -> argparse.Namespace:
    parts = "\n".join(f"  {name:<14}{part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"parts:\n{parts}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--rounds", type=int, default=10, help="runs of each server; default: 10")
    parser.add_argument("--within", metavar="PERCENT", help="as in `corelane-bench compare`")
    parser.add_argument("--repeats", metavar="N", help="as in `corelane-bench compare`")
    parser.add_argument("--warmup", metavar="TIME", help="as in `corelane-bench compare`")
    parser.add_argument("--turn", metavar="TIME", help="as in `corelane-bench compare`; the bodies of `spool` are too long for it")
    parser.add_argument("--duration", metavar="TIME", default="4s", help="of each run; default: 4s")
    parser.add_argument("--nginx", metavar="PROGRAM", help="default: the first in PATH, or of `./test setup peers`")

    options = parser.parse_args()
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"unknown part {unknown[0]}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def main() -> int:
    options = parse_options()
    has_failed = False

    with tempfile.TemporaryDirectory(prefix="corelane-features-") as folder:
        bench = Bench(Path(folder), options)
        bench.site.mkdir()
        (bench.site / "empty").touch()

        for name in options.parts or PARTS:
            try:
                PARTS[name](bench)
            except (PartError, OSError, HTTPException, subprocess.CalledProcessError) as error:
                print(f"{name} was not measured: {error}", file=sys.stderr)
                has_failed = True

    if has_failed:
        return 1
    return 0 if bench.is_valid else INVALID


if __name__ == "__main__":
    sys.exit(main())
