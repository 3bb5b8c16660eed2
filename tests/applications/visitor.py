"""A client of the shop that keeps its connection and its cookies, and never retries."""

import hashlib
import json
import socket
import struct
from collections.abc import Iterable, Mapping
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from http.cookies import SimpleCookie
from typing import Self
from urllib.parse import urlencode

from stacks import TIMEOUT_SECONDS, Failure, Stack, expect

Body = bytes | Iterable[bytes] | None
BOUNDARY = "e1d5c0a97f3b4268"
MULTIPART = {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}"}


class Visitor:
    def __init__(self, stack: Stack) -> None:
        port = stack.shop.https_port
        self.origin = f"https://127.0.0.1:{port}"
        self.connection = HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS, context=stack.tls)
        self.cookies = SimpleCookie()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.connection.close()

    def send(self, request: str, body: Body = None, headers: Mapping[str, str] = {}) -> None:
        """Sends a request such as "GET /". An iterable body is chunked, unless `headers` has a length."""
        method, target = request.split()
        fields = {"Origin": self.origin, **headers}
        if self.cookies:
            fields["Cookie"] = "; ".join(f"{name}={cookie.value}" for name, cookie in self.cookies.items())
        if "csrftoken" in self.cookies:
            fields["X-CSRFToken"] = self.cookies["csrftoken"].value
        self.connection.request(method, target, body, fields)

    def open(self, request: str, body: Body = None, headers: Mapping[str, str] = {}) -> HTTPResponse:
        """Sends a request, and reads only the response head."""
        self.send(request, body, headers)
        response = self.connection.getresponse()
        for cookie in response.headers.get_all("Set-Cookie", []):
            self.cookies.load(cookie)
        return response

    def call(self, request: str, status: int, body: Body = None, headers: Mapping[str, str] = {}) -> bytes:
        """Sends a request, checks the status, and returns the response body."""
        try:
            response = self.open(request, body, headers)
            content = response.read()
        except (OSError, HTTPException) as error:
            raise Failure(f"{request}: {error!r}") from error

        expect(request, response.status, status)
        return content

    def submit(self, target: str, **form: str) -> None:
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        self.call(f"POST {target}", 302, urlencode(form).encode(), headers)

    def log_in(self, user: str) -> None:
        self.call("GET /login", 200)
        self.submit("/login", username=user, password="corelane")

    def upload(self, photo: bytes, body: Body, headers: Mapping[str, str] = {}) -> None:
        """Sends `body`, which is `photo_form(photo)` in any framing, and checks what Django has received."""
        stored = json.loads(self.call("POST /photo", 200, body, MULTIPART | dict(headers)))
        expect("the uploaded photo", stored, {"bytes": len(photo), "sha256": hashlib.sha256(photo).hexdigest()})

    def vanish(self, reset: bool) -> None:
        """Drops the connection without a TLS alert, with a TCP reset or a FIN."""
        if reset and self.connection.sock:
            self.connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()


def photo_form(photo: bytes) -> bytes:
    head = f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="photo"; filename="photo.jpg"\r\n\r\n'
    return head.encode() + photo + f"\r\n--{BOUNDARY}--\r\n".encode()
