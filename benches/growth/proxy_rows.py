"""Populations of the proxy. Where backends are not the subject, the node responds by itself."""

import shutil
import ssl
import subprocess
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection
from ipaddress import IPv4Address
from itertools import count

from clients import expect, get
from measure import MAX_CALLS
from node import Document, Node, Population, document

RESPOND = {"filters": [{"type": "DirectResponse", "directResponse": {"status": 200}}]}
ENDPOINTS_PER_SLICE = 100


def idle_http_clients(node: Node, size: int) -> Population:
    settings = document("ProxySettings", "default", {"keepAliveTimeout": "1h"})
    node.start([settings, path_route(0, RESPOND)])
    for _ in range(size):
        get(node.http(), "/0")
    client = node.http()

    def connect() -> None:
        with closing(HTTPConnection("127.0.0.1", node.http_port)) as visitor:
            get(visitor, "/0")

    return Population({"request": lambda: get(client, "/0"), "connect": connect})


def routes(node: Node, size: int) -> Population:
    node.start([path_route(number, RESPOND) for number in range(size)])
    return requests_by_path(node, size)


def hosts(node: Node, size: int) -> Population:
    specs = [{"hostnames": [host(number)], "rules": [RESPOND]} for number in range(size)]
    node.start([document("HTTPRoute", f"route-{number}", spec) for number, spec in enumerate(specs)])
    client = node.http()

    def request(number: int) -> None:
        get(client, "/", host(number))

    return Population({"request": lambda: request(size // 2)}, use_member=request)


def certificates(node: Node, size: int) -> Population:
    """Each TLS site has its own listener, certificate file and key file."""
    openssl = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=sites"
        " -addext subjectAltName=DNS:*.sites.test -keyout tls.key -out tls.crt"
    )
    subprocess.run(openssl.split(), cwd=node.folder, check=True, capture_output=True)

    port = node.reserve_port()
    listeners = []
    for number in range(size):
        certificate = shutil.copy(node.folder / "tls.crt", node.folder / f"{number}.crt")
        key = shutil.copy(node.folder / "tls.key", node.folder / f"{number}.key")
        tls = {"certificateRefs": [{"certFile": str(certificate), "keyFile": str(key)}]}
        listeners.append({"name": f"site-{number}", "port": port, "protocol": "HTTPS", "hostname": host(number), "tls": tls})

    root = node.folder / "public"
    root.mkdir()
    for number in range(MAX_CALLS):
        (root / f"{number}.txt").write_text("text")
    files = {"filters": [{"type": "StaticFiles", "staticFiles": {"root": str(root)}}]}
    route = document("HTTPRoute", "files", {"parentRefs": [{"name": "sites"}], "rules": [files]})
    node.start([document("Gateway", "sites", {"listeners": listeners}), route])

    context = ssl.create_default_context(cafile=node.folder / "tls.crt")
    site = host(size // 2)

    def connect() -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", port)
        connection.connect()
        connection.sock = context.wrap_socket(connection.sock, server_hostname=site)
        return connection

    def handshake() -> None:
        with closing(connect()) as visitor:
            get(visitor, "/0.txt", site)

    client = node.enter_context(closing(connect()))
    get(client, "/0.txt", site)
    unread = count()
    return Population(
        {
            "uncached file": lambda: expect(get(client, f"/{next(unread)}.txt", site), b"text"),
            "handshake": handshake,
        }
    )


def services(node: Node, size: int) -> Population:
    """Each Service has one route and one endpoint."""
    port = node.backend().server_port
    documents = []
    for number in range(size):
        documents += service(number, range(number, number + 1), port)
    node.start(documents)
    return requests_by_path(node, size)


def endpoints(node: Node, size: int) -> Population:
    """The endpoints of one Service."""
    node.start(service(0, range(size), node.backend().server_port))
    client = node.http()
    return Population({"request": lambda: get(client, "/0")}, use_member=lambda _: get(client, "/0"))


def limits(node: Node, size: int) -> Population:
    """Each route has its own limit, which no request reaches."""
    documents = []
    for number in range(size):
        limit = {"name": f"limit-{number}", "rate": 1_000_000, "key": ["client.address"]}
        spec = {"targetRefs": [{"name": f"route-{number}"}], "limits": [limit]}
        documents += [path_route(number, RESPOND), document("RateLimitPolicy", f"limit-{number}", spec)]
    node.start(documents)
    return requests_by_path(node, size)


def host(number: int) -> str:
    return f"site-{number}.sites.test"


def path_route(number: int, rule: Mapping[str, object]) -> Document:
    return document("HTTPRoute", f"route-{number}", {"rules": [{"matches": [{"path": {"value": f"/{number}"}}], **rule}]})


def service(number: int, addresses: range, port: int) -> list[Document]:
    """A Service with its route, and with one loopback address for each number in `addresses`."""
    name = f"service-{number}"
    route = path_route(number, {"backendRefs": [{"name": name, "port": 80}]})
    documents = [route, document("Service", name, {"ports": [{"port": 80}]})]

    for start in range(0, len(addresses), ENDPOINTS_PER_SLICE):
        part = addresses[start : start + ENDPOINTS_PER_SLICE]
        documents.append(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": f"{name}-{start}", "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": [str(IPv4Address("127.1.0.1") + offset)]} for offset in part],
                "ports": [{"port": port}],
            }
        )
    return documents


def requests_by_path(node: Node, size: int) -> Population:
    client = node.http()

    def request(number: int) -> None:
        get(client, f"/{number}")

    return Population({"request": lambda: request(size // 2)}, use_member=request)


ROWS = [idle_http_clients, routes, hosts, certificates, services, endpoints, limits]
