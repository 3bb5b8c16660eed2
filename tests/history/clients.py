"""Clients of each node, which run throughout. They survive errors, and record whether they work."""

import asyncio
import logging
import socket
import ssl
import time
from collections import deque
from http.client import HTTPSConnection
from threading import Event, Thread

from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

import traffic
from deployment import Deployment, retry
from processes import REQUEST_SECONDS, UNAVAILABLE, Node
from stacks import expect

# A client works after this many successful steps in a row.
STREAK = 4
# Keys of each writer. A key is overwritten after more than ten minutes, so each write gets checked.
LEDGER_KEYS = 2000


class DataLoss(Exception):
    """An acknowledged write or task is gone."""


class Client(Thread):
    """Repeats `step` until it is stopped."""

    pause_seconds: float

    def __init__(self, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.stopped = Event()
        self.recent_successes: deque[float] = deque(maxlen=STREAK)
        self.success_count = 0
        self.error_count = 0
        self.last_error = "no response"

    def step(self) -> None:
        raise NotImplementedError

    def run(self) -> None:
        while not self.stopped.wait(self.pause_seconds):
            began = time.monotonic()
            try:
                self.step()
            except (*UNAVAILABLE, WebSocketException) as error:
                self.recent_successes.clear()
                self.error_count += 1
                self.last_error = repr(error)
                logging.info("%s: %s", self.name, self.last_error)
            else:
                self.recent_successes.append(began)
                self.success_count += 1

    def works_since(self, moment: float) -> bool:
        successes = self.recent_successes.copy()
        return len(successes) == STREAK and successes[0] >= moment


class Writer(Client):
    """Writes rising numbers to a ring of keys, and keys that expire after two days."""

    pause_seconds = 0.33

    def __init__(self, node: Node) -> None:
        super().__init__(f"the writer of {node.name}")
        self.node = node
        self.store = node.redis()
        self.number = 0
        self.acknowledged: dict[str, int] = {}

    def run(self) -> None:
        with self.node.machine.entered():
            super().run()

    def step(self) -> None:
        self.number += 1
        key = f"ledger:{self.node.name}:{self.number % LEDGER_KEYS}"
        self.store.set(key, self.number)
        self.acknowledged[key] = self.number

        self.store.set(f"draft:{self.node.name}:{self.number}", bytes(1000), ex=2 * 86400)

    def check(self, node: Node) -> None:
        """Reads all acknowledged writes through `node`."""
        expected = self.acknowledged.copy()
        with node.machine.entered(), node.redis() as store:
            values = retry(lambda: store.mget(list(expected)))

        lost = [key for key, value in zip(expected, values) if int(value or 0) < expected[key]]
        if lost:
            raise DataLoss(f"{node.name} lacks {len(lost)} acknowledged writes, such as {lost[0]} = {expected[lost[0]]}")


class GatewayConnection(HTTPSConnection):
    """A connection to the current address of a node, under the name in the shop's certificate."""

    def __init__(self, deployment: Deployment, node: Node) -> None:
        super().__init__("127.0.0.1", deployment.shop.https_port, context=deployment.stack.tls)
        self.machine = node.machine
        self.tls: ssl.SSLContext = deployment.stack.tls

    def open_socket(self) -> socket.socket:
        return socket.create_connection((self.machine.address, self.port), REQUEST_SECONDS)

    def connect(self) -> None:
        self.sock = self.tls.wrap_socket(self.open_socket(), server_hostname=self.host)


class Customer(traffic.Shopper):
    """A shopper of one node, who also orders, chats and follows the orders."""

    def __init__(self, deployment: Deployment, node: Node) -> None:
        super().__init__(deployment.stack, deployment.nodes.index(node))
        self.gateway = GatewayConnection(deployment, node)
        self.connection = self.gateway

    def check_out(self) -> None:
        if self.user:
            self.submit("/checkout")
            self.cart.clear()

    def chat(self) -> None:
        asyncio.run(asyncio.wait_for(self.send_greeting(), REQUEST_SECONDS))

    async def send_greeting(self) -> None:
        """The library's blocking client would use one TLS session from two threads."""
        url = f"wss://127.0.0.1:{self.gateway.port}/live/chat"
        async with connect(url, sock=self.gateway.open_socket(), ssl=self.gateway.tls, close_timeout=1) as member:
            await member.recv()
            await member.send("hello")
            # Empty messages are heartbeats.
            while not (message := await member.recv()):
                pass
        expect("a chat message", message, "hello")

    def follow_orders(self) -> None:
        with self.open("GET /live/orders") as events:
            expect("an event stream", events.status, 200)
            events.readline()
            self.reconnect()


# The deliberate exceptions are left out, because `status` would report them as a problem.
STEPS = [
    *(step for step in traffic.ORDINARY if step is not traffic.Shopper.crash_django),
    Customer.head,
    Customer.get_no_content,
    Customer.check_out,
    Customer.chat,
    Customer.follow_orders,
]


class Browser(Client):
    """Runs the steps of a customer. After an error the cart is uncertain, so it is emptied."""

    pause_seconds = 0.7

    def __init__(self, deployment: Deployment, node: Node) -> None:
        super().__init__(f"the visitor of {node.name}")
        self.customer = Customer(deployment, node)
        self.is_certain = False

    def step(self) -> None:
        if not self.is_certain:
            self.resume()

        self.is_certain = False
        self.customer.random.choice(STEPS)(self.customer)
        self.is_certain = True

    def resume(self) -> None:
        customer = self.customer
        customer.connection.close()
        page = customer.call("GET /", 200)
        if customer.user and b"Log in" in page:
            customer.log_in(customer.user)
        customer.empty_cart()
        customer.view_home()


def fetch_status(deployment: Deployment, node: Node, target: str) -> int:
    connection = GatewayConnection(deployment, node)
    try:
        connection.request("GET", target)
        return connection.getresponse().status
    finally:
        connection.close()
