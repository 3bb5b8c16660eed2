"""What applications do through pymemcache. Argument: the memcached port."""

import sys

from pymemcache import serde
from pymemcache.client.base import Client

address = ("127.0.0.1", int(sys.argv[1]))
client = Client(address, serde=serde.pickle_serde, timeout=30, default_noreply=False)

values = {f"key:{n}": {"number": n} for n in range(500)}
assert client.set_many(values) == []
assert client.get_many([*values, "missing"]) == values
value, token = client.gets("key:1")
assert client.cas("key:1", "new", token) is True
assert client.cas("key:1", "newer", token) is False
assert client.set("count", 1) and client.incr("count", 41) == 42
assert client.get("count") == 42
assert client.set("large", b"x" * 1_000_000) and len(client.get("large")) == 1_000_000
assert client.touch("large", -1) and client.get("large") is None
stats = client.stats()
assert stats[b"curr_items"] > 500 and stats[b"get_hits"] > 500, stats
assert client.flush_all() and client.get("count") is None
