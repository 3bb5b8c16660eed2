"""A WSGI and an ASGI application without a framework, for the comparison of a converted site."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

BLOCK_BYTES = 65536
Message = dict[str, Any]


def wsgi(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    # Like Django, this sees no body without a length.
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))

    start_response("200 OK", [("Content-Type", "application/octet-stream")])
    if environ["PATH_INFO"] == "/wsgi/download":
        return (bytes([number % 256]) * BLOCK_BYTES for number in range(int(environ["QUERY_STRING"])))
    return [body]


async def asgi(
    scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
) -> None:
    body = b""
    has_more = True
    while has_more:
        message = await receive()
        body += message.get("body", b"")
        has_more = message.get("more_body", False)

    if scope["path"] == "/asgi/exception":
        raise RuntimeError("a deliberate exception")

    await send({"type": "http.response.start", "status": 200})
    if scope["path"] == "/asgi/events":
        await send({"type": "http.response.body", "body": b"data: first\n\n", "more_body": True})
        await receive()
    else:
        await send({"type": "http.response.body", "body": body})
