"""The runner for valkey-glide, an asyncio Python client that is implemented mostly in Rust.

It runs the test cases that are common to all clients, in standalone mode and in cluster mode. The client uses
RESP3, sends all requests for a node over one connection, and returns strings as bytes.

A runner is a program that runs test cases with one client (see `compat/README.md`). Each case receives a `job`
(`harness.runner.Job`), which holds the settings of the run: for example, `job.entry` is the address of the
node to connect to, and `job.item_count` is the number of keys or commands in bulk cases such as `scan`.
Throughout this file, `r` is the client under test.
"""

import asyncio
import contextlib
import time

import glide
from glide import (
    BackoffStrategy, Batch, ByAddressRoute, ClusterBatch, ClusterScanCursor, ConditionalChange, ExpireOptions,
    ExpiryGetEx, ExpirySet, ExpiryType, ExpiryTypeGetEx, GlideClient, GlideClientConfiguration,
    GlideClusterClient, GlideClusterClientConfiguration, InfBound, ListDirection, NodeAddress, RangeByIndex,
    RangeByScore, RequestError, ScoreBoundary,
)  # fmt: skip

from harness.resp import split_address
from harness.runner import between, equal, patterned_bytes, run

TIMEOUT_MS = 30_000
NX, XX = ConditionalChange.ONLY_IF_DOES_NOT_EXIST, ConditionalChange.ONLY_IF_EXISTS


@contextlib.asynccontextmanager
async def open_client(job, address=None, database=None):
    """Opens the kind of client that `job.client` specifies, and closes it when the `with` block ends."""
    host, port = split_address(address or job.entry)
    reconnect_strategy = BackoffStrategy(num_of_retries=5, factor=20, exponent_base=2)
    options = {"request_timeout": TIMEOUT_MS, "reconnect_strategy": reconnect_strategy, "client_name": "compat"}
    nodes = [NodeAddress(host, port)]
    if is_cluster(job):
        new_client = await GlideClusterClient.create(GlideClusterClientConfiguration(nodes, **options))
    else:
        options["database_id"] = database
        new_client = await GlideClient.create(GlideClientConfiguration(nodes, **options))
    try:
        yield new_client
    finally:
        await new_client.close()


def is_cluster(job):
    """Whether the job tests a cluster client."""
    return job.client == "glide-cluster"


async def send_pipeline(r, commands, raise_on_error=True):
    """Sends `commands` as a pipeline (a non-atomic batch), and returns the replies."""
    pipeline = ClusterBatch(is_atomic=False) if isinstance(r, GlideClusterClient) else Batch(is_atomic=False)
    for command in commands:
        pipeline.custom_command([str(part) for part in command])
    return await r.exec(pipeline, raise_on_error=raise_on_error)


async def expect_error(awaitable, text):
    """Fails unless the reply is an error that contains `text`."""
    try:
        reply = await awaitable
    except RequestError as error:
        if text not in str(error):
            raise AssertionError(f"expected an error {text!r}, got {error}") from error
        return
    raise AssertionError(f"expected an error {text!r}, got {reply!r}")


async def connect_case(job):
    """PING, ECHO and INFO. A cluster client must reach every node."""
    async with open_client(job) as r:
        equal(await r.ping(), b"PONG")
        equal(await r.echo("a\r\nb ✓"), "a\r\nb ✓".encode())
        if is_cluster(job):
            for node in job.nodes:
                equal(await r.ping(route=ByAddressRoute(*split_address(node))), b"PONG")
            return
        info = (await r.info()).decode()
        equal("redis_version:8." in info, True, "redis_version:8 in INFO")
        equal("role:master" in info, True, "role:master in INFO")
        equal(await r.client_getname(), b"compat")


async def set_case(job):
    """Every option of SET."""
    key, expires_at = job.key("set", "k"), int(time.time()) + 200
    seconds, millis = (lambda n: ExpirySet(ExpiryType.SEC, n)), (lambda n: ExpirySet(ExpiryType.MILLSEC, n))
    async with open_client(job) as r:
        equal(await r.set(key, "1"), "OK")
        equal(await r.ttl(key), -1)
        equal(await r.set(key, "2", expiry=seconds(100)), "OK")
        between(await r.ttl(key), 98, 100, "TTL after EX 100")
        equal(await r.set(key, "3", expiry=millis(100_000)), "OK")
        between(await r.pttl(key), 98_000, 100_000, "PTTL after PX 100000")
        equal(await r.set(key, "4", expiry=ExpirySet(ExpiryType.UNIX_SEC, expires_at)), "OK")
        equal(await r.expiretime(key), expires_at)
        equal(await r.set(key, "5", expiry=ExpirySet(ExpiryType.UNIX_MILLSEC, expires_at * 1000 + 7)), "OK")
        equal(await r.pexpiretime(key), expires_at * 1000 + 7)
        equal(await r.set(key, "6", expiry=ExpirySet(ExpiryType.KEEP_TTL, None)), "OK")
        equal(await r.pexpiretime(key), expires_at * 1000 + 7, "PEXPIRETIME after KEEPTTL")
        equal(await r.set(key, "7", conditional_set=NX), None, "SET NX of an existing key")
        equal(await r.set(key, "8", conditional_set=XX), "OK")
        equal(await r.ttl(key), -1, "TTL after a SET without an expiry")
        equal(await r.set(key, "9", return_old_value=True), b"8")
        equal(await r.set(key, "10", conditional_set=NX, return_old_value=True), b"9")
        equal(await r.set(key, "11", XX, millis(50_000), True), b"9")
        between(await r.pttl(key), 48_000, 50_000, "PTTL after XX GET PX")
        equal(await r.delete([key]), 1)
        equal(await r.set(key, "12", conditional_set=XX), None, "SET XX of a missing key")
        equal(await r.set(key, "13", return_old_value=True), None, "SET GET of a missing key")
        equal(await r.delete([key]), 1)
        equal(await r.set(key, "14", NX, seconds(10)), "OK")
        equal(await r.get(key), b"14")
        equal(await r.delete([key]), 1)


async def strings_case(job):
    """String commands other than SET, and generic key commands such as TYPE, RENAME and COPY."""
    key, other_key = job.key("strings", "k"), job.key("strings", "other")
    async with open_client(job) as r:
        equal(await r.append(key, "Hello"), 5)
        equal(await r.append(key, " World"), 11)
        equal(await r.strlen(key), 11)
        equal(await r.getrange(key, -5, -1), b"World")
        equal(await r.setrange(key, 6, "Redis"), 11)
        equal(await r.set(other_key, "Jello Regis"), "OK")
        equal(await r.lcs(key, other_key), b"ello Reis")
        equal(await r.getex(key, ExpiryGetEx(ExpiryTypeGetEx.SEC, 100)), b"Hello Redis")
        between(await r.ttl(key), 98, 100, "TTL after GETEX EX")
        equal(await r.getex(key, ExpiryGetEx(ExpiryTypeGetEx.PERSIST, None)), b"Hello Redis")
        equal(await r.ttl(key), -1)
        equal(await r.type(key), b"string")
        equal(await r.setbit(key, 7, 1), 0)
        equal(await r.getbit(key, 7), 1)
        equal(await r.bitcount(other_key), 43)
        equal(await r.renamenx(key, other_key), False)
        equal(await r.rename(key, other_key), "OK")
        equal(await r.copy(other_key, key), True)
        equal(await r.getdel(key), b"Iello Redis")
        equal(await r.getdel(key), None)
        equal(await r.delete([key, other_key]), 1)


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
        await expect_error(r.get(keys[0]), "Operation against a key holding the wrong kind of value")
        equal(await r.rpop(keys[3]), b"e", "RPOP of the only remaining element")
        equal(await r.exists([keys[3]]), 0, "EXISTS of an emptied list")
        equal(await r.delete([*keys, *(f"{key}:other" for key in keys)]), 6)


async def check_hashes(r, key, _):
    """Tests hash commands, and leaves a hash at `key`."""
    equal(await r.hset(key, {"a": "1", "b": "2", "c": "text"}), 3)
    equal(await r.hget(key, "b"), b"2")
    equal(await r.hget(key, "none"), None)
    equal(await r.hmget(key, ["a", "none", "c"]), [b"1", None, b"text"])
    equal(await r.hgetall(key), {b"a": b"1", b"b": b"2", b"c": b"text"})
    equal(await r.hincrby(key, "b", 40), 42)
    equal(await r.hincrbyfloat(key, "a", 0.25), 1.25)
    equal(await r.hdel(key, ["a", "none"]), 1)
    equal(await r.hexists(key, "a"), False)
    equal(await r.hlen(key), 2)
    cursor, page = await r.hscan(key, "0", count=100)
    equal((cursor, dict(zip(page[::2], page[1::2]))), (b"0", {b"b": b"42", b"c": b"text"}))


async def check_sets(r, key, other_key):
    """Tests set commands, and leaves sets at `key` and `other`."""
    equal(await r.sadd(key, ["a", "b", "c"]), 3)
    equal(await r.sadd(key, ["c"]), 0)
    equal(await r.smembers(key), {b"a", b"b", b"c"})
    equal([await r.sismember(key, member) for member in "ax"], [True, False])
    equal(await r.srem(key, ["a", "none"]), 1)
    equal(await r.sadd(other_key, ["c", "d"]), 2)
    equal(await r.sinter([key, other_key]), {b"c"})
    cursor, page = await r.sscan(key, "0", count=100)
    equal((cursor, sorted(page)), (b"0", [b"b", b"c"]))
    equal(await r.spop(key) in (b"b", b"c"), True, "SPOP")
    equal(await r.scard(key), 1)


async def check_sorted_sets(r, key, other_key):
    """Tests sorted set commands, and leaves sorted sets at `key` and `other`."""
    equal(await r.zadd(key, {"a": 1, "b": 2, "c": 3.5}), 3)
    equal(await r.zrange_withscores(key, RangeByIndex(0, -1)), {b"a": 1.0, b"b": 2.0, b"c": 3.5})
    above_one = RangeByScore(ScoreBoundary(1, is_inclusive=False), InfBound.POS_INF)
    equal(await r.zrange(key, above_one), [b"b", b"c"])
    equal(await r.zincrby(key, 0.5, "a"), 1.5)
    equal([await r.zscore(key, member) for member in ("a", "none")], [1.5, None])
    equal([await r.zrank(key, member) for member in ("c", "none")], [2, None])
    equal(await r.zadd(other_key, {"a": 10}), 1)
    equal(await r.zunionstore(other_key, [(key, 2), (other_key, 1)]), 3)
    equal(await r.zscore(other_key, "a"), 13.0)
    equal(await r.zpopmin(key), {b"a": 1.5})
    equal(await r.zcard(key), 2)


async def check_lists(r, key, other_key):
    """Tests list commands, and leaves one-element lists at `key` and `other`."""
    equal(await r.rpush(key, ["b", "c", "d"]), 3)
    equal(await r.lpush(key, ["a"]), 4)
    equal(await r.lrange(key, 0, -1), [b"a", b"b", b"c", b"d"])
    equal([await r.lindex(key, i) for i in (-1, 9)], [b"d", None])
    equal([await r.lpos(key, element) for element in ("c", "none")], [2, None])
    equal(await r.lpop_count(key, 2), [b"a", b"b"])
    equal(await r.rpush(key, ["e", "f"]), 4)
    equal(await r.rpop(key), b"f")
    equal(await r.ltrim(key, 1, -1), "OK")
    equal(await r.lmove(key, other_key, ListDirection.LEFT, ListDirection.RIGHT), b"d")
    equal(await r.llen(key), 1)


async def binary_case(job):
    """Keys and values may contain every byte value."""
    all_bytes = bytes(range(256)) + b"\r\n$5\r\n\x00"
    key = job.key("binary").encode() + all_bytes
    async with open_client(job) as r:
        equal(await r.set(key, all_bytes), "OK")
        equal(await r.get(key), all_bytes)
        equal(await r.strlen(key), len(all_bytes))
        equal(await r.delete([key]), 1)


async def empty_case(job):
    """An empty string is distinct from nil, which is the reply for a missing key."""
    key = job.key("empty")
    async with open_client(job) as r:
        equal(await r.get(key), None)
        equal(await r.set(key, b""), "OK")
        equal(await r.get(key), b"")
        equal(await r.exists([key]), 1)
        equal(await r.strlen(key), 0)
        equal(await r.delete([key]), 1)


async def unicode_case(job):
    """Keys and values may contain non-ASCII characters."""
    async with open_client(job) as r:
        for name in ("ключ", "鍵", "🔑 clé", "a\u0301"):
            key = job.key("unicode", name)
            equal(await r.set(key, name), "OK")
            equal(await r.get(key), name.encode())
            equal(await r.delete([key]), 1)


async def check_value_round_trip(job, case, size):
    """A value of `size` bytes is read back unchanged."""
    key, value = job.key(case), patterned_bytes(size)
    async with open_client(job) as r:
        equal(await r.set(key, value), "OK")
        equal(await r.get(key) == value, True, "GET returns the value unchanged")
        equal(await r.strlen(key), size)
        equal(await r.delete([key]), 1)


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
    key_count = job.item_count // 2
    keys = [job.untagged_key("pipeline", i) for i in range(key_count)]
    async with open_client(job) as r:
        commands = [command for i, key in enumerate(keys) for command in (("SET", key, i), ("GET", key))]
        replies = await send_pipeline(r, commands)
        equal(replies[0::2], ["OK"] * key_count, "SET replies")
        equal(replies[1::2], [str(i).encode() for i in range(key_count)], "GET replies")
        key = job.key("pipeline", "mixed")
        replies = await send_pipeline(r, [("SET", key, "text"), ("INCR", key), ("GET", key)], raise_on_error=False)
        equal(replies[0], "OK")
        equal(isinstance(replies[1], RequestError), True, "only the INCR of a non-number fails")
        equal(replies[2], b"text")
        equal(sum(await send_pipeline(r, [("DEL", written_key) for written_key in [*keys, key]])), key_count + 1, "keys deleted")


async def expiry_case(job):
    """Keys expire on time, and the EXPIRE commands honor the options NX, XX, GT and LT."""
    key, expires_at = job.key("expiry"), int(time.time()) + 500
    async with open_client(job) as r:
        equal(await r.set(key, "v", expiry=ExpirySet(ExpiryType.MILLSEC, 300)), "OK")
        deadline = time.monotonic() + 3
        while await r.get(key) is not None:
            between(time.monotonic(), 0, deadline, "the time at which the key still exists, although it should have expired")
            await asyncio.sleep(0.02)
        equal(await r.ttl(key), -2)
        equal(await r.expire(key, 10), False)
        equal(await r.set(key, "v"), "OK")
        equal(await r.expire(key, 100, ExpireOptions.HasExistingExpiry), False)
        equal(await r.expire(key, 100, ExpireOptions.HasNoExpiry), True)
        equal(await r.expire(key, 50, ExpireOptions.NewExpiryGreaterThanCurrent), False)
        equal(await r.pexpire(key, 50_000, ExpireOptions.NewExpiryLessThanCurrent), True)
        between(await r.pttl(key), 48_000, 50_000, "PTTL after PEXPIRE LT")
        equal(await r.expireat(key, expires_at), True)
        equal(await r.expiretime(key), expires_at)
        equal(await r.pexpireat(key, expires_at * 1000 + 5), True)
        equal(await r.pexpiretime(key), expires_at * 1000 + 5)
        equal(await r.persist(key), True)
        equal(await r.ttl(key), -1)
        equal(await r.expire(key, -1), True)
        equal(await r.exists([key]), 0)


async def counters_case(job):
    """INCR and related commands, including 500 concurrent increments."""
    key = job.key("counters")
    async with open_client(job) as r:
        equal(await r.incr(key), 1)
        equal(await r.incrby(key, 41), 42)
        equal(await r.decr(key), 41)
        equal(await r.decrby(key, 100), -59)
        equal(await r.incrbyfloat(key, 0.5), -58.5)
        equal(await r.set(key, "9223372036854775807"), "OK")
        await expect_error(r.incr(key), "overflow")
        equal(await r.delete([key]), 1)
        replies = await asyncio.gather(*(r.incr(key) for _ in range(500)))
        equal(sorted(replies), list(range(1, 501)), "500 concurrent INCRs")
        equal(await r.delete([key]), 1)


async def mget_case(job):
    """MSET and MGET on keys in many slots, and MSETNX on keys in one slot.

    The cluster client splits MSET and MGET into one command per slot.
    """
    keys = [job.untagged_key("mget", i) for i in range(100)]
    a, b = job.key("mget", "a"), job.key("mget", "b")
    async with open_client(job) as r:
        equal(await r.mset({key: f"v{i}" for i, key in enumerate(keys)}), "OK")
        equal(await r.mget(keys), [f"v{i}".encode() for i in range(100)])
        equal(await r.mget([keys[0], job.untagged_key("mget", "none"), keys[0]]), [b"v0", None, b"v0"])
        equal(await r.msetnx({a: "x", b: "y"}), True)
        equal(await r.msetnx({a: "z"}), False)
        equal(await r.delete([*keys, a, b]), 102)


async def del_exists_case(job):
    """DEL, UNLINK, EXISTS and TOUCH reply with the correct number of keys."""
    a, b, c, missing_key = (job.untagged_key("del", i) for i in ("a", "b", "c", "none"))
    async with open_client(job) as r:
        await r.mset({a: "1", b: "2", c: "3"})
        equal(await r.exists([a, b, c, missing_key]), 3)
        equal(await r.exists([a, a]), 2, "EXISTS of one key twice")
        equal(await r.touch([a, b, missing_key]), 2)
        equal(await r.delete([a, missing_key]), 1)
        equal(await r.delete([b, b]), 1, "DEL of one key twice")
        equal(await r.unlink([c]), 1)
        equal(await r.exists([a, b, c]), 0)


async def scan_case(job):
    """After `job.item_count` keys have been written, SCAN finds all of them.

    A cluster client scans every node, and each Gyre node returns the keys of the whole cluster, so that
    client may see a key more than once.
    """
    expected_keys = {job.untagged_key("scan", i).encode() for i in range(job.item_count)}
    async with open_client(job) as r:
        await send_pipeline(r, [("SET", key.decode(), "v") for key in expected_keys])
        found_keys = await scan_all(r, job.untagged_key("scan", "*"))
        equal(set(found_keys) == expected_keys, True, f"the {len(set(found_keys))} keys found are the keys written")
        if not is_cluster(job):
            equal(len(found_keys), len(expected_keys), "keys found, including duplicates")
        equal(sum(await send_pipeline(r, [("UNLINK", key.decode()) for key in expected_keys])), len(expected_keys), "keys unlinked")


async def scan_all(r, match):
    """Returns the keys of a complete scan. Fails if the scan has not ended after 100,000 SCAN calls."""
    cursor = ClusterScanCursor() if isinstance(r, GlideClusterClient) else b"0"
    found_keys = []
    for _ in range(100_000):
        cursor, page = await r.scan(cursor, match=match, count=1000)
        found_keys += page
        if cursor.is_finished() if isinstance(r, GlideClusterClient) else cursor == b"0":
            return found_keys
    raise AssertionError("the scan never ended")


async def errors_case(job):
    """Error messages match Redis's, and the connection remains usable after each error."""
    key = job.key("errors")
    async with open_client(job) as r:
        await r.set(key, "text")
        await expect_error(r.incr(key), "value is not an integer or out of range")
        await expect_error(r.custom_command(["SET", key, "v", "BOGUS"]), "syntax error")
        await expect_error(r.custom_command(["SET", key, "v", "EX", "0"]), "invalid expire time in 'set' command")
        await expect_error(r.custom_command(["GET", key, "x"]), "wrong number of arguments for 'get' command")
        await expect_error(r.setrange(key, -1, "v"), "offset is out of range")
        await expect_error(r.rename(job.key("errors", "none"), key), "no such key")
        equal(await r.get(key), b"text")
        equal(await r.delete([key]), 1)


def route_to_entry(job, r):
    """The keyword arguments that make a cluster client send a command to the node at `job.entry`.

    For a standalone client, which is connected only to that node, the result is empty.
    """
    return {"route": ByAddressRoute(*split_address(job.entry))} if isinstance(r, GlideClusterClient) else {}


async def unknown_case(job):
    """An unknown command gets an error reply, and the connection stays open."""
    async with open_client(job) as r:
        old_client_id = await r.client_id(**route_to_entry(job, r))
        await expect_error(r.custom_command(["FOO.BAR", "x"], **route_to_entry(job, r)), "unknown command")
        await expect_error(r.custom_command(["CLIENT", "NOSUCH"], **route_to_entry(job, r)), "unknown subcommand")
        equal(await r.client_id(**route_to_entry(job, r)), old_client_id, "CLIENT ID after unknown commands")


async def reconnect_case(job):
    """The client reconnects automatically after CLIENT KILL closes its connection."""
    async with open_client(job) as r:
        old_client_id = await r.client_id(**route_to_entry(job, r))
        kill_command = ["CLIENT", "KILL", "ID", str(old_client_id), "SKIPME", "no"]
        equal(await r.custom_command(kill_command, **route_to_entry(job, r)), 1, "CLIENT KILL")
        new_client_id = await retry_while_disconnected(lambda: r.client_id(**route_to_entry(job, r)))
        equal(new_client_id != old_client_id, True, "CLIENT ID has changed")
        key = job.key("reconnect")
        equal(await r.set(key, "v"), "OK")
        equal(await r.delete([key]), 1)


async def retry_while_disconnected(request):
    """Returns the result of `request()`, retrying for up to five seconds if the client is disconnected."""
    deadline = time.monotonic() + 5
    while True:
        try:
            return await request()
        except (glide.ConnectionError, RequestError):
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.05)


async def databases_case(job):
    """Each database has its own keys, and FLUSHDB empties only the selected database.

    FLUSHDB is tested only if the runner was started with `--may-flush`.
    """
    key = job.key("databases")
    async with open_client(job) as db0, open_client(job, database=9) as db9:
        await db0.set(key, "0")
        equal(await db9.get(key), None)
        equal(await db9.set(key, "9"), "OK")
        equal(await db0.get(key), b"0")
        between(await db9.dbsize(), 1, 1 << 62, "DBSIZE of database 9")
        if job.may_flush:
            equal(await db9.flushdb(), "OK")
            equal(await db9.dbsize(), 0, "DBSIZE after FLUSHDB")
        equal(await db9.delete([key]), 0 if job.may_flush else 1)
        equal(await db0.delete([key]), 1)


async def nodes_case(job):
    """A write acknowledged by one node is visible on every node."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_client(job, address)) for address in job.nodes]
        for i, writer in enumerate(clients):
            key = job.untagged_key("nodes", i)
            equal(await writer.set(key, str(i)), "OK")
            equal([await reader.get(key) for reader in clients], [str(i).encode()] * len(clients))
            equal(await clients[i - 1].delete([key]), 1)
            equal([await reader.exists([key]) for reader in clients], [0] * len(clients))


glide.Logger.set_logger_config(glide.LogLevel.OFF)
run({
    "connect": connect_case, "set": set_case, "strings": strings_case, "collections": collections_case,
    "binary": binary_case, "empty": empty_case, "unicode": unicode_case, "1mib": one_mib_case,
    "64mib": sixty_four_mib_case, "pipeline": pipeline_case, "expiry": expiry_case, "counters": counters_case,
    "mget-mset": mget_case, "del-exists": del_exists_case, "scan": scan_case, "errors": errors_case,
    "unknown": unknown_case, "reconnect": reconnect_case, "databases": databases_case, "nodes": nodes_case,
})  # fmt: skip
