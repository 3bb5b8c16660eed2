"""Populations of the cache."""

import selectors
from contextlib import closing
from itertools import count, cycle

from clients import Redis, expect
from node import Node, Population


def idle_clients(node: Node, size: int) -> Population:
    node.start()
    for _ in range(size):
        expect(node.redis().call("PING"), "PONG")
    client = node.redis()

    def connect() -> None:
        with closing(Redis(node.resp_port)) as visitor:
            expect(visitor.call("PING"), "PONG")

    return Population({"SET": lambda: expect(client.call("SET key value"), "OK"), "connect": connect})


def blocked_clients(node: Node, size: int) -> Population:
    """All workers wait for the same 20 queues, as those of Sidekiq do."""
    node.start()
    queues = [f"queue:{number}" for number in range(20)]
    pop = f"BRPOP {' '.join(queues)} 0"
    workers = node.enter_context(selectors.DefaultSelector())
    for _ in range(size):
        worker = node.redis()
        expect(worker.call("PING"), "PONG")
        worker.send(pop)
        workers.register(worker.socket, selectors.EVENT_READ, worker)

    producer = node.redis()
    node.wait_for(lambda: f"blocked_clients:{size}\r\n" in str(producer.call("INFO clients")))
    turns = cycle(queues)

    def hand_over_job() -> None:
        queue = next(turns)
        producer.call(f"LPUSH {queue} job")
        key, _ = workers.select()[0]
        expect(key.data.read(), [queue, "job"])
        key.data.send(pop)

    return Population({"LPUSH to a waiter": hand_over_job})


def subscribed_clients(node: Node, size: int) -> Population:
    """Each client has its own channel, so a message has one receiver."""
    node.start()
    subscribers = [node.redis() for _ in range(size)]
    for number, subscriber in enumerate(subscribers):
        subscriber.call(f"SUBSCRIBE user.{number}")

    publisher = node.redis()
    return Population({"PUBLISH": lambda: publish(publisher, f"user.{size // 2}", subscribers[size // 2])})


def channels(node: Node, size: int) -> Population:
    return subscriptions(node, size, "SUBSCRIBE", "room.{}.news")


def patterns(node: Node, size: int) -> Population:
    return subscriptions(node, size, "PSUBSCRIBE", "room.{}.*")


def subscriptions(node: Node, size: int, subscribe: str, template: str) -> Population:
    """One client has all subscriptions, as a WebSocket server does."""
    node.start()
    subscriber = node.redis()
    subscriber.pipeline(f"{subscribe} {template.format(number)}" for number in range(size))
    publisher = node.redis()
    unsubscribe = subscribe.replace("SUB", "UNSUB")
    extra = template.format("extra")

    def join_and_leave() -> None:
        expect(subscriber.call(f"{subscribe} {extra}"), [subscribe.lower(), extra, size + 1])
        expect(subscriber.call(f"{unsubscribe} {extra}"), [unsubscribe.lower(), extra, size])

    return Population(
        {"PUBLISH": lambda: publish(publisher, f"room.{size // 2}.news", subscriber), subscribe: join_and_leave}
    )


def publish(publisher: Redis, channel: str, subscriber: Redis) -> None:
    expect(publisher.call(f"PUBLISH {channel} text"), 1)
    subscriber.read()


def tracked_keys(node: Node, size: int) -> Population:
    node.start()
    writer = node.redis()
    writer.pipeline(f"SET key:{number} value" for number in range(size))
    reader = node.redis()
    reader.pipeline(["HELLO 3", "CLIENT TRACKING ON"])
    reader.pipeline(f"GET key:{number}" for number in range(size))
    key = f"key:{size // 2}"

    def invalidate() -> None:
        writer.call(f"SET {key} value")
        expect(reader.read(), ["invalidate", [key]])
        expect(reader.call(f"GET {key}"), "value")

    return Population({"invalidate": invalidate})


def pending_entries(node: Node, size: int) -> Population:
    node.start()
    loader = node.redis()
    loader.call("XGROUP CREATE orders billing $ MKSTREAM")
    loader.pipeline(f"XADD orders {number + 1}-0 item tea" for number in range(size))
    loader.call("XREADGROUP GROUP billing stalled STREAMS orders >")
    loader.close()
    node.restart()

    producer = node.redis()
    consumer = node.redis()
    pending = consumer.call("XPENDING orders billing")
    expect(pending, [size, "1-0", f"{size}-0", [["stalled", str(size)]]])
    ids = count(size + 1)

    def deliver(options: str) -> None:
        entry = f"{next(ids)}-0"
        consumer.send(f"XREADGROUP GROUP billing active COUNT 1 BLOCK 0 {options} STREAMS orders >")
        producer.call(f"XADD orders {entry} item tea")
        consumer.read()
        expect(consumer.call(f"XACK orders billing {entry}"), 1)

    return Population({"deliver": lambda: deliver(""), "deliver with CLAIM": lambda: deliver("CLAIM 86400000")})


def fields(node: Node, size: int) -> Population:
    """The fields of one hash."""
    node.start()
    with closing(Redis(node.resp_port)) as loader:
        loader.pipeline(f"HSET hash field:{number} value" for number in range(size))
    node.restart()

    client = node.redis()
    expect(client.call("HLEN hash"), size)
    field = f"field:{size // 2}"

    def replace() -> None:
        expect(client.call(f"HDEL hash {field}"), 1)
        expect(client.call(f"HSET hash {field} value"), 1)

    return Population(
        {
            "HGET": lambda: expect(client.call(f"HGET hash {field}"), "value"),
            "HDEL and HSET": replace,
            "HEXPIRE": lambda: expect(client.call(f"HEXPIRE hash 86400 FIELDS 1 {field}"), [1]),
        }
    )


def acl_users(node: Node, size: int) -> Population:
    """The default user is one of them, so that 10,000 are within the limit."""
    node.start()
    with closing(Redis(node.resp_port)) as loader:
        loader.pipeline(f"ACL SETUSER user{number} on >secret ~user{number}:* +@all" for number in range(1, size))
    node.restart()

    admin = node.redis()
    client = node.redis()
    user = f"user{size // 2}"
    changes = cycle(["-lpush", "+@all"])
    return Population(
        {
            "AUTH": lambda: expect(client.call(f"AUTH {user} secret"), "OK"),
            "SET": lambda: expect(client.call(f"SET {user}:key value"), "OK"),
            "ACL SETUSER": lambda: expect(admin.call(f"ACL SETUSER {user} {next(changes)}"), "OK"),
        }
    )


ROWS = [
    idle_clients,
    blocked_clients,
    subscribed_clients,
    channels,
    patterns,
    tracked_keys,
    pending_entries,
    fields,
    acl_users,
]
