"""Sends jobs through Kombu, the queue library of Celery, until its input ends. Argument: PORT.

For each line of input, it prints `ok` once further jobs have arrived. At the end it prints how many
jobs were sent, lost and repeated. The workers acknowledge nothing and the producer repeats after an
error, so each command that runs without its reply shows in these numbers.
"""

import json
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from kombu import Connection, Queue
from kombu.exceptions import OperationalError

URL = f"redis://127.0.0.1:{sys.argv[1]}"
QUEUE = Queue("jobs", routing_key="jobs", no_ack=True)
# All keys are in slot 16383, which is among the first to move to a new primary.
OPTIONS = {"global_keyprefix": "{q1961}"}
WORKERS = 4
# With a backlog, the workers pop all the time instead of blocking.
BACKLOG = 200
PROGRESS_JOBS = 100
PROGRESS_TIMEOUT_SECONDS = 90

received = []
stop_sending = threading.Event()
all_sent = threading.Event()


def produce() -> int:
    """Returns the number of jobs sent. Kombu's own retries would end at a standby's second error."""
    number = 0
    while True:
        connection = Connection(URL, transport_options=OPTIONS)
        try:
            with connection:
                producer = connection.Producer()
                while not stop_sending.is_set():
                    if number - len(received) > BACKLOG:
                        time.sleep(0.001)
                        continue
                    producer.publish(number, routing_key=QUEUE.name)
                    number += 1
                return number
        except (OperationalError, *connection.connection_errors, *connection.channel_errors):
            time.sleep(0.05)


def consume(connection):
    """Returns once the producer has ended and no job arrives any more."""
    with connection.Consumer(QUEUE, callbacks=[lambda number, _: received.append(number)]):
        while True:
            is_last_try = all_sent.is_set()
            try:
                connection.drain_events(timeout=2)
            except TimeoutError:
                if is_last_try and QUEUE(connection).queue_declare().message_count == 0:
                    return


def work():
    while True:
        connection = Connection(URL, transport_options=OPTIONS)
        try:
            with connection:
                return consume(connection)
        except (OperationalError, *connection.connection_errors, *connection.channel_errors):
            time.sleep(0.05)


def wait_for_jobs() -> bool:
    goal = len(received) + PROGRESS_JOBS
    deadline = time.monotonic() + PROGRESS_TIMEOUT_SECONDS
    while len(received) < goal and time.monotonic() < deadline:
        time.sleep(0.01)
    return len(received) >= goal


def main():
    with ThreadPoolExecutor(WORKERS + 1) as threads:
        workers = [threads.submit(work) for _ in range(WORKERS)]
        producer = threads.submit(produce)
        try:
            for _ in sys.stdin:
                print("ok" if wait_for_jobs() else "no jobs arrive", flush=True)
            stop_sending.set()
            sent = producer.result()
        finally:
            all_sent.set()
        for worker in workers:
            worker.result()

    counts = Counter(received)
    print(json.dumps({"sent": sent, "lost": sent - len(counts), "repeated": len(received) - len(counts)}))


if __name__ == "__main__":
    main()
