#!/usr/bin/env python3
"""Generates an RDB file with keys of every type. `rdb/src/tests.rs` checks the file's contents.

Usage: make.py REDIS_SERVER FILE, where REDIS_SERVER is the path of a Redis or Valkey server binary.
"""

import pathlib
import socket
import subprocess
import sys
import tempfile
import time

import redis

LIBRARY = "#!lua name=library\nredis.register_function('answer', function() return 42 end)"


def write_test_keys(client):
    """Writes keys of every type and, if the server supports functions, a function library."""
    # Lower the maximum number of entries in a compact encoding (ziplist or listpack), so that "hash:long" and
    # "zset:long" exceed that maximum and are saved in the plain encoding, one element after another.
    for kind in ("hash", "zset"):
        client.config_set(f"{kind}-max-ziplist-entries", 8)
    client.set("string", "text")
    client.set("empty", "")
    client.set("expires", "text", pxat=4102444800000)
    client.set("repeats", b"abc" * 1000 + bytes(range(256)))
    for number in (7, -200, 70000, 5000000000):
        client.set(f"number:{number}", number)
    elements = ["a", 0, 127, -1, 4095, -4096, 30000, -8000000, 2000000000, 5000000000, "x" * 63, "x" * 64, "x" * 300]
    client.rpush("list:short", *elements)
    client.rpush("list:long", *(f"element:{i}" for i in range(2000)), "y" * 20000)
    client.sadd("set:short", "a", "b", 1)
    client.sadd("set:long", *(f"member:{i}" for i in range(600)))
    client.sadd("set:16", 1, -30000)
    client.sadd("set:32", 1, -70000)
    client.sadd("set:64", 1, 5000000000)
    client.hset("hash:short", mapping={"a": "b", "1": "2"})
    client.hset("hash:long", mapping={f"field:{i}": i for i in range(20)})
    client.zadd("zset:short", {"a": 1, "b": -2.5, "c": "inf", "d": "-inf", "e": 1e300})
    client.zadd("zset:long", {f"member:{i}": i / 4 for i in range(20)})
    for i in range(250):
        client.xadd("stream", {"same": i} if i % 3 else {"other": i, "more": "x"}, id=f"{1000 + i // 2}-{i}")
    client.xdel("stream", "1001-2")
    client.xgroup_create("stream", "group", 0)
    client.xreadgroup("group", "one", {"stream": ">"}, count=3)
    client.xreadgroup("group", "two", {"stream": ">"}, count=2)
    client.xack("stream", "group", "1000-1")
    client.execute_command("SELECT", 3)
    client.set("elsewhere", "text")
    if int(client.info("server")["redis_version"].split(".")[0]) >= 7:
        client.function_load(LIBRARY)


def main():
    server, file = sys.argv[1:]
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
    with tempfile.TemporaryDirectory() as directory:
        flags = ["--port", str(port), "--bind", "127.0.0.1", "--dir", directory, "--save", "", "--dbfilename", "dump.rdb"]
        process = subprocess.Popen([server, *flags], stdout=subprocess.DEVNULL)
        try:
            client = redis.Redis(port=port, single_connection_client=False, max_connections=1)
            for _ in range(100):
                try:
                    client.ping()
                    break
                except redis.ConnectionError:
                    time.sleep(0.1)
            write_test_keys(client)
            client.save()
            pathlib.Path(file).write_bytes(pathlib.Path(directory, "dump.rdb").read_bytes())
        finally:
            process.terminate()
            process.wait()


main()
