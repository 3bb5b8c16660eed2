"""Makes calls to a node's peer port, and prints a line for each: its status code and its body.

Usage: peer_port.py role TOKEN@ADDRESS CALL...   calls with the token of a sidecar or a worker
       peer_port.py node ADDRESS [CERT KEY]      makes a call that is only for nodes
"""

import json
import socket
import ssl
import struct
import sys

LIGHT_MEMBER_PREFACE = b"CL\x80\x01"
HELLO = 0
CONFIG_SERVICE = 1
# The body of a sidecar's first poll. Calls of other roles must fail before their body is read.
FIRST_POLL = {"instance": None, "wanted": "all", "version": {"revision": 0, "mesh": 0}, "checksum": 0}


def connect(address: str, preface: bytes, certificate: list[str]) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if certificate:
        context.load_cert_chain(certificate[0], certificate[1])

    host, port = address.rsplit(":", 1)
    plain = socket.create_connection((host, int(port)), timeout=60)
    plain.sendall(preface)
    return context.wrap_socket(plain)


def call(stream: ssl.SSLSocket, head: list[int], request: object) -> str:
    body = json.dumps(request).encode()
    stream.sendall(struct.pack("<I", len(body)) + bytes(head) + body)

    reader = stream.makefile("rb")
    length, status = struct.unpack("<IB", reader.read(5))
    return f"{status} {reader.read(length).decode(errors='replace')}"


def call_with_role(join: str, codes: list[str]) -> None:
    token, addresses = join.split("@")
    stream = connect(addresses.split(",")[0], LIGHT_MEMBER_PREFACE, [])
    greeting = call(stream, [HELLO], {"token": token, "instance": 1})
    assert greeting.startswith("0 "), greeting

    for code in codes:
        print(call(stream, [int(code)], FIRST_POLL))


def call_as_node(address: str, certificate: list[str]) -> None:
    stream = connect(address, b"", certificate)
    try:
        print(call(stream, [CONFIG_SERVICE, 0], None))
    except (ssl.SSLError, ConnectionError, struct.error):
        # In TLS 1.3, the server rejects a certificate after the client has finished its handshake.
        print("closed")


if sys.argv[1] == "role":
    call_with_role(sys.argv[2], sys.argv[3:])
else:
    call_as_node(sys.argv[2], sys.argv[3:])
