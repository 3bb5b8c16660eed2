"""aioquic as an HTTP/3 client.

Usage: aioquic_client.py PORT CA_FILE [uploads]

With `uploads`, it pauses in the middle of uploads until it reads a line, and finishes them from other addresses.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

from aioquic.asyncio import QuicConnectionProtocol, connect
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import DataReceived, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamReset

CONNECTIONS = 8
TIMEOUT = 120
H3_FRAME_UNEXPECTED = 0x105

port = int(sys.argv[1])


@dataclass
class Response:
    headers: dict[bytes, bytes] = field(default_factory=dict)
    body: bytearray = field(default_factory=bytearray)
    error: int | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Client(QuicConnectionProtocol):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.http = H3Connection(self._quic)
        self.responses: dict[int, Response] = {}

    def quic_event_received(self, event: QuicEvent) -> None:
        if isinstance(event, ConnectionTerminated):
            for stream in self.responses:
                self.end(stream, event.error_code)
        elif isinstance(event, StreamReset):
            self.end(event.stream_id, event.error_code)

        for part in self.http.handle_event(event):
            if isinstance(part, HeadersReceived):
                self.responses[part.stream_id].headers.update(part.headers)
            elif isinstance(part, DataReceived):
                self.responses[part.stream_id].body += part.data
            else:
                continue
            if part.stream_ended:
                self.end(part.stream_id, None)

    def end(self, stream: int, error: int | None) -> None:
        response = self.responses[stream]
        if not response.ended.is_set():
            response.error = error
            response.ended.set()

    def open_stream(self) -> int:
        stream = self._quic.get_next_available_stream_id()
        self.responses[stream] = Response()
        return stream

    def begin(self, method: bytes, path: bytes) -> int:
        stream = self.open_stream()
        headers = [
            (b":method", method),
            (b":scheme", b"https"),
            (b":authority", b"localhost"),
            (b":path", path),
            (b"te", b"trailers"),
        ]
        self.http.send_headers(stream, headers, end_stream=method == b"GET")
        self.transmit()
        return stream

    def upload(self, stream: int, data: bytes, is_last: bool) -> None:
        self.http.send_data(stream, data, end_stream=is_last)
        self.transmit()

    def send_data_before_headers(self) -> int:
        stream = self.open_stream()
        self._quic.send_stream_data(stream, b"\x00\x01x")
        self.transmit()
        return stream

    async def move(self, ip: str) -> None:
        """Continues on a new socket, as after a change of the NAT's mapping."""
        earlier = self._transport
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=(ip, 0))

        assert earlier
        earlier.close()

    async def response(self, stream: int) -> Response:
        await self.responses[stream].ended.wait()
        return self.responses[stream]

    async def success(self, stream: int) -> Response:
        response = await self.response(stream)
        assert response.error is None, response.error
        assert response.headers[b":status"] == b"200", response.headers
        return response


@contextlib.asynccontextmanager
async def open_connection() -> AsyncIterator[Client]:
    configuration = QuicConfiguration(alpn_protocols=H3_ALPN, server_name="localhost")
    configuration.load_verify_locations(sys.argv[2])
    async with connect(
        "127.0.0.1", port, configuration=configuration, create_protocol=Client
    ) as client:
        assert isinstance(client, Client)
        yield client


async def requests() -> None:
    async with open_connection() as client:
        lengths = [0, 100, 20_000, 300_000]
        streams = [client.begin(b"GET", b"/bytes/%d" % length) for length in lengths]
        for stream, length in zip(streams, lengths, strict=True):
            assert len((await client.success(stream)).body) == length

        client.change_connection_id()
        response = await client.success(client.begin(b"GET", b"/trailers/100"))
        assert response.headers[b"x-sum"] == b"42", response.headers

        body = os.urandom(700_000)
        stream = client.begin(b"POST", b"/echo")
        client.upload(stream, body, is_last=True)
        assert (await client.success(stream)).body == body

        response = await client.response(client.send_data_before_headers())
        assert response.error == H3_FRAME_UNEXPECTED, response.error


async def uploads() -> None:
    # This many bytes earn the longest pause of an upload.
    half = os.urandom(40_000)

    async with contextlib.AsyncExitStack() as stack:
        streams = []
        for _ in range(CONNECTIONS):
            client = await stack.enter_async_context(open_connection())
            stream = client.begin(b"POST", b"/echo")
            client.upload(stream, half, is_last=False)
            await client.ping()
            streams.append((client, stream))

        print("paused", flush=True)
        await asyncio.to_thread(sys.stdin.readline)

        for client, stream in streams:
            await client.move("127.0.0.2")
            client.upload(stream, half, is_last=True)
        for client, stream in streams:
            assert (await client.success(stream)).body == 2 * half
            # All connections then wait for their end at the same time.
            client.close()


asyncio.run(asyncio.wait_for(uploads() if sys.argv[3:] else requests(), TIMEOUT))
