"""Tasks: their producers, the handler of HTTP jobs, and the record of those that are still owed."""

import json
import re
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from clients import Client
from deployment import BOUNCING_JOB, HANDLER_PORT
from machines import HUB_ADDRESS
from processes import Node

# Each mail starts a Python program, so most tasks are requests.
TASKS_PER_MAIL = 50


@dataclass
class Task:
    job: str
    id: str
    delay_days: int = 0

    def fields(self) -> dict[str, str]:
        fields = {"id": self.id, "body": json.dumps({"to": self.id, "subject": "Thank you"})}
        if self.delay_days:
            # A simulated day is a little shorter than 24 hours.
            fields["delay"] = f"{24 * self.delay_days - 12}h"
        return fields


@dataclass
class Acknowledgement:
    task: Task
    moment: float
    due_day: int


class TaskRecord:
    def __init__(self, outbox: Path) -> None:
        self.outbox = outbox
        self.today = 0
        self.owed: dict[str, Acknowledgement] = {}
        self.delivered: set[str] = set()
        Thread(target=HandlerServer(self.delivered).serve_forever, daemon=True).start()

    def enqueue(self, node: Node, *tasks: Task) -> None:
        """Enqueues tasks of one job."""
        node.api("jobs", {"enqueue": {"job": tasks[0].job, "tasks": [task.fields() for task in tasks]}})
        for task in tasks:
            self.owed[task.id] = Acknowledgement(task, time.monotonic(), self.today + task.delay_days)

    def overdue(self, moment: float) -> list[Task]:
        """The due tasks that were acknowledged before `moment`, and have not been delivered."""
        for file in self.outbox.iterdir():
            if mail := re.match(r"To: (.+)\n", file.read_text()):
                self.delivered.add(mail[1])
                file.unlink()

        for task_id in self.delivered.intersection(self.owed.copy()):
            del self.owed[task_id]
        return [it.task for it in self.owed.copy().values() if it.moment < moment and it.due_day <= self.today]


class HandlerServer(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, delivered: set[str]) -> None:
        self.delivered = delivered
        super().__init__((HUB_ADDRESS, HANDLER_PORT), Handler)

    def server_bind(self) -> None:
        """Leaves out the base class's lookup of the host name."""
        self.socket.bind(self.server_address)

    def handle_error(self, request: object, client_address: object) -> None:
        """Nodes that crash reset their connections."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: HandlerServer

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.delivered.add(json.loads(body)["to"])

        self.send_response(500 if self.path == f"/{BOUNCING_JOB}" else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Producer(Client):
    pause_seconds = 0.7

    def __init__(self, node: Node, record: TaskRecord) -> None:
        super().__init__(f"the producer of {node.name}")
        self.node = node
        self.record = record
        self.number = 0

    def step(self) -> None:
        self.number += 1
        job = "receipt" if self.number % TASKS_PER_MAIL else "mail"
        self.record.enqueue(self.node, Task(job, f"{self.node.name}-{self.number}"))
