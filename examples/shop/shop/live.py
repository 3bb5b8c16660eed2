"""Long-lived connections: Starlette, served by Uvicorn. Messages travel over Corelane's pub/sub."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress

from redis.asyncio import Redis
from redis.maint_notifications import MaintNotificationsConfig
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

# Shorter than the 60 s for which Corelane lets a backend be silent.
HEARTBEAT_SECONDS = 15
store = Redis.from_url(
    os.environ["REDIS_URL"],
    decode_responses=True,
    max_connections=1000,
    # If these notifications are enabled, the pool hands out connections that a restart has closed.
    maint_notifications_config=MaintNotificationsConfig(enabled=False),
)


async def messages(channel: str) -> AsyncIterator[str | None]:
    """Yields the messages of a channel, and None once subscribed and after each silence."""
    async with store.pubsub() as subscription:
        await subscription.subscribe(channel)
        while True:
            message = await subscription.get_message(timeout=HEARTBEAT_SECONDS)
            yield message["data"] if message and message["type"] == "message" else None


async def orders(request: Request) -> StreamingResponse:
    events = (f"data: {order}\n\n" if order else ": heartbeat\n\n" async for order in messages("orders"))
    return StreamingResponse(events, media_type="text/event-stream")


async def chat(socket: WebSocket) -> None:
    async def forward() -> None:
        # An empty message is the heartbeat.
        with suppress(WebSocketDisconnect):
            async for text in messages("chat"):
                await socket.send_text(text or "")

    await socket.accept()

    # If the subscription fails, the group closes the WebSocket, so that the browser reconnects.
    async with asyncio.TaskGroup() as tasks:
        forwarding = tasks.create_task(forward())
        async for text in socket.iter_text():
            await store.publish("chat", text[:200])
        forwarding.cancel()


async def like(request: Request) -> JSONResponse:
    return JSONResponse({"likes": await store.incr("likes")})


app = Starlette(
    routes=[
        Route("/live/orders", orders),
        Route("/live/likes", like, methods=["POST"]),
        WebSocketRoute("/live/chat", chat),
    ]
)
