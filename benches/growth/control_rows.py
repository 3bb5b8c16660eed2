"""Populations of the scheduler and the mesh. Only the node's CPU time counts, not that of its members."""

import subprocess
from itertools import cycle

from clients import Backend, expect, get
from node import Document, Node, Population, document

TASKS_PER_REQUEST = 1000


def jobs(node: Node, size: int) -> Population:
    backend = node.backend()
    node.start([http_job(f"job-{number}", backend, schedule="@every 100d") for number in range(size)])
    node.wait_for(lambda: bool(node.api("jobs?limit=1")["jobs"]))

    def run() -> None:
        node.api("jobs", {"run": f"job-{size // 2}"})
        backend.requests.acquire()

    return Population({"run": run})


def waiting_tasks(node: Node, size: int) -> Population:
    """Half of the tasks are delayed. The others are due, and wait for their paused job."""
    backend = node.backend()
    documents = [http_job("mail", backend), http_job("paused", backend)]
    node.start(documents)
    node.wait_for(lambda: bool(node.api("jobs?limit=1")["jobs"]))
    node.api("jobs", {"pause": "paused"})
    enqueue_copies(node, "paused", {"body": "text"}, size // 2)
    enqueue_copies(node, "mail", {"body": "text", "delay": "1d"}, size - size // 2)
    node.restart(documents)

    node.wait_for(lambda: bool(node.api("jobs?limit=1")["jobs"]))
    expect(backend.requests.acquire(blocking=False), False)
    return Population({"task": lambda: run_task(node, "mail", backend)})


def workers(node: Node, size: int) -> Population:
    backend = node.backend()
    start_cluster(node)
    node.apply([http_job("mail", backend, nodeSelector={"role": "mail"})])

    token = join_token(node, "--worker=worker")
    for number in range(size):
        flags = [f"--join={token}", f"--name=worker-{number}", f"--data-dir=worker-{number}", "--label=role=mail"]
        node.spawn(f"worker-{number}.log", ["worker", *flags])

    def connected() -> int:
        return sum("role" in worker["offer"].get("labels", {}) for worker in node.api("jobs/workers")["workers"])

    node.wait_for(lambda: connected() == size)
    return Population({"task": lambda: run_task(node, "mail", backend)})


def sidecars(node: Node, size: int) -> Population:
    """Each sidecar has its own Service, and calls the next one."""
    backend = node.backend()
    start_cluster(node)
    for number in range(size):
        token = join_token(node, f"--service=service-{number}")
        ports = [f"--port=80:{backend.server_port}/http", f"--inbound=127.0.0.1:{node.reserve_port()}", "--admin=off"]
        upstream = f"--upstream={node.reserve_port()}=service-{(number + 1) % size}"
        node.spawn(f"sidecar-{number}.log", ["sidecar", f"--join={token}", *ports, upstream])
    node.wait_for(lambda: sum(it["ready"] for it in node.api("instances")["items"]) == size)

    node.apply([document("HTTPRoute", "mesh", {"rules": [{"backendRefs": [{"name": "service-0", "port": 80}]}]})])
    client = node.http()
    node.wait_for(lambda: get(client, "/") == b"")
    attempts = cycle([2, 3])

    def change_policy() -> None:
        spec = {"targetRefs": [{"kind": "Service", "name": "service-1"}], "retry": {"attempts": next(attempts)}}
        node.apply([document("TrafficPolicy", "retries", spec)])

    return Population({"request": lambda: get(client, "/"), "change one policy": change_policy})


def http_job(name: str, backend: Backend, **spec: object) -> Document:
    return document("ScheduledJob", name, {"http": {"url": f"http://127.0.0.1:{backend.server_port}/"}, **spec})


def enqueue_copies(node: Node, job: str, task: dict[str, str], copies: int) -> None:
    for start in range(0, copies, TASKS_PER_REQUEST):
        node.api("jobs", {"enqueue": {"job": job, "tasks": [task] * min(TASKS_PER_REQUEST, copies - start)}})


def run_task(node: Node, job: str, backend: Backend) -> None:
    enqueue_copies(node, job, {}, 1)
    backend.requests.acquire()


def start_cluster(node: Node) -> None:
    node.start(flags=[f"--peer=127.0.0.1:{node.reserve_port()}"])


def join_token(node: Node, role: str) -> str:
    command = [node.binary, "cluster", "token", "-q", role, f"--server=127.0.0.1:{node.admin_port}"]
    tokens: list[str] = []

    def create() -> bool:
        # Hundreds of starting processes can delay the node so much that it is briefly no leader.
        tokens.extend(subprocess.run(command, capture_output=True, text=True).stdout.split())
        return bool(tokens)

    node.wait_for(create)
    return tokens[0]


ROWS = [jobs, waiting_tasks]
PROCESS_ROWS = [workers, sidecars]
