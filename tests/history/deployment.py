"""The shop on four machines.

Visitors reach the Gateway of each node. Its route leads to the sidecar of Gunicorn and Uvicorn. These
reach the replicated cache through their sidecar, and through another one beside each node.
"""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import TypeVar

from run import SOURCE, Shop

from machines import HUB_ADDRESS, SCRATCH, Machine
from processes import UNAVAILABLE, Node, Process, Sidecar
from stacks import TIMEOUT_SECONDS, FaultyShop, Stack

T = TypeVar("T")
Document = dict[str, object]

HANDLER_PORT = 9000
# The job whose tasks always fail, so that failed tasks pile up. The steps of the clock do not age them.
BOUNCING_JOB = "bounce"


class MeshedShop(FaultyShop):
    def environment(self) -> dict[str, str]:
        """To outlast failovers, the Redis client has its default timeouts, and replaces broken connections."""
        url = Shop.environment(self)["REDIS_URL"]
        return super().environment() | {"REDIS_URL": f"{url}?retry_on_timeout=yes"}


def retry(action: Callable[[], T]) -> T:
    """Repeats an idempotent action, since a busy machine can cause an election at any time."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(*UNAVAILABLE):
            return action()
        time.sleep(1)
    return action()


def document(kind: str, name: str, spec: object) -> Document:
    version = {"Service": "v1", "HTTPRoute": "gateway.networking.k8s.io/v1"}.get(kind, "corelane.dev/v1")
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def http_job(name: str, retries: int = 20) -> Document:
    request = {"method": "POST", "url": f"http://{HUB_ADDRESS}:{HANDLER_PORT}/{name}"}
    policy = {"limit": retries, "backoff": "1s", "maxBackoff": "5s"}
    return document("ScheduledJob", name, {"http": request, "timeout": "10s", "retries": policy, "maxActiveRuns": 32})


class Deployment:
    def __init__(self, binary: Path, logs: Path, random: Random) -> None:
        self.binary = binary
        self.logs = logs

        self.shop_machine = Machine("shop", 4)
        with self.shop_machine.entered():
            self.stack = Stack(SCRATCH / "state", MeshedShop)
        self.shop = self.stack.shop
        self.shop.configure()

        shard_counts = random.sample([1, 2, 4], 3)
        self.nodes = [self.create_node(number, shards) for number, shards in enumerate(shard_counts, 1)]
        self.sidecars: list[Sidecar] = []
        self.machines = [self.shop_machine, *(node.machine for node in self.nodes)]

        # A restart hides a leak. So one node, like the sidecars, keeps its process after the first upgrade.
        self.veteran = random.choice(self.nodes)
        self.slow_node = random.choice(self.nodes)
        self.slow_node.machine.limit_link()
        for machine in self.machines:
            machine.narrow_local_ports()

    @property
    def processes(self) -> list[Process]:
        return [*self.nodes, *self.sidecars]

    @property
    def restartable_nodes(self) -> list[Node]:
        return [node for node in self.nodes if node is not self.veteran]

    def create_node(self, number: int, shards: int) -> Node:
        machine = Machine(f"node{number}", number)
        flags = [f"--shards={shards}", f"--allow-path={self.shop.state}", f"--allow-path={SOURCE}"]
        return Node(machine, self.binary, self.logs / f"{machine.name}.log", self.shop, flags)

    def start(self) -> None:
        first, *others = self.nodes
        first.start()
        token = retry(lambda: first.cli("cluster token -q"))
        for node in others:
            node.start(f"--join={token}")

        # The default backlog would take days to fill.
        keyspace = {"cluster": {"replicas": 2}, "settings": {"repl-backlog-size": "1mb"}}
        self.apply(first, [document("Keyspace", "default", keyspace)])
        self.start_sidecars()
        with self.shop_machine.entered():
            self.stack.start_backends()

        retry(lambda: first.cli("apply -f -", self.shop_documents()))
        self.apply(first, [http_job("receipt"), http_job(BOUNCING_JOB, retries=0)])

    def start_sidecars(self) -> None:
        shop = self.shop
        for node in self.nodes:
            flags = [self.join_flag("cache"), f"--port={shop.resp_port}"]
            self.add_sidecar(f"{node.name}-sidecar", node.machine, flags)

        ports = [f"--port=80:{shop.web_port}/http", f"--port=81:{shop.live_port}/http"]
        flags = [self.join_flag("shop"), *ports, f"--upstream={shop.resp_port}=cache"]
        self.add_sidecar("shop-sidecar", self.shop_machine, flags)

    def add_sidecar(self, name: str, machine: Machine, flags: list[str]) -> None:
        sidecar = Sidecar(name, machine, self.binary, self.logs / f"{name}.log", flags)
        sidecar.start()
        self.sidecars.append(sidecar)

    def join_flag(self, service: str) -> str:
        token = retry(lambda: self.veteran.cli(f"cluster token --service {service} --valid 3000d -q"))
        return f"--join={token}"

    def shop_documents(self) -> str:
        """The shop's own configuration, with its backends behind their sidecar."""
        text = (self.shop.state / "corelane.yaml").read_text()
        for local_port, service_port in (self.shop.web_port, 80), (self.shop.live_port, 81):
            text = text.replace(f"url: 'http://127.0.0.1:{local_port}'", f"name: shop, port: {service_port}")
        return text

    def apply(self, node: Node, documents: list[Document]) -> None:
        files = [{"name": "history.json", "text": json.dumps(documents)}]
        retry(lambda: node.api("apply", {"files": files, "dryRun": False}))

    def problems(self) -> list[str]:
        """The problems in the `status` of any node, except for the deliberate failures of tasks."""
        found = set()
        for node in self.nodes:
            try:
                problems = node.api("status?problems=true").get("problems") or []
            except UNAVAILABLE as error:
                found.add(f"{node.name} has no status: {error}")
                continue
            found |= {"{kind}: {subject}: {cause}".format(**it) for it in problems if BOUNCING_JOB not in it["subject"]}
        return sorted(found)
