"""redis-py and valkey-glide against a sharded cache.

Usage: sharded.py PORT...

For each line of input, both clients check what they wrote before, and write anew. Connection errors
are retried as an application would, because a failover may be under way.
"""

import sys
import time

import glide_sync
import redis

KEYS = 30
PORTS = [int(port) for port in sys.argv[1:]]
FAILOVER_ERRORS = (
    redis.ConnectionError,
    redis.TimeoutError,
    redis.exceptions.ClusterError,
    redis.exceptions.RedisClusterException,
    glide_sync.RequestError,
    glide_sync.ClosingError,  # its first connection has timed out
)


def with_retries(call, *args):
    deadline = time.monotonic() + 60
    while True:
        try:
            return call(*args)
        except FAILOVER_ERRORS:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def main():
    glide_sync.Logger.set_logger_config(glide_sync.LogLevel.OFF)  # it logs each MOVED to standard output
    nodes = [redis.cluster.ClusterNode("127.0.0.1", port) for port in PORTS]
    addresses = [glide_sync.NodeAddress("127.0.0.1", port) for port in PORTS]
    configuration = glide_sync.GlideClusterClientConfiguration(addresses, request_timeout=5000)
    clients = {
        "redis-py": with_retries(lambda: redis.RedisCluster(startup_nodes=nodes)),
        "glide": with_retries(glide_sync.GlideClusterClient.create, configuration),
    }
    for number, _ in enumerate(sys.stdin):
        for name, client in clients.items():
            for key in (f"{name}:{n}" for n in range(KEYS)):
                before = with_retries(client.get, key)
                assert before == (str(number - 1).encode() if number else None), (key, before)
                with_retries(client.set, key, str(number))
        values = with_retries(clients["glide"].mget, [f"redis-py:{n}" for n in range(KEYS)])
        assert values == [str(number).encode()] * KEYS, values
        print("ok", flush=True)


main()
