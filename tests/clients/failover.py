"""A Sentinel client and a Celery application, while the primary is killed. Arguments: PORT:PID of each node."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from celery import Celery
from redis.exceptions import RedisError
from redis.sentinel import Sentinel

NODES = dict(map(int, node.split(":")) for node in os.environ.setdefault("NODES", " ".join(sys.argv[1:])).split())
URLS = ";".join(f"sentinel://127.0.0.1:{port}" for port in NODES)
# A task that the primary handed out just before it died comes back after the visibility timeout.
OPTIONS = {"master_name": "default", "visibility_timeout": 5}

app = Celery("failover", broker=URLS)
app.conf.update(broker_transport_options=OPTIONS, broker_connection_retry_on_startup=True, task_acks_late=True)
sentinel = Sentinel([("127.0.0.1", port) for port in NODES], socket_timeout=10)
cache = sentinel.master_for("default", socket_timeout=10)


def until(attempt):
    """Repeats an attempt that failed or returned something false. The test's time limit ends it."""
    while True:
        try:
            if result := attempt():
                return result
        except RedisError:
            pass
        time.sleep(0.1)


@app.task(name="finish")
def finish(number):
    until(lambda: cache.sadd("finished", number) is not None)


def run_tasks(numbers):
    for number in numbers:
        finish.apply_async((number,), retry_policy={"max_retries": None})
    until(lambda: cache.scard("finished") == numbers.stop)


def check():
    until(lambda: len(sentinel.discover_slaves("default")) == 2)
    until(lambda: cache.set("kept", "yes"))
    run_tasks(range(10))
    _, port = until(lambda: sentinel.discover_master("default"))
    os.kill(NODES[port], signal.SIGKILL)
    assert until(lambda: cache.get("kept")) == b"yes"
    assert until(lambda: sentinel.discover_master("default"))[1] != port
    assert until(lambda: sentinel.slave_for("default").get("kept")) == b"yes"
    run_tasks(range(10, 20))
    print("ok")


if __name__ == "__main__":
    command = [sys.executable, "-B", "-m", "celery", "-A", "failover", "worker", "--pool=solo"]
    command += ["--loglevel=error", "--without-mingle", "--without-gossip"]
    worker = subprocess.Popen(command, cwd=Path(__file__).parent)
    try:
        check()
    finally:
        worker.kill()
        worker.wait()
