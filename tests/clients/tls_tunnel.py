"""Speaks TLS on the socket of standard input, and plain text on the socket of standard output.

Unlike `openssl s_client`, it passes on all that the server has sent although a write has failed.
"""

import select
import socket
import ssl
from contextlib import suppress

CHUNK_BYTES = 1 << 16


def main() -> None:
    server = socket.socket(fileno=0)
    client = socket.socket(fileno=1)
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    tls = context.wrap_bio(incoming, outgoing)

    sources = [server]
    while True:
        with suppress(ssl.SSLWantReadError):
            if client not in sources:
                tls.do_handshake()
                sources.append(client)
            while replies := tls.read(CHUNK_BYTES):
                client.sendall(replies)
            return

        with suppress(OSError):
            server.sendall(outgoing.read())

        source = select.select(sources, [], [])[0][0]
        if not (data := source.recv(CHUNK_BYTES)):
            return
        if source is server:
            incoming.write(data)
        else:
            tls.write(data)


with suppress(ConnectionError, ssl.SSLZeroReturnError):
    main()
