"""Reads two keys repeatedly through the client-side cache of redis-py, until standard input is closed.

compat/client_cache.py starts this script to measure how long the cache returns stale values.

The key `cache:busy` is written frequently. Whenever its value changes, this script prints the previous value
and the times at which that value was first and last read, in milliseconds since the Unix epoch. The key
`cache:quiet` never changes. At the end, the script prints how many times it has read that key.
"""

import select
import sys
import time

import redis
from redis.cache import CacheConfig

host, port = sys.argv[1].split(":")
client = redis.Redis(host=host, port=int(port), protocol=3, cache_config=CacheConfig(), socket_timeout=30)
current_value, first_read_ms, last_read_ms, quiet_reads = None, 0, 0, 0
while not select.select([sys.stdin], [], [], 0)[0]:
    now_ms = time.time() * 1000
    try:
        value = client.get("cache:busy")
        quiet_reads += client.get("cache:quiet") is not None
    except redis.exceptions.RedisError:
        continue
    if value != current_value:
        if current_value is not None:
            print(int(current_value), first_read_ms, last_read_ms)
        current_value, first_read_ms = value, now_ms
    last_read_ms = now_ms
    time.sleep(0.0005)
print("quiet", quiet_reads, 0, flush=True)  # the 0 is padding: client_cache.py expects three fields per line
