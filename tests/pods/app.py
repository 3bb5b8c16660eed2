"""The program of test pods: app.py [URL...]

Serves HTTP on port 8080, and a protocol whose server speaks first on port 7000. With URLs, it also
calls them, on new connections and on one that it keeps; /load then returns the count
of each outcome.
"""
import collections
import json
import os
import signal
import socket
import sys
import threading
import time
import urllib.request
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer

outcomes = collections.Counter()


class Http(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 65536

    def do_GET(self):
        identity = self.headers.get("x-forwarded-client-cert", "/anonymous").rsplit("/", 1)[1]
        text = f"{socket.gethostname()} {identity}"
        if self.path == "/load":
            text = json.dumps(outcomes)
        if self.path == "/moved":
            self.send_response(302)
            self.send_header("location", "/")
        else:
            self.send_response(200)
        self.send_header("content-length", len(text) + 1)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())

    def log_message(self, *_):
        pass


class Greeter(StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"hello\n")
        self.request.recv(1)  # keeps the connection until the client ends it


def call(url):
    while True:
        try:
            outcome = "ok " + urllib.request.urlopen(url, timeout=30).read().decode().strip()
        except Exception as error:
            outcome = f"failed {url} {error}"
        outcomes[outcome] += 1
        time.sleep(0.05)


def call_with_keep_alive(url):
    connection = HTTPConnection(url.split("/")[2], timeout=30)
    while True:
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            outcome = ("ok " if response.status == 200 else "failed ") + response.read().decode().strip()
        except Exception as error:
            outcome = f"failed {url} {error!r}"
            connection.close()
        outcomes[outcome] += 1
        time.sleep(0.2)


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
for target in sys.argv[1:]:
    for function in (call, call_with_keep_alive):
        threading.Thread(target=function, args=[target]).start()
threading.Thread(target=ThreadingTCPServer(("", 7000), Greeter).serve_forever).start()
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", 8080), Http).serve_forever()
