"""redis-py writes to the primary and reads from a replica. Arguments: SENTINEL_PORT:DIRECT_PORT:PID of each node."""

import sys
import time

import redis
from redis.sentinel import Sentinel

sentinels = [("127.0.0.1", int(node.split(":")[0])) for node in sys.argv[1:]]


def check(protocol):
    """Whether the roles were as expected. A busy machine can fail over at any time."""
    sentinel = Sentinel(sentinels, min_other_sentinels=2, protocol=protocol, sentinel_kwargs={"protocol": protocol})
    primary, replica = sentinel.master_for("mymaster"), sentinel.slave_for("mymaster")
    primary.set("protocol", protocol)
    assert replica.pipeline().get("protocol").exists("none").execute() == [b"%d" % protocol, 0]
    return (primary.role()[0], replica.role()[0]) == (b"master", b"slave")


for protocol in (2, 3):
    while True:
        try:
            if check(protocol):
                break
        except (redis.ConnectionError, redis.ReadOnlyError, redis.exceptions.ClusterDownError) as error:
            print(error)
        time.sleep(0.1)
print("ok")
