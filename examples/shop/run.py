#!/usr/bin/env python3
"""Installs the shop's packages, and runs Corelane, Gunicorn and Uvicorn until Ctrl-C."""

import argparse
import fcntl
import hashlib
import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from string import Template

SOURCE = Path(__file__).resolve().parent
START_SECONDS = 120
STOP_SECONDS = 10
REDIS_PORT = 6379
CREATE_USERS = """
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate", verbosity=0)
for name in "ann", "bob":
    if not User.objects.filter(username=name).exists():
        User.objects.create_user(name, password="corelane")
"""


@dataclass
class Shop:
    """The files, ports and command lines of one installation."""

    state: Path
    https_port: int
    resp_port: int
    admin_port: int
    web_port: int
    live_port: int

    @property
    def python(self) -> str:
        return str(self.state / "venv/bin/python")

    def environment(self) -> dict[str, str]:
        return {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "PYTHONPATH": str(SOURCE),
            "REDIS_URL": f"redis://127.0.0.1:{self.resp_port}",
            "SHOP_STATE": str(self.state),
        }

    def prepare(self) -> None:
        """Creates the folders, secrets and users that do not exist yet."""
        for folder in "photos", "outbox", "reports":
            (self.state / folder).mkdir(exist_ok=True)

        if not has_content(self.state / "secret-key"):
            (self.state / "secret-key").write_text(secrets.token_hex())
        if not has_content(self.state / "tls.crt"):
            openssl = (
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=shop"
                " -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout tls.key -out tls.crt"
            )
            subprocess.run(openssl.split(), cwd=self.state, check=True, capture_output=True)

        create_users = [self.python, "-m", "django", "shell", "-v", "0", "-c", CREATE_USERS]
        subprocess.run(create_users, env=os.environ | self.environment(), check=True)

    def write_variables(self) -> None:
        """Writes the file with which a shell can start the servers by hand."""
        lines = [f"export {name}={shlex.quote(value)}" for name, value in self.environment().items()]
        lines.append(f'export PATH={shlex.quote(str(self.state / "venv/bin"))}:"$PATH"')
        (self.state / "shop.env").write_text("\n".join(lines) + "\n")

    def configure(self) -> None:
        """Writes Corelane's configuration, and a token that can only enqueue mail."""
        values = {
            "https_port": self.https_port,
            "web_port": self.web_port,
            "live_port": self.live_port,
            "certificate": str(self.state / "tls.crt"),
            "key": str(self.state / "tls.key"),
            "public": str(SOURCE / "public"),
            "python": self.python,
            "jobs": str(SOURCE / "shop/jobs.py"),
            "job_environment": self.environment(),
        }
        # JSON is valid YAML, whatever characters a path has.
        quoted = {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}
        template = Template((SOURCE / "corelane.yaml").read_text())
        (self.state / "corelane.yaml").write_text(template.safe_substitute(quoted))

        token = secrets.token_hex()
        digest = hashlib.sha256(token.encode()).hexdigest()
        (self.state / "access").write_text(f"newsletter enqueue:mail sha256:{digest}\n")
        api = {"url": f"http://127.0.0.1:{self.admin_port}", "token": token}
        (self.state / "tasks-api.json").write_text(json.dumps(api))

    def corelane(self, program: str) -> list[str]:
        files = [f"--config={self.state}/corelane.yaml", f"--data-dir={self.state}/data"]
        admin = [f"--admin=127.0.0.1:{self.admin_port}", f"--admin-access={self.state}/access"]
        ports = [f"--resp=127.0.0.1:{self.resp_port}", "--cluster=off", "--http=off"]
        # With the default durability, a crash can lose an order that the shop has confirmed.
        return [program, *files, *admin, *ports, "--durability=always", "--worker", "--drain-timeout=2s"]

    # Both servers keep idle connections longer than Corelane's 60 s, so that neither closes one
    # while a request is on its way.
    def gunicorn(self, app: str = "shop.wsgi") -> list[str]:
        options = [f"--bind=127.0.0.1:{self.web_port}", "--threads=8", "--keep-alive=75"]
        return [self.python, "-m", "gunicorn", *options, app]

    def uvicorn(self, app: str = "shop.live:app") -> list[str]:
        options = [f"--port={self.live_port}", "--timeout-keep-alive=75", "--timeout-graceful-shutdown=2"]
        return [self.python, "-m", "uvicorn", *options, "--no-access-log", app]


def has_content(file: Path) -> bool:
    """A write to a full disk leaves an empty file, which counts as missing."""
    return file.exists() and file.stat().st_size > 0


def install(state: Path) -> None:
    """Installs the pinned packages into `state`, unless they are there."""
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    wanted = SOURCE / "requirements.txt"
    installed = state / "venv/requirements.txt"
    if installed.exists() and installed.read_text() == wanted.read_text():
        return

    print(f"Installing packages into {state}", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", state / "venv"], check=True)
    subprocess.run([state / "venv/bin/python", "-m", "pip", "install", "-q", "-r", wanted], check=True)
    shutil.copy(wanted, installed)


@contextmanager
def lock(state: Path) -> Iterator[None]:
    """Keeps a second start from overwriting the files of the running shop."""
    with (state / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise OSError(f"the shop in {state} is already running; --state chooses another folder") from error
        yield


@contextmanager
def reserve_port(port: int = 0) -> Iterator[int]:
    """Binds a port without listening, so that the kernel hands it to no other program."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind(("127.0.0.1", port))
        except (OSError, OverflowError) as error:
            raise OSError(f"cannot use port {port}: {error}") from error
        yield holder.getsockname()[1]


@contextmanager
def serve(command: Sequence[str], port: int, env: Mapping[str, str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a server and waits for its port. Afterwards, ends it and its children."""
    with log.open("a") as output:
        log_start = output.tell()
        server = subprocess.Popen(
            command, env={**os.environ, **env}, stdout=output, stderr=output, start_new_session=True
        )
    try:
        deadline = time.monotonic() + START_SECONDS
        while not is_listening(port):
            if server.poll() is not None or time.monotonic() > deadline:
                messages = log.read_bytes()[log_start:].decode(errors="replace")
                raise OSError(f"{log.stem} did not start:\n{messages[-2000:]}")
            time.sleep(0.05)
        yield server
    finally:
        if server.poll() is not None:
            stop_successor(server)
        server.terminate()
        with suppress(subprocess.TimeoutExpired):
            server.wait(STOP_SECONDS)
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def stop_successor(server: subprocess.Popen[bytes]) -> None:
    """After `corelane upgrade`, another process of the server's group runs in its place."""
    deadline = time.monotonic() + STOP_SECONDS
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGTERM)
        while time.monotonic() < deadline:
            time.sleep(0.05)
            os.killpg(server.pid, 0)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def stop(number: int, frame: object) -> None:
    # A second Ctrl-C must not interrupt the clean-up.
    signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--port", type=int, default=8443, help="HTTPS port; 0 takes a free one")
    parser.add_argument("--resp-port", type=int, default=0, help="Corelane's Redis port")
    parser.add_argument("--admin-port", type=int, default=9901, help="Corelane's admin port")
    parser.add_argument("--corelane", default="corelane", help="the program")
    parser.add_argument("--state", type=Path, default=SOURCE / ".state", help="folder for packages, data and logs")
    parser.add_argument("--install-only", action="store_true", help="install the packages, and exit")
    parser.add_argument("--prepare", action="store_true", help="also create the users and shop.env, and exit")
    args = parser.parse_args()

    state = args.state.resolve()
    install(state)
    if args.install_only:
        return
    if args.prepare:
        shop = Shop(state, args.port, args.resp_port or REDIS_PORT, args.admin_port, web_port=0, live_port=0)
        shop.prepare()
        shop.write_variables()
        return

    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, stop)
    with lock(state), ExitStack() as stack:
        ports = [stack.enter_context(reserve_port(port)) for port in (args.port, args.resp_port, args.admin_port, 0, 0)]
        if len(set(ports)) < len(ports):
            parser.error("--port, --resp-port and --admin-port must differ")

        shop = Shop(state, *ports)
        shop.prepare()
        shop.configure()

        servers = {}
        for name, command, port in [
            ("corelane", shop.corelane(args.corelane), shop.https_port),
            ("gunicorn", shop.gunicorn(), shop.web_port),
            ("uvicorn", shop.uvicorn(), shop.live_port),
        ]:
            servers[name] = stack.enter_context(serve(command, port, shop.environment(), state / f"{name}.log"))

        print(f"Console: http://127.0.0.1:{shop.admin_port}/ui/\nRedis:   127.0.0.1:{shop.resp_port}")
        print(f"Shop:    https://127.0.0.1:{shop.https_port}/ (ann or bob, password corelane)", flush=True)
        while True:
            time.sleep(0.5)
            for name, server in servers.items():
                # An upgrade replaces Corelane's process.
                if server.poll() is not None and not (name == "corelane" and is_listening(shop.admin_port)):
                    sys.exit(f"{name} has exited; see {state / name}.log")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as failure:
        sys.exit(str(failure))
