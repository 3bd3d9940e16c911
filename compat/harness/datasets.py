"""Test data of all types, and a comparison of two servers that is independent of `gyre import --verify`."""

import os
import shutil
import tempfile

from harness.resp import Resp, wait_until
from harness.servers import Process, free_ports, responds_to_ping

TIMEOUT_SECONDS = 60
COLLECTION_SIZES = [1, 2, 10, 130, 600]
"""The sizes of the test collections. Redis uses a compact encoding for a collection of up to 128 or 512
elements, depending on its type. The sizes are chosen so that some are below these limits and some are above.
"""
EXPIRY_TOLERANCE_MS = 20_000
"""How much the expiry time of a key may differ between the two servers."""
FUNCTION_LIBRARY = "#!lua name=library\nredis.register_function('answer', function() return 42 end)"


class Redis:
    """A real Redis server that can be restarted with different files in its data directory."""

    def __init__(self, binary):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-dumps-")
        self.port = free_ports(1)[0]
        self.process = self.client = None

    def __enter__(self):
        self.start()
        info = self.client.call("INFO", "server").decode()
        fields = dict(line.split(":", 1) for line in info.splitlines() if ":" in line)
        is_valkey = "valkey_version" in fields
        self.version = f"Valkey {fields['valkey_version']}" if is_valkey else f"Redis {fields['redis_version']}"
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self):
        """Starts the server, which loads the RDB file in its directory if there is one."""
        command = [self.binary, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.directory, "--save", ""]
        log = os.path.join(self.directory, "log")
        self.process = Process(command, log)
        address = f"127.0.0.1:{self.port}"
        wait_until("Redis responds", lambda: responds_to_ping(address) or not self.process.running(), TIMEOUT_SECONDS)
        if not self.process.running():
            raise RuntimeError(self.process.log_tail())
        self.client = Resp(address, TIMEOUT_SECONDS)

    def stop(self):
        """Stops the server, and keeps its files for a restart."""
        self.client.close()
        self.process.stop()


def populate(client, rng):
    """Replaces a server's data with keys of all types and sizes."""
    client.call("FLUSHALL")
    client.call("FUNCTION", "LOAD", "REPLACE", FUNCTION_LIBRARY)
    for database in (0, 5):
        client.call("SELECT", database)
        for size in COLLECTION_SIZES:
            values = [random_value(rng) for _ in range(size)]
            client.call("SET", f"string:{size}", b"".join(values))
            client.call("RPUSH", f"list:{size}", *values)
            client.call("SADD", f"set:{size}", *values)
            client.call("SADD", f"integers:{size}", *(rng.randint(-(10**rng.randint(1, 18)), 10**6) for _ in values))
            client.call("HSET", f"hash:{size}", *(part for value in values for part in (value, random_value(rng))))
            client.call("ZADD", f"zset:{size}", *(part for value in values for part in (random_score(rng), value)))
            create_stream(client, rng, f"stream:{size}", values)
        if has_field_expiry(client):
            for key in ("hash:2", "hash:600"):
                client.call("HSETEX", key, "PXAT", 9 * 10**12, "FIELDS", 1, "expiring", 1)
        client.call("PFADD", "sketch", *range(1000))
        client.call("SET", "expires", "soon", "PX", 10_000_000)
        client.call("PEXPIRE", "hash:10", 20_000_000)
    client.call("SELECT", 0)


def has_field_expiry(client):
    """Whether the server has the commands for field expiry."""
    return client.call("COMMAND", "INFO", "HSETEX") != [None]


def hash_contents(client, key):
    """Returns the fields of a hash, and their expiry times."""
    pairs = sorted_pairs(client.call("HGETALL", key))
    names = [name for name, _ in pairs]
    return pairs, client.call("HPEXPIRETIME", key, "FIELDS", len(names), *names) if has_field_expiry(client) else [-1] * len(names)


def random_value(rng):
    """Returns a random value: an integer, arbitrary bytes or compressible text."""
    return rng.choice([
        lambda: str(rng.randint(-(10**rng.randint(1, 18)), 10**rng.randint(1, 18))).encode(),
        lambda: rng.randbytes(rng.randint(0, 70)),
        lambda: b"text " * rng.randint(1, 100),
    ])()  # fmt: skip


def random_score(rng):
    """Returns a random sorted set score, as a string."""
    return rng.choice([str(rng.randint(-9, 9)), repr(rng.uniform(-1e9, 1e9)), "inf", "-inf"])


def create_stream(client, rng, key, values):
    """Creates a stream with a consumer group, and with pending, acknowledged and deleted entries."""
    ids = [f"{1000 + number // 3}-{number}" for number in range(len(values))]
    for entry_id, value in zip(ids, values):
        fields = ["same", value] if rng.random() < 0.8 else ["other", value, "more", random_value(rng)]
        client.call("XADD", key, entry_id, *fields)
    client.call("XGROUP", "CREATE", key, "group", "0")
    client.call("XREADGROUP", "GROUP", "group", "one", "COUNT", len(ids) // 2 + 1, "STREAMS", key, ">")
    client.call("XREADGROUP", "GROUP", "group", "two", "COUNT", 1, "STREAMS", key, ">")
    client.call("XACK", key, "group", ids[0])
    client.call("XDEL", key, *ids[::5])


def read_all_keys(client, databases=(0, 5)):
    """Returns the type, value and expiry time of every key, indexed by database and key name."""
    keys = {}
    for database in databases:
        client.call("SELECT", database)
        for key in client.call("KEYS", "*"):
            key_type = client.call("TYPE", key)
            keys[database, key] = key_type, VALUE_READERS[key_type](client, key), client.call("PEXPIRETIME", key)
    client.call("SELECT", 0)
    return keys


def stream_contents(client, key):
    """Returns the observable state of a stream, except for idle times."""
    info = client.call("XINFO", "STREAM", key)
    info = dict(zip(info[::2], info[1::2]))
    # The last field, the lag, is computed differently before Redis 8.
    groups = [group[:-2] for group in client.call("XINFO", "GROUPS", key)]
    pending = [entry for group in groups for entry in client.call("XPENDING", key, group[1], "-", "+", 1_000_000)]
    info_fields = [b"length", b"last-generated-id", b"max-deleted-entry-id", b"entries-added"]
    consumers = [consumer for group in groups for consumer in client.call("XINFO", "CONSUMERS", key, group[1])]
    return (
        client.call("XRANGE", key, "-", "+"), [info.get(name) for name in info_fields], groups,
        [(entry_id, consumer, count) for entry_id, consumer, _, count in pending], [consumer[:4] for consumer in consumers],
    )  # fmt: skip


def sorted_pairs(reply):
    """Converts a flat reply to a sorted list of pairs."""
    return sorted(zip(reply[::2], reply[1::2]))


VALUE_READERS = {
    "string": lambda client, key: client.call("GET", key),
    "list": lambda client, key: client.call("LRANGE", key, 0, -1),
    "set": lambda client, key: sorted(client.call("SMEMBERS", key)),
    "hash": hash_contents,
    "zset": lambda client, key: [
        (member, float(score)) for member, score in sorted_pairs(client.call("ZRANGE", key, 0, -1, "WITHSCORES"))
    ],
    "stream": stream_contents,
}


def describe_difference(redis, gyre):
    """Describes the first difference between the data in Redis and in Gyre, or returns an empty string if the
    data is the same. `redis` and `gyre` are connections to the two servers.
    """
    return first_difference(read_all_keys(redis), read_all_keys(gyre))


def first_difference(redis_keys, gyre_keys, expiry_tolerance_ms=EXPIRY_TOLERANCE_MS):
    """Like `describe_difference`, for two results of `read_all_keys`."""
    for name in sorted(redis_keys.keys() | gyre_keys.keys()):
        redis_entry, gyre_entry = redis_keys.get(name), gyre_keys.get(name)
        if redis_entry is None or gyre_entry is None or redis_entry[:2] != gyre_entry[:2]:
            return f"{name} is {str(redis_entry)[:300]} in Redis, but {str(gyre_entry)[:300]} in Gyre"
        if (redis_entry[2] < 0) != (gyre_entry[2] < 0) or abs(redis_entry[2] - gyre_entry[2]) > expiry_tolerance_ms:
            return f"{name} expires at {redis_entry[2]} in Redis, but at {gyre_entry[2]} in Gyre"
    return "" if redis_keys else "neither server has any keys"
