"""RQ with a plain, a retried and a scheduled job. Their results are streams. Argument: port."""

import datetime
import sys

import redis
import rq
from rq.scheduler import RQScheduler

connection = redis.Redis(port=int(sys.argv[1]))
queue = rq.Queue(connection=connection)
plain = queue.enqueue("operator.mul", 2, 3)
failing = queue.enqueue("operator.truediv", 1, 0, retry=rq.Retry(max=2))
past = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=5)
scheduled = queue.enqueue_at(past, "operator.add", 2, 3)

scheduler = RQScheduler([queue], connection=connection, logging_level="CRITICAL")
scheduler.acquire_locks()
scheduler.enqueue_scheduled_jobs()
rq.SimpleWorker([queue], connection=connection).work(
    burst=True, logging_level="CRITICAL"
)

assert plain.return_value() == 6
assert scheduled.latest_result(timeout=30).return_value == 5
failing.refresh()
assert failing.is_failed and failing.retries_left == 0
assert "ZeroDivisionError" in failing.latest_result().exc_string
print("ok")
