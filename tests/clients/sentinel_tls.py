"""An ACL user reaches the Sentinel, direct and proxy ports over TLS. Argument: the CA file."""

import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

tls = {"ssl": True, "ssl_ca_certs": sys.argv[1], "retry": Retry(NoBackoff(), 0)}
app = {"username": "app", "password": "own", **tls}


def is_rejected(client, error, *command):
    try:
        client.execute_command(*command)
    except error:
        return True
    return False


def check():
    """Whether the roles were as expected. A busy machine can fail over at any time."""
    proxy = redis.Redis("127.0.0.1", 6482, password="secret", **tls)
    proxy.execute_command("ACL", "SETUSER", "app", "on", ">own", "~*", "+@all")
    sentinel = Sentinel([("127.0.0.1", 26381 + n) for n in range(3)], sentinel_kwargs=app)
    primary, replica = sentinel.master_for("default", **app), sentinel.slave_for("default", **app)
    primary.set("key", "value")
    assert [replica.get("key"), proxy.get("key")] == [b"value"] * 2
    assert is_rejected(sentinel.sentinels[0], redis.exceptions.NoPermissionError, "SENTINEL", "FAILOVER", "default")
    stranger = redis.Redis("127.0.0.1", 26381, **{**app, "password": "wrong"})
    assert is_rejected(stranger, redis.AuthenticationError, "PING")
    return (primary.role()[0], replica.role()[0]) == (b"master", b"slave")


while True:
    try:
        if check():
            break
    except (redis.ConnectionError, redis.ResponseError) as error:
        print(error)
    time.sleep(0.1)
print("ok")
