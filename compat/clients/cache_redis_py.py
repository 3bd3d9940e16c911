"""The redis-py reader of client_cache.py: reads two keys through the client-side cache until standard input is closed.

Prints each value of the frequently written key, with the times at which it was first and last read, in milliseconds since the Unix
epoch. At the end, prints how often the unchanged key was read.
"""

import select
import sys
import time

import redis
from redis.cache import CacheConfig

host, port = sys.argv[1].split(":")
client = redis.Redis(host=host, port=int(port), protocol=3, cache_config=CacheConfig(), socket_timeout=30)
current, first_read_ms, last_read_ms, quiet_reads = None, 0, 0, 0
while not select.select([sys.stdin], [], [], 0)[0]:
    now_ms = time.time() * 1000
    try:
        value = client.get("cache:busy")
        quiet_reads += client.get("cache:quiet") is not None
    except redis.exceptions.RedisError:
        continue
    if value != current:
        if current is not None:
            print(int(current), first_read_ms, last_read_ms)
        current, first_read_ms = value, now_ms
    last_read_ms = now_ms
    time.sleep(0.0005)
print("quiet", quiet_reads, 0, flush=True)
