"""JSON documents and client-side caching through redis-py. Argument: port."""

import sys
import time

import redis
from redis.cache import CacheConfig

PORT = int(sys.argv[1])

for protocol in [2, 3]:
    json = redis.Redis(port=PORT, protocol=protocol, decode_responses=True).json()
    assert json.set("user", "$", {"name": "Ada", "tags": ["a"], "pets": [{"age": 2}, {"age": 9}]})
    assert json.get("user", "$.pets[?(@.age > 5)].age") == [9]
    assert json.get("user", ".name") == "Ada"
    assert json.arrappend("user", "$.tags", "b", "c") == [3]
    assert json.numincrby("user", "$..age", 1.5) == [3.5, 10.5]
    assert json.merge("user", "$", {"pets": None, "city": "Zürich"})
    assert json.mget(["user", "missing"], "$.city") == [["Zürich"], None]
    assert json.delete("user", "$.tags[0]") == 1
    assert json.get("user") == {"name": "Ada", "tags": ["b", "c"], "city": "Zürich"}

cached = redis.Redis(port=PORT, protocol=3, cache_config=CacheConfig())
cached.set("greeting", "old")
assert cached.get("greeting") == b"old" and cached.get_cache().size == 1
redis.Redis(port=PORT).set("greeting", "new")
while cached.get("greeting") != b"new":
    time.sleep(0.01)
