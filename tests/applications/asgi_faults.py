"""The shop's Starlette application, with a view that raises an exception.

Starlette then sends a 500 and raises the exception again, and Uvicorn closes the connection without
having announced that.
"""

import asyncio
from typing import Any, cast

from shop.live import app
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

import worst_timing


async def exception(request: Request) -> Response:
    raise RuntimeError("a deliberate exception")


app.add_route("/live/faults/exception", exception)


async def application(scope: Scope, receive: Receive, send: Send) -> None:
    try:
        await app(scope, receive, send)
    except RuntimeError:
        if worst_timing.HEADER in Headers(scope=scope):
            # ASGI hides the connection, but `send` is a method of Uvicorn's request.
            await delay_close(cast(Any, send).__self__.transport)
        raise


async def delay_close(transport: asyncio.Transport) -> None:
    if transport.is_closing():
        return

    transport.pause_reading()
    with transport.get_extra_info("socket").dup() as connection:
        await asyncio.to_thread(worst_timing.wait_for_proxy, connection.fileno())
