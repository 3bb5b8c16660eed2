"""Sends jobs through Kombu, the queue library of Celery, until its input ends. Argument: PORT.

Then prints how many jobs were sent, lost and repeated. The workers acknowledge nothing and the
producer repeats after an error, so each command that runs without its reply shows in these numbers.
"""

import itertools
import json
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from kombu import Connection, Queue

URL = f"redis://127.0.0.1:{sys.argv[1]}"
QUEUE = Queue("jobs", routing_key="jobs", no_ack=True)
WORKERS = 4
# With a backlog, the workers pop all the time instead of blocking.
BACKLOG = 200

received = []
stop_sending = threading.Event()
all_sent = threading.Event()


def produce():
    policy = {"max_retries": None, "interval_start": 0.05, "interval_step": 0}
    with Connection(URL) as connection:
        producer = connection.Producer()
        for number in itertools.count():
            while number - len(received) > BACKLOG and not stop_sending.is_set():
                time.sleep(0.001)
            if stop_sending.is_set():
                return number
            producer.publish(number, routing_key=QUEUE.name, retry=True, retry_policy=policy)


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
        connection = Connection(URL)
        try:
            with connection:
                return consume(connection)
        except connection.connection_errors + connection.channel_errors:
            time.sleep(0.05)


def main():
    with ThreadPoolExecutor(WORKERS + 1) as threads:
        workers = [threads.submit(work) for _ in range(WORKERS)]
        producer = threads.submit(produce)
        try:
            sys.stdin.read()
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
