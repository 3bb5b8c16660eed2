# The workloads of `corelane-bench peers commands`. Each runs at both sizes of its family.
# `setup` is a script that gets the size as n. Commands joined by `;` are one workload.
# {value} has as many bytes as the size, and {script} is the family's `script`.
- unit: bytes
  sizes: [64, 32768]
  setup: call('SET', 'a', string.rep('v', n))
  workloads: [GET a, 'SET a {value}', 'SET a {value} EX 100', MGET a a a a, 'APPEND b {value}; DEL b', GETRANGE a 8 -8]
- unit: bytes
  sizes: [1024, 1048576]
  setup: call('SET', 'a', string.rep('v', n)) call('SET', 'b', string.rep('w', n))
  workloads: [GET a, 'SET c {value}', BITCOUNT a, BITOP XOR c a b, BITFIELD a INCRBY u8 80 1, 'PUBLISH c {value}']
- unit: fields
  sizes: [10, 1000]
  setup: for i = 1, n do call('HSET', 'a', 'field' .. i, 'value' .. i) end call('HSET', 'a', 'count', 1)
  workloads:
    [HGET a field7, HSET a field7 other, HINCRBY a count 1, HGETALL a, HSCAN a 0 COUNT 100, DUMP a, COPY a b REPLACE]
- unit: elements
  sizes: [10, 1000]
  setup: for i = 1, n do call('RPUSH', 'a', i * 7919 % 10007) end
  workloads: [LPUSH a 5; RPOP a, LRANGE a 0 -1, LINDEX a 7, LPOS a none, LINSERT a AFTER 7919 x; LREM a 1 x, SORT a]
- unit: members
  sizes: [10, 1200]
  setup: for i = 1, n do call('SADD', 'a', 'member' .. i) call('SADD', 'b', 'member' .. (i + n / 2)) end
  workloads:
    [SADD a x; SREM a x, SISMEMBER a member7, SMEMBERS a, SRANDMEMBER a 5, SINTER a b, SUNIONSTORE c a b, SDIFF a b]
- unit: members
  sizes: [10, 1200]
  setup: for i = 1, n do call('ZADD', 'a', i * 7919 % 10007, 'member' .. i) call('ZADD', 'b', i / 3, 'member' .. (i + n / 2)) end
  workloads:
    - ZADD a 5 x; ZREM a x
    - ZINCRBY a 1 member7
    - ZRANK a member7
    - ZRANGE b 0 -1 WITHSCORES
    - ZRANGEBYSCORE a 100 5000
    - ZUNIONSTORE c 2 a b
    - ZINTERSTORE c 2 a b
    - ZDIFF 2 a b
    - ZRANGESTORE c a 0 -1
- unit: entries
  sizes: [10, 1000]
  setup: >-
    for i = 1, n do call('XADD', 'a', i, 'name', 'value' .. i, 'count', i) end
  workloads:
    - XADD c MAXLEN ~ 1000 * name value count 1
    - XRANGE a - +
    - XGROUP CREATE a group 0; XREADGROUP GROUP group c COUNT 5 STREAMS a >; XACK a group 1 2 3 4 5; XGROUP DESTROY a group
- unit: elements
  sizes: [100, 100000]
  setup: for i = 1, n do call('PFADD', 'a', i) call('PFADD', 'b', -i) end
  workloads: [PFADD a 7 8 9, PFCOUNT a b, PFMERGE c a b]
- unit: places
  sizes: [100, 10000]
  setup: for i = 1, n do call('GEOADD', 'a', 13 + i * 7919 % 1009 / 1009, 52 + i * 104729 % 1013 / 1013, 'place' .. i) end
  workloads: [GEOADD a 13.5 52.5 x; ZREM a x, GEOSEARCH a FROMLONLAT 13.5 52.5 BYRADIUS 10 km ASC WITHDIST]
- unit: keys
  sizes: [10, 10000]
  setup: for i = 1, n do call('SET', 'key' .. i, i) end
  workloads: [INCR key7, EXPIRE key7 100, MULTI; INCR key1; DECR key2; EXEC, SCAN 0 COUNT 100, KEYS key1*]
- unit: calls
  sizes: [1, 50]
  setup: call('SET', 'n', n)
  script: for i = 1, tonumber(redis.call('GET', KEYS[1])) do redis.call('HSET', KEYS[2], 'field', i) end
  workloads: ['EVAL {script} 2 n a']
- unit: tables in cjson
  sizes: [1, 50]
  setup: call('SET', 'n', n)
  script: >-
    local all = {} for i = 1, tonumber(redis.call('GET', KEYS[1])) do all[i] = {id = i, name = 'name' .. i, score = i / 7} end
    return #cjson.decode(cjson.encode(all))
  workloads: ['EVAL {script} 1 n']
- unit: tables in cmsgpack
  sizes: [1, 50]
  setup: call('SET', 'n', n)
  script: >-
    local all = {} for i = 1, tonumber(redis.call('GET', KEYS[1])) do all[i] = {id = i, name = 'name' .. i, score = i / 7} end
    return #cmsgpack.unpack(cmsgpack.pack(all))
  workloads: ['EVAL {script} 1 n']
