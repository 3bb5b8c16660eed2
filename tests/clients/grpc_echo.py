"""A gRPC echo server, or one call to it. Usage: grpc_echo.py serve PORT | call TARGET TEXT"""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


def echo(request: bytes, context: grpc.ServicerContext) -> bytes:
    caller = dict(context.invocation_metadata()).get("x-forwarded-client-cert", "")
    return request + b" " + str(caller).encode()


def serve(port: str) -> None:
    server = grpc.server(ThreadPoolExecutor(2))
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    server.wait_for_termination()


def call(target: str, text: str) -> None:
    with grpc.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]) as channel:
        print(channel.unary_unary("/test.Echo/Echo")(text.encode(), timeout=60).decode())


if sys.argv[1] == "serve":
    serve(sys.argv[2])
else:
    call(sys.argv[2], sys.argv[3])
