"""What clients do to the shop. Each scenario runs behind Corelane and behind the control."""

import asyncio
import hashlib
import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from http.client import HTTPResponse
from random import Random

from websockets.asyncio.client import ClientConnection, connect

import traffic
import worst_timing
from stacks import HERE, TIMEOUT_SECONDS, Failure, Stack, eventually, expect
from visitor import MULTIPART, Visitor, photo_form

# More than Gunicorn's threads, so that the shop hangs if each of these clients keeps one.
CROWD = 12
WORST_TIMING = {worst_timing.HEADER: "1"}


def ordinary_traffic(stack: Stack) -> None:
    traffic.send(stack, traffic.ORDINARY)


def bodies_without_length(stack: Stack) -> None:
    photo = Random(traffic.SEED).randbytes(2 << 20)
    with Visitor(stack) as ann:
        ann.log_in("ann")
        ann.upload(photo, pieces(photo_form(photo), 50_000))

        response = ann.open("GET /prices.csv")
        expect("the length of a streamed response", response.getheader("Content-Length"), None)
        expect("the price list", response.read(), traffic.PRICE_LIST)


def slow_clients(stack: Stack) -> None:
    """Others are served while uploads and a download stand still, and these then complete."""
    photo = Random(traffic.SEED).randbytes(100_000)
    form = photo_form(photo)
    blocks = 128

    with ExitStack() as clients:
        ann = clients.enter_context(Visitor(stack))
        ann.log_in("ann")
        uploaders = [clients.enter_context(Visitor(stack)) for _ in range(CROWD)]
        for uploader in uploaders:
            uploader.cookies = ann.cookies
            uploader.send("POST /photo", form[:50_000], MULTIPART | {"Content-Length": str(len(form))})
        download = clients.enter_context(Visitor(stack)).open(f"GET /faults/download?blocks={blocks}")

        ann.call("GET /", 200)

        for uploader in uploaders:
            for piece in pieces(form[50_000:], 10_000):
                uploader.connection.send(piece)
                time.sleep(0.005)
            response = uploader.connection.getresponse()
            expect("a slow upload", response.status, 200)
            expect("its photo", json.load(response)["sha256"], hashlib.sha256(photo).hexdigest())

        for number in range(blocks):
            expect(f"block {number} of a slow download", download.read(65536), bytes([number]) * 65536)
            time.sleep(0.005)
        expect("the end of a slow download", download.read(), b"")


def vanishing_clients(stack: Stack) -> None:
    """Clients that leave in an upload, a download or an event stream keep nothing in the backends."""
    for number in range(CROWD):
        reset = number % 2 == 0
        with Visitor(stack) as visitor:
            visitor.send("POST /photo", b"x" * 1000, MULTIPART | {"Content-Length": "100000"})
            visitor.vanish(reset)

            for request in "GET /faults/download?blocks=256", "GET /live/orders":
                with visitor.open(request) as response:
                    expect(request, response.status, 200)
                    response.read(1)
                    visitor.vanish(reset)

    eventually("no event stream is subscribed", lambda: stack.store.pubsub_numsub("orders")[0][1] == 0)
    with Visitor(stack) as visitor:
        visitor.call("GET /", 200)


def event_streams(stack: Stack) -> None:
    """Each stream gets each order, and gets it before the next one is placed."""
    with ExitStack() as clients:
        streams = [clients.enter_context(Visitor(stack)).open("GET /live/orders") for _ in range(CROWD)]
        for stream in streams:
            clients.enter_context(stream)
            expect("the start of an event stream", stream.readline(), b": heartbeat\n")

        bob = clients.enter_context(Visitor(stack))
        bob.log_in("bob")
        for product in traffic.PRICES:
            bob.submit("/cart", product=product)
            bob.submit("/checkout")
            for stream in streams:
                expect("an event", next_event(stream), product)


def websockets(stack: Stack) -> None:
    asyncio.run(chat(stack))


async def chat(stack: Stack) -> None:
    """The library's blocking client would use one TLS session from two threads."""
    url = f"wss://127.0.0.1:{stack.shop.https_port}/live/chat"
    async with AsyncExitStack() as clients:
        members = []
        for _ in range(4):
            opening = connect(url, ssl=stack.tls, proxy=None, open_timeout=TIMEOUT_SECONDS, ping_interval=None)
            member = await clients.enter_async_context(opening)
            members.append(member)
            expect("the first heartbeat", await asyncio.wait_for(member.recv(), TIMEOUT_SECONDS), "")

        for number, sender in enumerate(members):
            text = f"Grüße from {number}"
            await sender.send(text)
            for receiver in members:
                expect("a chat message", await asyncio.wait_for(next_message(receiver), TIMEOUT_SECONDS), text)


def browser(stack: Stack) -> None:
    """Chromium logs in, chats and uploads, over HTTP/2."""
    command = ["node", str(HERE / "browser.mjs"), f"https://127.0.0.1:{stack.shop.https_port}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=4 * TIMEOUT_SECONDS)
    if result.returncode != 0:
        raise Failure(result.stderr)


def backend_restart(stack: Stack) -> None:
    """Clients get errors only while the backends are down, and keep their sessions."""
    with ExitStack() as clients:
        visitors = [clients.enter_context(Visitor(stack)) for _ in range(CROWD)]
        for visitor in visitors:
            visitor.call("GET /", 200)
            visitor.submit("/cart", product="tea")
            visitor.call("POST /live/likes", 200)

        stack.stop_backends()
        try:
            for visitor in visitors:
                # A restart on a busy machine can outlast the proxy's timeout for idle clients.
                visitor.connection.close()
                visitor.call("GET /cart", 502)
                visitor.call("POST /live/likes", 502)
                visitor.call("GET /static/shop.js", 200)
                visitor.connection.close()
        finally:
            stack.start_backends()

        for visitor in visitors:
            visitor.submit("/cart", product="mug")
            visitor.call("POST /live/likes", 200)
            expect("the cart", json.loads(visitor.call("GET /cart", 200)), {"products": ["tea", "mug"]})


def connection_authentication(stack: Stack) -> None:
    """A backend connection that NTLM or Negotiate has authenticated serves no other client."""
    for scheme in "Negotiate", "NTLM":
        request = f"GET /faults/intranet/{scheme}"
        # Each shard has its own pool. With this many connections, Ann and a stranger share a shard.
        for _ in range(12):
            with Visitor(stack) as ann:
                ann.call(request, 401)
                ann.call(request, 200, headers={"Authorization": f"{scheme} YW5u"})
                for _ in range(4):
                    with Visitor(stack) as stranger:
                        stranger.call(request, 401)


def post_after_head(stack: Stack) -> None:
    """Gunicorn sends a body after its response to HEAD."""
    with Visitor(stack) as visitor:
        visitor.call("GET /", 200)
        for _ in range(5):
            visitor.call("HEAD /", 200, headers=WORST_TIMING)
            visitor.submit("/cart", product="tea")


def post_after_204(stack: Stack) -> None:
    """Gunicorn sends a body after a 204."""
    with Visitor(stack) as visitor:
        visitor.call("GET /", 200)
        for _ in range(5):
            visitor.call("GET /faults/no-content", 204, headers=WORST_TIMING)
            visitor.submit("/cart", product="tea")


def post_after_exception(stack: Stack) -> None:
    """Uvicorn closes the connection after a 500."""
    with Visitor(stack) as visitor:
        for _ in range(5):
            visitor.call("GET /live/faults/exception", 500, headers=WORST_TIMING)
            visitor.call("POST /live/likes", 200)


def mixed_traffic(stack: Stack) -> None:
    """The ordinary traffic with the requests of the `post_after` scenarios, at their natural timing."""
    traffic.send(stack, traffic.ORDINARY + traffic.SPOILING)


def login_limit(stack: Stack) -> None:
    with Visitor(stack) as guesser:
        for _ in range(200):
            response = guesser.open("POST /login")
            response.read()
            if response.status == 429:
                guesser.call("GET /static/shop.js", 200)
                return
    raise Failure("200 attempts to log in got no 429")


def pieces(data: bytes, size: int) -> Iterator[bytes]:
    return (data[start : start + size] for start in range(0, len(data), size))


def next_event(stream: HTTPResponse) -> str:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline and (line := stream.readline()):
        if line.startswith(b"data: "):
            return line.removeprefix(b"data: ").decode().strip()
    raise Failure("the event stream has no event")


async def next_message(member: ClientConnection) -> str | bytes:
    while not (message := await member.recv()):
        pass
    return message


# The scenarios share their servers. Those that can spoil pooled connections come late, so that their
# failures do not spread. `login_limit` is last, because it uses up the logins.
ALL = [
    ordinary_traffic,
    bodies_without_length,
    slow_clients,
    vanishing_clients,
    event_streams,
    websockets,
    browser,
    backend_restart,
    connection_authentication,
    post_after_exception,
    post_after_head,
    post_after_204,
    mixed_traffic,
    login_limit,
]
