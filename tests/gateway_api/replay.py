#!/usr/bin/env python3
"""Replays the HTTPRoute tests of Gateway API's conformance suite without Kubernetes.

    git clone https://github.com/kubernetes-sigs/gateway-api
    unshare --net --map-root-user tests/gateway_api/replay.py corelane gateway-api/conformance

The manifests of each test are served by a node, and its requests are sent to it. Their answers are
compared as the suite does it. Of a test, only its tables of requests are read (`ExpectedResponse`):
what it expects of the status of objects, and what it does in code, is left out. It needs a network
namespace of its own, since the Gateways of the suite listen on ports 80, 443 and 8080.
"""
import http.client
import http.server
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse

INFRA = "gateway-conformance-infra"
# The suite's Services: namespace, name, and the port of the backend that stands in for each.
SERVICES = [
    (INFRA, "infra-backend-v1", 3001),
    (INFRA, "infra-backend-v2", 3002),
    (INFRA, "infra-backend-v3", 3003),
    ("gateway-conformance-app-backend", "app-backend-v1", 3004),
    ("gateway-conformance-app-backend", "app-backend-v2", 3005),
    ("gateway-conformance-web-backend", "web-backend", 3006),
]
CONSTANTS = {
    "confsuite.InfrastructureNamespace": INFRA,
    "confsuite.AppBackendNamespace": "gateway-conformance-app-backend",
    "confsuite.WebBackendNamespace": "gateway-conformance-web-backend",
    "confsuite.InfraBackendServiceNameV1": "infra-backend-v1",
    "confsuite.InfraBackendServiceNameV2": "infra-backend-v2",
    "confsuite.InfraBackendServiceNameV3": "infra-backend-v3",
    "true": True,
    "false": False,
    "nil": None,
}
KINDS = "Gateway|HTTPRoute|Service|ReferenceGrant|Secret|ConfigMap|BackendTLSPolicy"


class Echo(http.server.BaseHTTPRequestHandler):
    """The suite's echo server: tells the request that has come, and does what its headers say."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def answer(self):
        namespace, name, _ = next(it for it in SERVICES if it[2] == self.server.server_port)
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        query = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query)
        for delay in query.get("delay", []):
            number, unit = re.fullmatch(r"([\d.]+)(ms|s)", delay).groups()
            time.sleep(float(number) / (1000 if unit == "ms" else 1))
        headers = {key: self.headers.get_all(key) for key in self.headers}
        told = {"path": self.path, "host": self.headers["Host"], "method": self.command}
        told |= {"headers": headers, "namespace": namespace, "pod": name}
        body = json.dumps(told).encode()
        self.send_response(200)
        for line in filter(None, (self.headers.get("X-Echo-Set-Header") or "").split(",")):
            self.send_header(*line.split(":", 1))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            try:
                self.wfile.write(body)
            except ConnectionError:
                pass  # a time-out was tested

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = do_PATCH = do_OPTIONS = answer


def tokens(source):
    """Go's tokens, as far as composite literals have them."""
    pattern = r"""//[^\n]*|/\*.*?\*/|"(?:\\.|[^"\\])*"|`[^`]*`|[\w.]+|\S"""
    found = re.findall(pattern, source, re.S)
    return [token for token in found if not token.startswith(("//", "/*"))]


class Literals:
    """Reads composite literals of Go as dictionaries and lists."""

    def __init__(self, source, names):
        self.tokens, self.names = tokens(source), names

    def value(self, at):
        token = self.tokens[at]
        if token == "&":
            return self.value(at + 1)
        if token == "{":
            return self.members(at + 1)
        if token[0] in "\"`":
            return json.loads(token) if token[0] == '"' else token[1:-1], at + 1
        if token.isdigit():
            return int(token), at + 1
        start = at
        while self.tokens[at] not in "{},:)":
            at += 1
            if self.tokens[at] == "(":
                raise ValueError(f"{token} is code")
        if self.tokens[at] == "{":
            return self.members(at + 1)
        name = "".join(self.tokens[start:at])
        if name not in self.names:
            raise ValueError(f"{name} is code")
        return self.names[name], at

    def members(self, at):
        pairs, items = {}, []
        while self.tokens[at] != "}":
            value, at = self.value_or_key(at)
            if self.tokens[at] == ":":
                pairs[value], at = self.value(at + 1)
            else:
                items.append(value)
            at += self.tokens[at] == ","
        return (pairs or items), at + 1

    def value_or_key(self, at):
        if self.tokens[at + 1] == ":":
            return self.tokens[at].strip('"'), at + 1
        return self.value(at)

    def expected(self):
        """All tables of requests, and single ones."""
        at = 0
        while at < len(self.tokens):
            if self.tokens[at].endswith("ExpectedResponse") and self.tokens[at + 1] == "{":
                found, at = self.value(at + 1)
                yield from found if isinstance(found, list) else [found]
            at += 1


def manifests(folder, test):
    """The documents of a test, with the Gateways that they name and the Services of the suite."""
    documents = re.split(r"(?m)^---\s*$", test)
    wanted = [text for text in documents if re.search(rf"(?m)^kind: ({KINDS})$", text)]
    own = "\n".join(wanted)
    for text in re.split(r"(?m)^---\s*$", (folder / "base/manifests.yaml").read_text()):
        name = re.search(r"(?m)^  name: (\S+)$", text)
        if re.search(r"(?m)^kind: Gateway$", text) and re.search(rf"name: {name[1]}\b", own):
            wanted.append(text)
    for namespace, name, port in SERVICES:
        wanted.append(
            f"apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: {namespace}}}\n"
            f"spec: {{ports: [{{name: first-port, port: 8080}}]}}\n---\n"
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n"
            f"  name: {name}\n  namespace: {namespace}\n"
            f"  labels: {{kubernetes.io/service-name: {name}}}\naddressType: IPv4\n"
            f"endpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{name: first-port, port: {port}}}]\n"
        )
    text = "\n---\n".join(wanted)
    return text.replace("{GATEWAY_CLASS_NAME}", "corelane")


def ask(port, case):
    """Sends a request as the suite does."""
    request = case["Request"]
    headers = {"Host": request.get("Host") or "127.0.0.1", **(request.get("Headers") or {})}
    changes = case.get("BackendSetResponseHeaders") or {}
    headers["X-Echo-Set-Header"] = ",".join(f"{name}:{value}" for name, value in changes.items())
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    connection.request(request.get("Method") or "GET", request.get("Path") or "/", None, headers)
    answer = connection.getresponse()
    body = answer.read()
    told = json.loads(body) if answer.status == 200 and body.startswith(b'{"path"') else {}
    return answer, told


def difference(port, case):
    """What an answer lacks; nothing if all is as expected."""
    answer, told = ask(port, case)
    response = case.get("Response") or {}
    statuses = response.get("StatusCodes") or [response.get("StatusCode") or 200]
    if answer.status not in statuses:
        return f"status {answer.status}, not {statuses}"
    for name, value in (response.get("Headers") or {}).items():
        got = ",".join(answer.headers.get_all(name) or ["(none)"])
        if got.replace(" ", "") != value.replace(" ", ""):
            return f"{name}: {got}, not {value}"
    for name, values in (response.get("ValidHeaderValues") or {}).items():
        got = ",".join(answer.headers.get_all(name) or ["(none)"]).replace(" ", "")
        if got not in [value.replace(" ", "") for value in values]:
            return f"{name}: {got}, not one of {values}"
    for name in response.get("AbsentHeaders") or []:
        if name in answer.headers:
            return f"{name}: {answer.headers[name]}, not none"
    if answer.status in range(300, 400) and case.get("RedirectRequest"):
        return redirected(port, case, answer.headers["Location"])
    if answer.status != 200 or not told:
        return None
    # Unspecified parts of the expected request default to the sent one, except for its headers.
    expected = dict(case.get("ExpectedRequest") or {"Request": case["Request"]})
    request = {**expected.pop("Request", {}), **expected}
    headers = {name.lower(): ",".join(values) for name, values in told["headers"].items()}
    checks = [
        ("path", request.get("Path") or case["Request"].get("Path") or "/", told["path"]),
        ("method", request.get("Method") or case["Request"].get("Method") or "GET", told["method"]),
        ("backend", case.get("Backend") or "", told["pod"][: len(case.get("Backend") or "")]),
        ("namespace", case.get("Namespace") or told["namespace"], told["namespace"]),
        ("host", (case.get("ExpectedRequest") or {}).get("Host") or told["host"], told["host"]),
    ]
    for name, value in (request.get("Headers") or {}).items():
        checks.append((name, value, headers.get(name.lower(), "(none)")))
    for name in request.get("AbsentHeaders") or []:
        checks.append((name, "(none)", headers.get(name.lower(), "(none)")))
    wrong = (f"{what}: {got}, not {want}" for what, want, got in checks if got != want)
    return next(wrong, None)


def redirected(port, case, location):
    """The parts of a Location; what a test does not name is as in its request."""
    wanted, request = case["RedirectRequest"], case["Request"]
    got, asked = urllib.parse.urlsplit(location), urllib.parse.urlsplit(request.get("Path") or "/")
    scheme = wanted.get("Scheme") or "http"
    usual = {"http": 80, "https": 443}[got.scheme]
    checks = [
        ("scheme", scheme, got.scheme),
        ("host", wanted.get("Host") or request.get("Host") or "127.0.0.1", got.hostname),
        ("port", int(wanted.get("Port") or usual), got.port or usual),
        ("path", wanted.get("Path") or asked.path, got.path),
    ]
    wrong = (f"Location {location}: {what} is not {want}" for what, want, has in checks if has != want)
    return next(wrong, None)


def replay(corelane, folder, test):
    """The outcome of one test, in words."""
    source = test.read_text()
    names = dict(CONSTANTS)
    for name, value in re.findall(r'(\w+) :?= (confsuite\.\w+|"[^"\n]*")', source):
        names[name] = CONSTANTS.get(value, value.strip('"'))
    try:
        cases = [it for it in Literals(source, names).expected() if it.get("Request")]
    except ValueError as why:
        return f"not replayed: {why}"
    if not cases:
        return "not replayed: it asks for the status of objects"
    text = manifests(folder, test.with_suffix(".yaml").read_text())
    with tempfile.TemporaryDirectory() as place:
        file = pathlib.Path(place, "test.yaml")
        file.write_text(text)
        command = [corelane, "serve", "--resp", "127.0.0.1:0", "--cluster", "off", "--http", "off"]
        command += ["--admin", "off", "--durability", "none", "--config", str(file)]
        node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        try:
            lines = iter(node.stdout.readline, "")
            if not any(line == "ready\n" for line in lines):
                return f"refused: {node.stderr.read().strip()}"
            gateways = [it for it in text.split("\n---\n") if re.search(r"(?m)^kind: Gateway$", it)]
            ports = re.findall(r"(?m)^\s+(?:- )?port: (\d+)$", "\n".join(gateways))
            named = lambda case: (case["Request"].get("Host") or "").rpartition(":")[2]
            port = lambda case: int(named(case) if named(case) in ports else ports[0])
            failed = [why for case in cases if (why := difference(port(case), case))]
        finally:
            node.kill()
            node.communicate()
    return "holds" if not failed else f"fails in {len(failed)} of {len(cases)}: {failed[0]}"


def main():
    corelane, folder = sys.argv[1], pathlib.Path(sys.argv[2])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for _, _, port in SERVICES:
        server = http.server.ThreadingHTTPServer(("127.0.0.1", port), Echo)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    only = sys.argv[3:] or [""]
    for test in sorted((folder / "tests").glob("httproute-*.go")):
        if any(part in test.stem for part in only):
            # Of several tests in a file, the one with the replayed manifest counts.
            tests = test.read_text().split("ShortName:")[1:]
            own = next((it for it in tests if f"/{test.stem}.yaml" in it), tests[0])
            name = re.search(r'"(\w+)"', own)[1]
            print(f"{name}: {replay(corelane, folder, test)}", flush=True)
    os._exit(0)


main()
