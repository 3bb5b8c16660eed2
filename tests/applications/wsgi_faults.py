"""The shop's Django application, with views that misbehave as real applications do."""

import socket
from collections.abc import Iterable, Iterator
from weakref import WeakKeyDictionary
from wsgiref.types import StartResponse, WSGIEnvironment

from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import include, path

import worst_timing

WORST_TIMING = "HTTP_" + worst_timing.HEADER.upper().replace("-", "_")
django = get_wsgi_application()
connection_users: WeakKeyDictionary[socket.socket, str] = WeakKeyDictionary()


def exception(request: HttpRequest) -> HttpResponse:
    raise RuntimeError("a deliberate exception")


def no_content(request: HttpRequest) -> HttpResponse:
    """A common mistake. Gunicorn 23 sends this body."""
    return JsonResponse({"deleted": True}, status=204)


def download(request: HttpRequest) -> StreamingHttpResponse:
    """Streams the requested number of blocks of 64 KiB. Each is filled with its number."""
    count = int(request.GET["blocks"])
    return StreamingHttpResponse(bytes([number % 256]) * 65536 for number in range(count))


def intranet(request: HttpRequest, scheme: str) -> HttpResponse:
    """Authenticates the connection instead of the request, as NTLM and Negotiate do (RFC 4559)."""
    connection = request.META["gunicorn.socket"]
    if request.headers.get("Authorization", "").startswith(f"{scheme} "):
        connection_users[connection] = "ann"

    if user := connection_users.get(connection):
        return HttpResponse(f"page of {user}")
    return HttpResponse(status=401, headers={"WWW-Authenticate": scheme})


urlpatterns = [
    path("faults/exception", exception),
    path("faults/no-content", no_content),
    path("faults/download", download),
    path("faults/intranet/<scheme>", intranet),
    path("", include("shop.web")),
]


def delay_body(body: Iterable[bytes], connection: socket.socket) -> Iterator[bytes]:
    # Gunicorn sends the response head with the first part, even if that is empty.
    yield b""
    worst_timing.wait_for_proxy(connection.fileno())
    yield from body


def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    response = django(environ, start_response)
    if WORST_TIMING not in environ:
        return response

    body = list(response)
    response.close()
    return delay_body(body, environ["gunicorn.socket"])
