"""The commands of the jobs in corelane.yaml. Usage: jobs.py mail|export|report"""

import json
import os
import sys
from collections import Counter
from pathlib import Path

STATE = Path(os.environ["SHOP_STATE"])


def mail() -> None:
    """Delivers the task's body to a folder. All attempts have the same ID, so they write one file."""
    message = json.load(sys.stdin)
    text = f"To: {message['to']}\nSubject: {message['subject']}\n"
    (STATE / "outbox" / os.environ["CORELANE_TASK_ID"]).write_text(text)


def export() -> None:
    # Importing it takes longer than all of `mail`.
    import redis

    store = redis.Redis.from_url(os.environ["REDIS_URL"])
    orders = [json.loads(order) for order in store.lrange("orders", 0, -1)]
    Path(os.environ["CORELANE_WORKSPACE"], "orders.json").write_text(json.dumps(orders))


def report() -> None:
    revenue: Counter[str] = Counter()
    for order in json.loads(Path(os.environ["CORELANE_WORKSPACE"], "orders.json").read_text()):
        revenue[order["user"]] += order["total"]

    text = json.dumps(revenue)
    (STATE / "reports" / f"{os.environ['CORELANE_SCHEDULED']}.json").write_text(text)
    print(text)


if __name__ == "__main__":
    {"mail": mail, "export": export, "report": report}[sys.argv[1]]()
