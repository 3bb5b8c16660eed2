"""Runs the shop behind Corelane, or behind nginx with Valkey, on free ports."""

import os
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import redis
from run import SOURCE, Shop, reserve_port, serve

HERE = Path(__file__).resolve().parent
VALKEY = Path.home() / ".cache/corelane/valkey/bin/valkey-server"
# Only ends a wait that hangs. No check depends on speed.
TIMEOUT_SECONDS = 90


class Failure(Exception):
    """A client did not get what it should."""


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise Failure(f"{what}: got {actual!r:.200}, expected {expected!r:.200}")


def eventually(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting until {what}")
        time.sleep(0.05)


class FaultyShop(Shop):
    """The shop with the additional views of the tests, and without timeouts that a busy machine reaches."""

    def environment(self) -> dict[str, str]:
        environment = super().environment()
        environment["DJANGO_SETTINGS_MODULE"] = "fault_settings"
        environment["PYTHONPATH"] += f":{HERE}"
        environment["REDIS_URL"] += f"?socket_timeout={TIMEOUT_SECONDS}&socket_connect_timeout={TIMEOUT_SECONDS}"
        environment["GUNICORN_CMD_ARGS"] = "--timeout=0"
        return environment


class Stack(ExitStack):
    """One installation of the shop. Closing it ends all its servers."""

    def __init__(self, state: Path, shop_type: type[FaultyShop] = FaultyShop) -> None:
        super().__init__()
        link_packages(state)
        self.shop = shop_type(state, *(self.enter_context(reserve_port()) for _ in range(5)))
        self.shop.prepare()

        self.tls = ssl.create_default_context(cafile=state / "tls.crt")
        self.store = redis.Redis.from_url(self.shop.environment()["REDIS_URL"])
        self.backends = self.enter_context(ExitStack())

    def start(self, owner: ExitStack, name: str, command: list[str], port: int) -> None:
        owner.enter_context(serve(command, port, self.shop.environment(), self.shop.state / f"{name}.log"))

    def start_backends(self) -> None:
        shop = self.shop
        self.start(self.backends, "gunicorn", shop.gunicorn("wsgi_faults:application"), shop.web_port)
        self.start(self.backends, "uvicorn", shop.uvicorn("asgi_faults:application"), shop.live_port)
        # Gunicorn listens before its worker has loaded Django.
        expect("the login page, without a proxy", local_status(shop.web_port, "/login"), 200)

    def stop_backends(self) -> None:
        self.backends.close()


def link_packages(state: Path) -> None:
    """Creates a state folder with the packages of this interpreter, which `./test setup` has installed."""
    state.mkdir()
    (state / "venv").symlink_to(sys.prefix)


def local_status(port: int, target: str) -> int:
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("GET", target)
        return connection.getresponse().status
    finally:
        connection.close()


def corelane_binary() -> str:
    return os.path.abspath(os.environ["CORELANE_BINARY"])


@contextmanager
def corelane(state: Path) -> Iterator[Stack]:
    with Stack(state) as stack:
        shop = stack.shop
        shop.configure()
        flags = ["--shards=4", "--key-shards=4", f"--worker-timeout={TIMEOUT_SECONDS}s"]
        stack.start(stack, "corelane", shop.corelane(corelane_binary()) + flags, shop.admin_port)
        eventually("Corelane is ready", lambda: local_status(shop.admin_port, "/readyz/sync") == 200)

        stack.start_backends()
        yield stack


@contextmanager
def control(state: Path) -> Iterator[Stack]:
    with Stack(state) as stack:
        shop = stack.shop
        valkey = [str(VALKEY), "--bind", "127.0.0.1", "--port", str(shop.resp_port), "--dir", str(state), "--save", ""]
        stack.start(stack, "valkey", valkey, shop.resp_port)

        text = (HERE / "nginx.conf").read_text()
        for name, value in {**vars(shop), "public": SOURCE / "public"}.items():
            text = text.replace(f"@{name}@", str(value))
        # As root, nginx would give its temporary folders to a user who cannot reach them.
        user = "user root;\n" if os.geteuid() == 0 else ""
        (state / "nginx.conf").write_text(user + text)
        stack.start(stack, "nginx", ["nginx", "-e", "stderr", "-p", str(state), "-c", "nginx.conf"], shop.https_port)

        stack.start_backends()
        yield stack
