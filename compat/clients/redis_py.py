"""The runner for redis-py: the test cases that are common to all clients, in five client modes.

The modes `redis-py-resp2` and `redis-py-resp3` use the blocking client, and `redis-py-asyncio` uses the
asyncio client. `redis-py-cluster` and `redis-py-cluster-asyncio` use the blocking and the asyncio Redis
Cluster client. All these clients have the same method names, so each case is written once, as a coroutine.
The class `AwaitableWrapper` makes the methods of a blocking client awaitable.

A runner is a program that runs test cases with one client (see `compat/README.md`). Each case receives a `job`
(`harness.runner.Job`), which holds the settings of the run: for example, `job.entry` is the address of the
node to connect to, and `job.item_count` is the number of keys or commands in bulk cases such as `scan`.
Throughout this file, `r` is the client under test.
"""

import asyncio
import contextlib
import inspect
import time

import redis
import redis.asyncio
from redis.cluster import ClusterNode
from redis.asyncio.cluster import ClusterNode as AsyncClusterNode

from harness.resp import split_address
from harness.runner import between, equal, patterned_bytes, run

TIMEOUT_S = 30


class AwaitableWrapper:
    """Wraps a blocking client or subscriber, so that its methods can be awaited."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        method = getattr(self.inner, name)

        async def call(*args, **options):
            return method(*args, **options)

        return call


def create_client(job, address=None, db=0):
    """Creates the kind of client that `job.client` specifies."""
    host, port = split_address(address or job.entry)
    options = {"socket_timeout": TIMEOUT_S}
    if job.client == "redis-py-cluster":
        return AwaitableWrapper(redis.RedisCluster(startup_nodes=[ClusterNode(host, port)], **options))
    if job.client == "redis-py-cluster-asyncio":
        return redis.asyncio.RedisCluster(startup_nodes=[AsyncClusterNode(host, port)], **options)
    if job.client == "redis-py-asyncio":
        return redis.asyncio.Redis(host=host, port=port, db=db, protocol=3, **options)
    protocol = 2 if job.client == "redis-py-resp2" else 3
    return AwaitableWrapper(redis.Redis(host=host, port=port, db=db, protocol=protocol, **options))


@contextlib.asynccontextmanager
async def open_client(job, address=None, db=0):
    """Opens the kind of client that `job.client` specifies, and closes it when the `with` block ends."""
    new_client = create_client(job, address, db)
    try:
        yield new_client
    finally:
        close_method = "close" if isinstance(new_client, AwaitableWrapper) else "aclose"
        await getattr(new_client, close_method)()


def new_pipeline(r):
    """Returns a pipeline that does not use MULTI.

    In every client mode, the methods that add commands to the pipeline are called without `await`.
    """
    return (r.inner if isinstance(r, AwaitableWrapper) else r).pipeline(transaction=False)


async def execute(pipe, raise_on_error=True):
    """Executes a pipeline, and returns its replies."""
    replies = pipe.execute(raise_on_error=raise_on_error)
    return await replies if inspect.isawaitable(replies) else replies


def is_cluster(job):
    """Whether the job tests a cluster client."""
    return "cluster" in job.client


async def expect_error(awaitable, text):
    """Fails unless the reply is an error whose message begins with `text`."""
    try:
        reply = await awaitable
    except redis.exceptions.RedisError as error:
        if not str(error).startswith(text):
            raise AssertionError(f"expected an error {text!r}, got {error}") from error
        return
    raise AssertionError(f"expected an error {text!r}, got {reply!r}")


async def connect_case(job):
    """PING, ECHO, INFO, DBSIZE and TIME. A cluster client must discover and reach all three nodes."""
    async with open_client(job) as r:
        if is_cluster(job):
            if not isinstance(r, AwaitableWrapper):
                await r.initialize()
            nodes = (r.inner if isinstance(r, AwaitableWrapper) else r).get_nodes()
            equal(len(nodes), 3, "nodes discovered")
            for node in nodes:
                equal(await r.ping(target_nodes=node), True)
            return
        equal(await r.ping(), True)
        equal(await r.echo("a\r\nb ✓"), "a\r\nb ✓".encode())
        info = await r.info()
        equal(str(info["redis_version"]).split(".")[0], "8", "major redis_version")
        equal(info["role"], "master", "role")
        between(await r.dbsize(), 0, 1 << 62, "DBSIZE")
        seconds = (await r.time())[0]
        between(seconds, time.time() - 60, time.time() + 60, "TIME")


async def set_case(job):
    """Every option of SET."""
    key = job.key("set", "k")
    async with open_client(job) as r:
        equal(await r.set(key, "1"), True)
        equal(await r.get(key), b"1")
        equal(await r.ttl(key), -1)
        equal(await r.set(key, "2", ex=100), True)
        between(await r.ttl(key), 98, 100, "TTL after EX 100")
        equal(await r.set(key, "3", px=100_000), True)
        between(await r.pttl(key), 98_000, 100_000, "PTTL after PX 100000")
        expires_at = int(time.time()) + 200
        equal(await r.set(key, "4", exat=expires_at), True)
        between(await r.ttl(key), 197, 200, "TTL after EXAT")
        equal(await r.set(key, "5", pxat=expires_at * 1000 + 7), True)
        equal(await r.pexpiretime(key), expires_at * 1000 + 7)
        equal(await r.set(key, "6", keepttl=True), True)
        equal(await r.pexpiretime(key), expires_at * 1000 + 7, "PEXPIRETIME after KEEPTTL")
        equal(await r.set(key, "7", nx=True), None, "SET NX of an existing key")
        equal(await r.set(key, "8", xx=True), True)
        equal(await r.ttl(key), -1, "TTL after a SET without an expiry")
        equal(await r.set(key, "9", get=True), b"8")
        equal(await r.set(key, "10", nx=True, get=True), b"9", "SET NX GET of an existing key")
        equal(await r.get(key), b"9")
        equal(await r.set(key, "11", xx=True, get=True, px=50_000), b"9")
        between(await r.pttl(key), 48_000, 50_000, "PTTL after XX GET PX")
        equal(await r.delete(key), 1)
        equal(await r.set(key, "12", xx=True), None, "SET XX of a missing key")
        equal(await r.set(key, "12", xx=True, get=True), None)
        equal(await r.exists(key), 0)
        equal(await r.set(key, "13", get=True), None, "SET GET of a missing key")
        equal(await r.delete(key), 1)
        equal(await r.set(key, "14", nx=True, ex=10), True)
        equal(await r.get(key), b"14")


async def strings_case(job):
    """String commands other than SET, and generic key commands such as TYPE, RENAME and COPY."""
    key, other_key = job.key("strings", "k"), job.key("strings", "other")
    async with open_client(job) as r:
        equal(await r.setnx(key, "Hello"), True)
        equal(await r.setnx(key, "no"), False)
        equal(await r.append(key, " World"), 11)
        equal(await r.strlen(key), 11)
        equal(await r.getrange(key, -5, -1), b"World")
        equal(await r.setrange(key, 6, "Redis"), 11)
        equal(await r.getset(key, "new"), b"Hello Redis")
        equal(await r.getex(key, ex=100), b"new")
        between(await r.ttl(key), 98, 100, "TTL after GETEX EX")
        equal(await r.getex(key, persist=True), b"new")
        equal(await r.ttl(key), -1)
        equal(await r.setex(key, 100, "s"), True)
        equal(await r.psetex(key, 100_000, "p"), True)
        equal(await r.type(key), b"string")
        equal(await r.setbit(key, 7, 1), 0)
        equal(await r.get(key), b"q")
        equal(await r.getbit(key, 7), 1)
        equal(await r.bitcount(key), 4)
        equal(await r.rename(key, other_key), True)
        equal(await r.exists(key), 0)
        between(await r.ttl(other_key), 95, 100, "TTL after RENAME")
        equal(await r.copy(other_key, key), True)
        equal(await r.renamenx(key, other_key), False)
        equal(await r.getdel(key), b"q")
        equal(await r.getdel(key), None)
        equal(await r.get(key), None)
        equal(await r.delete(other_key), 1)


async def collections_case(job):
    """Hash, set, sorted set and list commands, and generic commands such as TYPE and EXPIRE on such keys."""
    type_names = ("hash", "set", "zset", "list")
    keys = [job.key("collections", name) for name in type_names]
    async with open_client(job) as r:
        for check_commands, key in zip((check_hashes, check_sets, check_sorted_sets, check_lists), keys):
            await check_commands(r, key, f"{key}:other")
        equal([await r.type(key) for key in keys], [name.encode() for name in type_names])
        equal(await r.expire(keys[0], 100), True)
        between(await r.ttl(keys[0]), 98, 100, "TTL of a hash")
        await expect_error(r.get(keys[0]), "WRONGTYPE Operation against a key")
        await expect_error(r.lpush(keys[1], "x"), "WRONGTYPE Operation against a key")
        equal(await r.rpop(keys[3]), b"e", "RPOP of the only remaining element")
        equal(await r.exists(keys[3]), 0, "EXISTS of an emptied list")
        equal(await r.delete(*keys, *(f"{key}:other" for key in keys)), 6)


async def check_hashes(r, key, _):
    """Tests hash commands, and leaves a hash at `key`."""
    equal(await r.hset(key, mapping={"a": 1, "b": 2, "c": "text"}), 3)
    equal(await r.hset(key, "a", "1", mapping={"d": 4.5}), 1)
    equal(await r.hget(key, "b"), b"2")
    equal(await r.hget(key, "none"), None)
    equal(await r.hmget(key, ["a", "none", "c"]), [b"1", None, b"text"])
    equal(await r.hgetall(key), {b"a": b"1", b"b": b"2", b"c": b"text", b"d": b"4.5"})
    equal(await r.hincrby(key, "b", 40), 42)
    equal(await r.hincrbyfloat(key, "d", 0.25), 4.75)
    equal(await r.hdel(key, "a", "c", "none"), 2)
    equal(await r.hexists(key, "a"), False)
    equal(await r.hlen(key), 2)
    equal(await r.hscan(key, count=100), (0, {b"b": b"42", b"d": b"4.75"}))


async def check_sets(r, key, other_key):
    """Tests set commands, and leaves sets at `key` and `other`."""
    equal(await r.sadd(key, "a", "b", "c"), 3)
    equal(await r.sadd(key, "c"), 0)
    equal(await r.smembers(key), {b"a", b"b", b"c"})
    equal([bool(await r.sismember(key, member)) for member in "ax"], [True, False])
    equal(await r.srem(key, "a", "none"), 1)
    equal(await r.sadd(other_key, "c", "d"), 2)
    equal(await r.sinter([key, other_key]), {b"c"})
    cursor, page = await r.sscan(key, count=100)
    equal((cursor, sorted(page)), (0, [b"b", b"c"]))
    equal(await r.spop(key) in (b"b", b"c"), True, "SPOP")
    equal(await r.scard(key), 1)


async def check_sorted_sets(r, key, other_key):
    """Tests sorted set commands, and leaves sorted sets at `key` and `other`."""
    equal(await r.zadd(key, {"a": 1, "b": 2, "c": 3.5}), 3)
    equal(await r.zadd(key, {"a": 1.25, "b": 2}, ch=True), 1)
    equal(as_tuples(await r.zrange(key, 0, -1, withscores=True)), [(b"a", 1.25), (b"b", 2.0), (b"c", 3.5)])
    equal(await r.zrange(key, 0, 0, desc=True), [b"c"])
    equal(await r.zrangebyscore(key, "(1.25", "+inf"), [b"b", b"c"])
    equal(await r.zincrby(key, 0.5, "a"), 1.75)
    equal([await r.zscore(key, member) for member in ("a", "none")], [1.75, None])
    equal([await r.zrank(key, member) for member in ("c", "none")], [2, None])
    equal(await r.zadd(other_key, {"a": 10}), 1)
    equal(await r.zunionstore(other_key, {key: 2, other_key: 1}), 3)
    equal(await r.zscore(other_key, "a"), 13.5)
    equal(as_tuples(await r.zpopmin(key, 1)), [(b"a", 1.75)])
    equal(await r.zcard(key), 2)


def as_tuples(replies):
    """Converts member-score pairs to tuples. redis-py returns them as tuples with RESP2, but as lists with
    RESP3.
    """
    return [tuple(pair) for pair in replies]


async def check_lists(r, key, other_key):
    """Tests list commands, and leaves one-element lists at `key` and `other`."""
    equal(await r.rpush(key, "b", "c", "d"), 3)
    equal(await r.lpush(key, "a"), 4)
    equal(await r.lrange(key, 0, -1), [b"a", b"b", b"c", b"d"])
    equal([await r.lindex(key, i) for i in (-1, 9)], [b"d", None])
    equal([await r.lpos(key, element) for element in ("c", "none")], [2, None])
    equal(await r.lpop(key, 2), [b"a", b"b"])
    equal(await r.rpush(key, "e", "f"), 4)
    equal(await r.rpop(key), b"f")
    equal(await r.ltrim(key, 1, -1), True)
    equal(await r.lmove(key, other_key, "LEFT", "RIGHT"), b"d")
    equal(await r.llen(key), 1)


async def binary_case(job):
    """Keys and values may contain every byte value."""
    all_bytes = bytes(range(256)) + b"\r\n$5\r\n\x00"
    key = job.key("binary").encode() + all_bytes
    async with open_client(job) as r:
        equal(await r.set(key, all_bytes), True)
        equal(await r.get(key), all_bytes)
        equal(await r.strlen(key), len(all_bytes))
        equal(await r.append(key, b"\xff\x00"), len(all_bytes) + 2)
        equal(await r.get(key), all_bytes + b"\xff\x00")
        equal(await r.delete(key), 1)


async def empty_case(job):
    """An empty string is distinct from nil, which is the reply for a missing key."""
    key = job.key("empty")
    async with open_client(job) as r:
        equal(await r.get(key), None)
        equal(await r.strlen(key), 0)
        equal(await r.set(key, b""), True)
        equal(await r.get(key), b"")
        equal(await r.exists(key), 1)
        equal(await r.strlen(key), 0)
        equal(await r.getrange(key, 0, -1), b"")
        equal(await r.append(key, b""), 0)
        equal(await r.delete(key), 1)


async def unicode_case(job):
    """Keys and values may contain non-ASCII characters."""
    async with open_client(job) as r:
        for name in ("ключ", "鍵", "🔑 clé", "a\u0301", "مفتاح"):
            key = job.key("unicode", name)
            equal(await r.set(key, name * 3), True)
            equal(await r.get(key), (name * 3).encode())
            equal(await r.strlen(key), len((name * 3).encode()))
            equal(await r.delete(key), 1)


async def check_value_round_trip(job, case, size):
    """A value of `size` bytes is read back unchanged by GET, and its last bytes by GETRANGE."""
    key, value = job.key(case), patterned_bytes(size)
    async with open_client(job) as r:
        equal(await r.set(key, value), True)
        returned_value = await r.get(key)
        equal(returned_value == value, True, f"GET returns the {size} bytes unchanged (got {len(returned_value or b'')} bytes)")
        equal(await r.strlen(key), size)
        equal(await r.getrange(key, size - 5, -1), value[-5:])
        equal(await r.delete(key), 1)
        equal(await r.get(key), None)


async def one_mib_case(job):
    """A value of 1 MiB."""
    await check_value_round_trip(job, "1mib", 1 << 20)


async def sixty_four_mib_case(job):
    """A value of 64 MiB."""
    await check_value_round_trip(job, "64mib", 64 << 20)


async def pipeline_case(job):
    """The replies to a pipeline of `job.item_count` commands arrive in order.

    A command that fails does not affect the other commands in its pipeline.
    """
    async with open_client(job) as r:
        pipe = new_pipeline(r)
        key_count = job.item_count // 2
        for i in range(key_count):
            pipe.set(job.untagged_key("pipeline", i), i)
            pipe.get(job.untagged_key("pipeline", i))
        replies = await execute(pipe)
        equal(len(replies), key_count * 2)
        equal(replies[0::2], [True] * key_count, "SET replies")
        equal(replies[1::2], [str(i).encode() for i in range(key_count)], "GET replies")
        pipe = new_pipeline(r)
        key = job.key("pipeline", "mixed")
        pipe.set(key, "text").incr(key).get(key)
        replies = await execute(pipe, raise_on_error=False)
        equal(replies[0], True)
        equal(isinstance(replies[1], redis.ResponseError), True, "only the INCR of a non-number fails")
        equal(replies[2], b"text")
        pipe = new_pipeline(r)
        for i in range(key_count):
            pipe.delete(job.untagged_key("pipeline", i))
        equal(sum(await execute(pipe)), key_count, "keys deleted")


async def expiry_case(job):
    """Keys expire on time, and the EXPIRE commands honor the options NX, XX, GT and LT."""
    key = job.key("expiry")
    async with open_client(job) as r:
        equal(await r.set(key, "v", px=300), True)
        equal(await r.get(key), b"v")
        await wait_until_expired(r, key)
        equal(await r.exists(key), 0)
        equal(await r.ttl(key), -2)
        equal(await r.expire(key, 10), False)
        equal(await r.set(key, "v"), True)
        equal(await r.ttl(key), -1)
        equal(await r.expire(key, 100, xx=True), False)
        equal(await r.expire(key, 100, nx=True), True)
        equal(await r.expire(key, 50, gt=True), False)
        equal(await r.expire(key, 200, gt=True), True)
        equal(await r.pexpire(key, 100_000, lt=True), True)
        between(await r.pttl(key), 98_000, 100_000, "PTTL after PEXPIRE LT")
        expires_at = int(time.time()) + 500
        equal(await r.expireat(key, expires_at), True)
        equal(await r.expiretime(key), expires_at)
        equal(await r.pexpireat(key, expires_at * 1000 + 5), True)
        equal(await r.pexpiretime(key), expires_at * 1000 + 5)
        equal(await r.persist(key), True)
        equal(await r.persist(key), False)
        equal(await r.expiretime(key), -1)
        equal(await r.expire(key, -1), True)
        equal(await r.get(key), None)


async def wait_until_expired(r, key):
    """Waits up to three seconds for the key to expire."""
    deadline = time.monotonic() + 3
    while await r.get(key) is not None:
        if time.monotonic() > deadline:
            raise AssertionError("the key has not expired")
        await asyncio.sleep(0.02)


async def counters_case(job):
    """INCR and related commands, including a pipeline of 1,000 increments."""
    key = job.key("counters")
    async with open_client(job) as r:
        equal(await r.incr(key), 1)
        equal(await r.incrby(key, 41), 42)
        equal(await r.decr(key), 41)
        equal(await r.decrby(key, 100), -59)
        equal(await r.get(key), b"-59")
        equal(await r.set(key, "9223372036854775806"), True)
        equal(await r.incr(key), 9223372036854775807)
        await expect_error(r.incr(key), "increment or decrement would overflow")
        equal(await r.set(key, "10.5"), True)
        equal(await r.incrbyfloat(key, 0.1), 10.6)
        equal(await r.delete(key), 1)
        pipe = new_pipeline(r)
        for _ in range(1000):
            pipe.incr(key)
        equal(await execute(pipe), list(range(1, 1001)), "1,000 pipelined INCRs")
        equal(await r.get(key), b"1000")
        equal(await r.delete(key), 1)


async def mget_case(job):
    """MSET, MGET and MSETNX.

    The keys are in many slots for a standalone client, and in one slot for a cluster client.
    """
    make_key = job.key if is_cluster(job) else job.untagged_key
    keys = [make_key("mget", i) for i in range(100)]
    async with open_client(job) as r:
        equal(await r.mset({key: f"v{i}" for i, key in enumerate(keys)}), True)
        values = [f"v{i}".encode() for i in range(100)]
        equal(await r.mget(keys), values)
        equal(await r.mget(keys[0], make_key("mget", "none"), keys[0]), [b"v0", None, b"v0"])
        equal(await r.msetnx({keys[0]: "x", make_key("mget", "new"): "x"}), False)
        equal(await r.exists(make_key("mget", "new")), 0)
        equal(await r.delete(*keys), 100)
        equal(await r.msetnx({keys[0]: "x", keys[1]: "y"}), True)
        equal(await r.delete(*keys), 2)


async def del_exists_case(job):
    """DEL, UNLINK, EXISTS and TOUCH reply with the correct number of keys."""
    make_key = job.key if is_cluster(job) else job.untagged_key
    a, b, c = (make_key("del", i) for i in "abc")
    async with open_client(job) as r:
        await r.mset({a: 1, b: 2, c: 3})
        equal(await r.exists(a, b, c, make_key("del", "none")), 3)
        equal(await r.exists(a, a), 2, "EXISTS of one key twice")
        equal(await r.touch(a, b, make_key("del", "none")), 2)
        equal(await r.delete(a, make_key("del", "none")), 1)
        equal(await r.delete(a), 0)
        equal(await r.delete(b, b), 1, "DEL of one key twice")
        equal(await r.unlink(c), 1)
        equal(await r.exists(a, b, c), 0)


async def scan_case(job):
    """After `job.item_count` keys have been written, SCAN with a pattern finds exactly those keys.

    A standalone client sees each key once. A cluster client scans every node and merges the results. Each
    Gyre node returns the keys of the whole cluster, so a cluster client sees duplicates, which SCAN allows.
    """
    expected_keys = {job.untagged_key("scan", i).encode() for i in range(job.item_count)}
    async with open_client(job) as r:
        pipe = new_pipeline(r)
        for key in expected_keys:
            pipe.set(key, "v")
        await execute(pipe)
        found_keys = await scan_all(r, job.untagged_key("scan", "*"))
        equal(len(set(found_keys)), len(expected_keys), "distinct keys found")
        equal(set(found_keys) == expected_keys, True, "the keys found are the keys written")
        if not is_cluster(job):
            equal(len(found_keys), len(expected_keys), "keys found, including duplicates")
        pipe = new_pipeline(r)
        for key in expected_keys:
            # With the asyncio cluster client, `pipe.unlink(key)` would not add a command to the pipeline.
            pipe.execute_command("UNLINK", key)
        equal(sum(await execute(pipe)), len(expected_keys), "keys unlinked")
        equal(await scan_all(r, job.untagged_key("scan", "*")), [], "keys found after UNLINK")


async def scan_all(r, match):
    """Every key that `scan_iter` yields."""
    if isinstance(r, AwaitableWrapper):
        return list(r.inner.scan_iter(match=match, count=1000))
    return [key async for key in r.scan_iter(match=match, count=1000)]


async def errors_case(job):
    """Error messages match Redis's, and the connection remains usable after each error."""
    key = job.key("errors")
    async with open_client(job) as r:
        await r.set(key, "text")
        await expect_error(r.incr(key), "value is not an integer or out of range")
        await expect_error(r.incrbyfloat(key, 1.0), "value is not a valid float")
        await expect_error(r.execute_command("SET", key, "v", "BOGUS"), "syntax error")
        await expect_error(r.execute_command("SET", key, "v", "EX", "0"), "invalid expire time in 'set' command")
        await expect_error(r.execute_command("SET", key, "v", "NX", "XX"), "syntax error")
        await expect_error(r.execute_command("GET", key, "more"), "wrong number of arguments for 'get' command")
        await expect_error(r.execute_command("SETRANGE", key, "-1", "v"), "offset is out of range")
        await expect_error(r.rename(job.key("errors", "none"), key), "no such key")
        equal(await r.get(key), b"text")
        equal(await r.delete(key), 1)


async def unknown_case(job):
    """An unknown command gets an error reply, and the connection stays open."""
    async with open_client(job) as r:
        routing = {}
        if is_cluster(job):
            await r.ping()
            inner = r.inner if isinstance(r, AwaitableWrapper) else r
            routing = {"target_nodes": inner.get_nodes()[0]}
        old_client_id = await r.client_id(**routing)
        await expect_error(r.execute_command("FOO.BAR", "x", **routing), "unknown command 'FOO.BAR'")
        await expect_error(r.execute_command("CLIENT NOSUCH", **routing), "unknown subcommand 'NOSUCH'")
        equal(await r.client_id(**routing), old_client_id, "CLIENT ID after unknown commands")


async def reconnect_case(job):
    """The client reconnects automatically after CLIENT KILL closes its connection."""
    key = job.key("reconnect")
    async with open_client(job) as r:
        equal(await r.set(key, "v"), True)
        routing = {}
        if is_cluster(job):
            inner = r.inner if isinstance(r, AwaitableWrapper) else r
            routing = {"target_nodes": inner.get_node_from_key(key)}
        old_client_id = await r.client_id(**routing)
        kill_reply = r.execute_command("CLIENT KILL", "ID", old_client_id, "SKIPME", "no", **routing)
        equal(int(await kill_reply), 1, "CLIENT KILL")
        equal(await retry_while_disconnected(lambda: r.get(key)), b"v")
        new_client_id = await retry_while_disconnected(lambda: r.client_id(**routing))
        equal(new_client_id != old_client_id, True, "CLIENT ID has changed")
        equal(await r.delete(key), 1)


async def rebalancing_case(job):
    """Every write can be read back while nodes join and leave the cluster.

    The case runs until `compat/rebalancing.py` sets the key `rebalancing:done`.
    """
    rounds = 0
    async with open_client(job) as r:
        while await retry_while_disconnected(lambda: r.get("rebalancing:done")) is None:
            rounds += 1
            for i in range(20):
                key, value = job.untagged_key("rebalancing", i), f"{rounds}"
                await retry_while_disconnected(lambda key=key, value=value: r.set(key, value))
                equal(await retry_while_disconnected(lambda key=key: r.get(key)), value.encode(), key)
    between(rounds, 10, 1 << 62, "completed rounds of writing and reading all keys")


async def retry_while_disconnected(request):
    """Returns the result of `request()`, retrying for up to five seconds if the client is disconnected."""
    deadline = time.monotonic() + 5
    while True:
        try:
            return await request()
        except redis.ConnectionError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.05)


async def databases_case(job):
    """Each database has its own keys, and FLUSHDB empties only the selected database.

    FLUSHDB is tested only if the runner was started with `--may-flush`.
    """
    key = job.key("databases")
    async with open_client(job) as db0, open_client(job, db=9) as db9:
        await db0.set(key, "0")
        equal(await db9.get(key), None)
        equal(await db9.set(key, "9"), True)
        equal(await db0.get(key), b"0")
        equal(await db9.get(key), b"9")
        between(await db9.dbsize(), 1, 1 << 62, "DBSIZE of database 9")
        if job.may_flush:
            equal(await db9.flushdb(), True)
            equal(await db9.dbsize(), 0, "DBSIZE after FLUSHDB")
            equal(await db9.get(key), None)
            equal(await db9.set(key, "again"), True)
            equal(await db9.get(key), b"again", "a write after FLUSHDB")
        equal(await db9.delete(key), 1)
        equal(await db0.get(key), b"0", "database 0 is unchanged")
        equal(await db0.delete(key), 1)
        await expect_error(db0.execute_command("SELECT", "99"), "DB index is out of range")


async def nodes_case(job):
    """A write acknowledged by one node is visible on every node."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_client(job, address)) for address in job.nodes]
        for i, writer in enumerate(clients):
            for j in range(10):
                key = job.untagged_key("nodes", f"{i}:{j}")
                equal(await writer.set(key, f"{i}-{j}"), True)
                for reader in clients:
                    equal(await reader.get(key), f"{i}-{j}".encode())
            counter = job.untagged_key("nodes", "counter")
            equal([await node_client.incr(counter) for node_client in clients], [i * 3 + n for n in (1, 2, 3)])
        for reader in clients:
            equal(await reader.get(counter), b"9")
        equal(await clients[0].delete(counter), 1)
        for i in range(len(clients)):
            equal(await clients[-1].delete(*[job.untagged_key("nodes", f"{i}:{j}") for j in range(10)]), 10)


async def pubsub_case(job):
    """Channel and pattern subscribers on every node receive the messages published on any node."""
    channel, pattern = job.key("pubsub", "news"), job.key("pubsub", "n*")
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_client(job, address)) for address in job.nodes]
        subscribers = []
        for node_client in clients:
            pubsub = node_client.inner.pubsub() if isinstance(node_client, AwaitableWrapper) else node_client.pubsub()
            subscribers.append(AwaitableWrapper(pubsub) if isinstance(node_client, AwaitableWrapper) else pubsub)
            await subscribers[-1].subscribe(channel)
            await subscribers[-1].psubscribe(pattern)
            equal([(await next_message(subscribers[-1]))["type"] for _ in range(2)], ["subscribe", "psubscribe"])
        for i, publisher in enumerate(clients):
            equal(await publisher.publish(channel, f"from {i}"), 2 * len(clients), "receivers")
            for subscriber in subscribers:
                messages = [await next_message(subscriber) for _ in range(2)]
                equal([message["type"] for message in messages], ["message", "pmessage"])
                equal([message["data"] for message in messages], [f"from {i}".encode()] * 2)
            equal(await publisher.pubsub_numsub(channel), [(channel.encode(), len(clients))])
        for subscriber in subscribers:
            await subscriber.unsubscribe()
            equal((await next_message(subscriber))["type"], "unsubscribe")
            await (subscriber.close() if isinstance(subscriber, AwaitableWrapper) else subscriber.aclose())


async def next_message(subscriber):
    """Waits for a subscriber's next message."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        message = await subscriber.get_message(timeout=1)
        if message is not None:
            return message
    raise AssertionError("no message arrived")


run({
    "connect": connect_case, "set": set_case, "strings": strings_case, "collections": collections_case,
    "binary": binary_case, "empty": empty_case, "unicode": unicode_case, "1mib": one_mib_case,
    "64mib": sixty_four_mib_case, "pipeline": pipeline_case, "expiry": expiry_case, "counters": counters_case,
    "mget-mset": mget_case, "del-exists": del_exists_case, "scan": scan_case, "errors": errors_case,
    "unknown": unknown_case, "reconnect": reconnect_case, "rebalancing": rebalancing_case,
    "databases": databases_case, "nodes": nodes_case, "pubsub": pubsub_case,
})  # fmt: skip
