"""Turns a race between a backend and a proxy's connection pool into a certain outcome.

Gunicorn sends a stray body, and Uvicorn closes a connection, a moment after the response. That harms
the next request only if the proxy reuses the connection within that moment. For a request with the
header below, the backend makes the moment last until the proxy has decided.
"""

import select

HEADER = "X-Worst-Timing"
# Only ends the wait for a proxy that neither reuses nor closes the connection.
TIMEOUT_MS = 120_000


def wait_for_proxy(descriptor: int) -> None:
    """Returns when the proxy has sent its next request on the connection, or closed it."""
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    poller.poll(TIMEOUT_MS)
