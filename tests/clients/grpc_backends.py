"""Three gRPC servers that respond to any method with their name, and a client.

Each line of input is a call: ADDRESS AUTHORITY/SERVICE/METHOD [NAME:VALUE...].
Each line of output is the name of the server that has responded, or the status code.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

PORTS = {"a": 3011, "b": 3012, "c": 3013}


class Named(grpc.GenericRpcHandler):
    def __init__(self, name: str) -> None:
        self.name = name.encode()

    def service(self, _: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return grpc.unary_unary_rpc_method_handler(lambda _request, _context: self.name)


def serve(name: str, port: int) -> grpc.Server:
    server = grpc.server(ThreadPoolExecutor(2), handlers=[Named(name)])
    server.add_insecure_port(f"0.0.0.0:{port}")
    server.start()
    return server


def call(address: str, url: str, *headers: str) -> str:
    authority, method = url.split("/", 1)
    metadata = [tuple(header.split(":", 1)) for header in headers]
    options = [("grpc.enable_http_proxy", 0), ("grpc.default_authority", authority)]
    with grpc.insecure_channel(address, options=options) as channel:
        try:
            return channel.unary_unary(f"/{method}")(b"", metadata=metadata, timeout=60).decode()
        except grpc.RpcError as error:
            return error.code().name


servers = [serve(name, port) for name, port in PORTS.items()]
for line in sys.stdin:
    print(call(*line.split()), flush=True)
