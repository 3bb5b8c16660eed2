"""Checks without a control: nginx and Valkey run no jobs, and `run.py` only starts Corelane."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
from collections import Counter
from http.client import HTTPSConnection
from pathlib import Path

from run import SOURCE

from converted import converted_site
from job_queue import queue_through_planned_changes
from stacks import TIMEOUT_SECONDS, Failure, Stack, corelane_binary, eventually, expect, link_packages
from visitor import Visitor


def newsletter(stack: Stack) -> None:
    """Each recipient gets one mail, although the Node program runs twice."""
    program = shutil.copy(SOURCE / "newsletter.mjs", stack.shop.state)
    (stack.shop.state / "node_modules").symlink_to(Path.home() / ".cache/corelane/clients/node_modules")

    addresses = [f"reader{number}@example.com" for number in range(6)]
    command = ["node", str(program), "Tea; $(new)", *addresses]
    runs = json.loads(output_of(stack, command))["runs"]
    expect("the number of tasks", len(set(runs)), len(addresses))
    expect("the tasks of a repeated newsletter", json.loads(output_of(stack, command))["runs"], runs)

    outbox = stack.shop.state / "outbox"
    mails = [f"To: {address}\nSubject: Tea; $(new)\n" for address in addresses]
    eventually("each recipient has one mail", lambda: sorted(file.read_text() for file in outbox.iterdir()) == mails)


def nightly_pipeline(stack: Stack) -> None:
    with Visitor(stack) as ann:
        ann.log_in("ann")
        ann.submit("/cart", product="mug")
        ann.submit("/checkout")

    revenue: Counter[str] = Counter()
    for order in map(json.loads, stack.store.lrange("orders", 0, -1)):
        revenue[order["user"]] += order["total"]
    expect("the revenue from Ann", revenue["ann"], 12)

    server = f"--server=127.0.0.1:{stack.shop.admin_port}"
    output_of(stack, [corelane_binary(), "job", "run", "--queue", "--wait", "--pipeline", "export", server])
    # At 2:00 there is also the report of the scheduled run.
    reports = [json.loads(file.read_text() or "{}") for file in (stack.shop.state / "reports").iterdir()]
    expect(f"{revenue} is among {reports}", revenue in reports, True)


def launcher(stack: Stack) -> None:
    """`run.py` prints a URL that works, and leaves no server behind after Ctrl-C."""
    state = stack.shop.state.with_name("launcher with spaces")
    link_packages(state)
    output = state / "run.log"
    command = [sys.executable, str(SOURCE / "run.py"), f"--state={state}", f"--corelane={corelane_binary()}"]
    command += ["--port=0", "--admin-port=0"]
    env = os.environ | {"GUNICORN_CMD_ARGS": "--timeout=0"}
    with output.open("w") as log:
        process = subprocess.Popen(command, env=env, stdout=log, stderr=log)

    try:
        eventually("run.py prints the URL", lambda: "https://" in output.read_text() or process.poll() is not None)
        url = re.search(r"https://127\.0\.0\.1:(\d+)/", output.read_text())
        if not url:
            raise Failure(output.read_text())

        tls = ssl.create_default_context(cafile=state / "tls.crt")
        connection = HTTPSConnection("127.0.0.1", int(url[1]), timeout=TIMEOUT_SECONDS, context=tls)
        connection.request("GET", "/login")
        expect("the login page", connection.getresponse().status, 200)
        connection.close()

        servers = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        expect("the number of servers", len(servers), 3)

        second = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        expect("a second start is rejected", "is already running" in second.stderr, True)
    finally:
        process.send_signal(signal.SIGINT)
        status = process.wait(TIMEOUT_SECONDS)

    expect("the exit status after Ctrl-C", status, 0)
    expect("servers that still run", [pid for pid in servers if Path("/proc", pid).exists()], [])


def output_of(stack: Stack, command: list[str]) -> str:
    env = os.environ | stack.shop.environment()
    env.pop("CORELANE_TOKEN", None)
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS)
    if result.returncode != 0:
        raise Failure(f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


ALL = [newsletter, nightly_pipeline, launcher, converted_site, queue_through_planned_changes]
