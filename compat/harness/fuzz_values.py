"""The test keys that the command fuzzer creates, and the values that it uses as arguments.

The fuzzer draws each argument from a *pool*, which is a pair of lists. The first list has ordinary values,
which the server's argument parser accepts. The second list has edge cases. For example, `INTEGERS[1]` is the
list of edge cases for integer arguments.
"""

import hashlib

U64_MAX = 2**64 - 1
LARGE_COLLECTION_SIZE = 1_500
"""The number of elements in a large collection. It is high enough that a node reads and sends the collection
in several pieces.
"""

LIBRARY = """#!lua name=fuzz
redis.register_function('run', function(keys, args) return redis.pcall(unpack(args)) end)
redis.register_function{function_name='count_keys', callback=function(keys) return #keys end, flags={'no-writes'}}"""
"""The function library that the fuzzer loads, so that `FCALL` has functions to call."""

WRAPPER_SCRIPTS = [
    "return redis.pcall(unpack(ARGV))",
    "return redis.call(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
    "redis.pcall(unpack(ARGV)) return redis.pcall(unpack(ARGV))",
    "#!lua\nreturn redis.pcall(unpack(ARGV))",
]
"""Scripts that run their arguments as a command."""

SCRIPTS = ["return 1", "return {KEYS, ARGV}", "return redis.call('type', KEYS[1])", "return {err=ARGV[1]}",
           "return {ok=ARGV[1]}", "error(ARGV[1])"]  # fmt: skip
"""The ordinary values for the script argument of commands such as `EVAL`."""

_NUMBER_MEMBER_ARGS = [arg for number in range(LARGE_COLLECTION_SIZE) for arg in (number, f"m{number}")]
"""The arguments `0 m0 1 m1 …`, from which the large hash, set and sorted set are built."""
_STREAM_ID_MAX = f"{U64_MAX}-{U64_MAX}"


def _parse_commands(*lines):
    """Splits each line into the arguments of one command."""
    return [line.split() for line in lines]


KEYS = {
    "string": {
        "text": _parse_commands("SET @ hello"),
        "empty": [["SET", "@", ""]],
        "long": [["SET", "@", "ab" * 40_000]],
        "float": _parse_commands("SET @ 1.5e300"),
        "counter": _parse_commands("INCR @", "INCRBY @ 41"),
        "highest": _parse_commands(f"INCRBY @ {2**63 - 1}"),
        "lowest": _parse_commands(f"SET @ {-(2**63)}"),
        "volatile": _parse_commands("SET @ 7 EX 1000"),
        "expired": _parse_commands("SET @ 7 PX 1"),
        "siblings": [["VC.SET", "@", "", "a"], ["VC.SET", "@", "", "5", "EX", "1000"]],
    },
    "hyperloglog": {
        "sparse": _parse_commands("PFADD @ a b c"),
        "dense": [["PFADD", "@", *range(4 * LARGE_COLLECTION_SIZE)]],
    },
    "hash": {
        "hash": _parse_commands(f"HSET @ a 1 b 1.5 c text m1 {2**63 - 1}"),
        "large-hash": [["HSET", "@", *reversed(_NUMBER_MEMBER_ARGS)]],
        "expired-hash": _parse_commands("HSET @ a 1", "PEXPIRE @ 1"),
    },
    "list": {
        "list": _parse_commands("RPUSH @ a b c a 1", "LPUSH @ 2"),
        "short-list": _parse_commands("RPUSH @ a", "EXPIRE @ 1000"),
        "large-list": [["RPUSH", "@", *range(LARGE_COLLECTION_SIZE)]],
    },
    "set": {
        "set": _parse_commands("SADD @ a b c"),
        "numbers": _parse_commands(f"SADD @ 1 2 -3 {2**63 - 1}"),
        "large-set": [["SADD", "@", *_NUMBER_MEMBER_ARGS[1::2]]],
    },
    "json": {"document": [["JSON.SET", "@", "$", '{"a":[1,2.5,{"a":"x"}],"b":true,"c":9223372036854775807}']]},
    "bf": {"filter": _parse_commands("BF.INSERT @ CAPACITY 2 ITEMS a b c")},
    "sorted-set": {
        "zset": _parse_commands("ZADD @ 1 a 2 b 2 c -inf low inf high 1e308 m1"),
        "lexical": _parse_commands("ZADD @ 0 a 0 b 0 c"),
        "large-zset": [["ZADD", "@", *_NUMBER_MEMBER_ARGS]],
    },
    "geo": {"places": _parse_commands("GEOADD @ 13.4 52.5 a 2.35 48.85 b 180 85.05112878 c -180 -85.05112878 m1")},
    "stream": {
        "stream": _parse_commands("XADD @ 1-1 a 1", "XADD @ 1-2 a 2", "XADD @ 2-0 b 3", "XADD @ 5-5 c 4", "XGROUP CREATE @ g 0",
                                  "XGROUP CREATE @ h $", "XREADGROUP GROUP g c COUNT 3 STREAMS @ >", "XDEL @ 1-2"),
        "empty-stream": _parse_commands("XGROUP CREATE @ g $ MKSTREAM"),
        "full-stream": _parse_commands(f"XADD @ {_STREAM_ID_MAX} a 1", "XGROUP CREATE @ g 0", "XREADGROUP GROUP g c STREAMS @ >"),
        "max-count-stream": _parse_commands("XADD @ 1-1 a 1", f"XSETID @ 2-0 ENTRIESADDED {2**63 - 1}",
                                            f"XGROUP CREATE @ g 0 ENTRIESREAD {2**63 - 1}"),
    },
}  # fmt: skip
"""The test keys, by command group. Each key maps to the commands that create it, in which `@` stands for the
key's name.
"""

KEY_GROUPS_BY_COMMAND_GROUP = {"bitmap": ["string"], "gyre": ["string"], "geo": ["geo", "geo", "sorted-set"], "sorted-set": ["sorted-set"] * 4 + ["set"]}
"""For each command group, lists the entries of `KEYS` from which the group's commands take their keys. An
entry that is listed several times is chosen more often. A command group that is missing from this dict uses
the entry of `KEYS` that has the same name as the group.
"""

ALL_KEYS = [key for keys in KEYS.values() for key in keys]
UNUSUAL_KEYS = ["missing", "missing", "other", "", "{}", "{a}b", b"\xff\x00\r\n", "k" * 1_000]
"""Key names that are not in `KEYS`, so these keys exist only if a fuzzed command has created them."""

_NEAR_POWERS_OF_TWO = [2**bits + delta for bits in (7, 8, 14, 16, 20, 23, 31, 32, 48, 53, 62, 63, 64) for delta in (-1, 0, 1)]
_EXTREME_INTEGERS = [2**63 - 1, -(2**63), -(2**63) + 1, 2**63 - 2, (2**63 - 1) // 1_000, 2**62, U64_MAX, 0, -1]
INTEGERS = ([0, 1, 1, 2, 3, 5, 10, 100, -1, -2], _NEAR_POWERS_OF_TWO + [-number for number in _NEAR_POWERS_OF_TWO] + 8 * _EXTREME_INTEGERS + ["-0", "+1", "01", "1.0"])
DOUBLES = (
    [0, 1, 2, 1.5, -1, 13.4, 50],
    ["nan", "-nan", "inf", "-inf", "+inf", "-0", "1e308", "-1e308", "1e309", "5e-324", "1e-400", "1e4932", "1e-4951", "0x1p1023",
     "1e9223372036854775807", "1e18", "1e15", "9223372036854775.807", "180", "-180", "85.05112878", "-85.05112878", "90", "(1", "(", "(inf",
     ".", "1e", "9" * 400, "0." + "0" * 400 + "1", *_EXTREME_INTEGERS],
)  # fmt: skip
STRINGS = (
    ["a", "b", "c", "m1", "1"],
    ["", " ", "\r\n", "a\nb", b"\x00", b"\xff\xfe", "é" * 100, "x" + "€" * 100, b"\xff" * 200, "x" * 70_000, "y" * 300_000,
     "%s{}", "-", "*", "#", "->",
     b"HYLL\x01" + bytes(11) + b"\x7f\xff" * 3, b"HYLL\x00" + bytes(10) + b"\x80" + b"\xff" * 12_288, b"HYLL\x01" + b"\xff" * 20],
)  # fmt: skip
PATTERNS = (
    ["*", "a*", "m?", "[a-c]", "#", "*->a", "large-*", "nosort"],
    ["", "[", "[^", "[a-", "[]", "[z-a]", "\\", "*->", "*" * 5_000, "*a" * 60 + "b", "*?" * 20_000, "[" * 5_000, b"[\x00-\xff]*"],
)
STREAM_IDS = (
    ["0", "1-1", "1-2", "2-0", "5-5", "9-9"],
    ["0-0", "0-1", "-", "+", "$", ">", "*", "0-*", "5-*", f"{U64_MAX}-*", _STREAM_ID_MAX, f"{U64_MAX}", f"{U64_MAX}-{U64_MAX - 1}", f"0-{U64_MAX}",
     f"5-{U64_MAX}", f"{2**63}-0", f"{2**64}-0", "(0-0", f"({_STREAM_ID_MAX}", "(1-1", "(-", "(+", "1-", "-1", "1-1-1"],
)  # fmt: skip
_RANGE_BOUNDS = ["(1", "(2", "-inf", "+inf", "-", "+", "[a", "(c", "[", "("]
_COMMANDS = ["get", "set", "eval", "xread", "sort", "zunionstore", "lmpop", "georadius", "client", "config|get", "slowlog", "latency", "acl"]
_ACL_RULES = ["on", "off", "nopass", ">pw", "<pw", "~*", "%R~a*", "&*", "+@all", "-@write", "+get", "+client|id", "+select|0", "reset",
              "(+get ~a)", "allkeys", "clearselectors"]  # fmt: skip

BY_TYPE = {"integer": INTEGERS, "double": DOUBLES, "pattern": PATTERNS, "unix-time": ([1, 4_102_444_800, 4_102_444_800_000], INTEGERS[1])}
"""Pools by the argument type that `COMMAND DOCS` reports. They are used if no more specific pool exists."""

BY_NAME = {
    **dict.fromkeys(["id", "last-id", "lastid", "max-deleted-id"], STREAM_IDS),
    **dict.fromkeys(["min-idle-time", "start", "stop", "end"], INTEGERS),
    **dict.fromkeys(["command", "command-name"], (_COMMANDS, STRINGS[1])),
    **dict.fromkeys(["category", "categoryname"], (["read", "stream"], STRINGS[1])),
    **dict.fromkeys(["seconds", "milliseconds", "ttl"], ([0, 1, 100, 100_000], INTEGERS[1])),
    **dict.fromkeys(["channel", "shardchannel"], (["a", "b", "__redis__:invalidate", "__keyevent@0__:set"], STRINGS[1])),
    "timeout": ([1, 1, 0.001], DOUBLES[1]),
    "cursor": ([0], INTEGERS[1]),
    "protover": ([2, 3], INTEGERS[1]),
    "threshold": ([0, 1, 2, 5], INTEGERS[1] + 4 * STREAM_IDS[1]),
    "path": (["$", ".", "$.a", "$..a", "$..*", "b", "$.c", "$.new", "$.a[-1]", "$.a[?(@>1)]"], [f"$.a[{-2**53 + 1}::-1]", "$[", "$..", *STRINGS[1]]),
    "numfields": ([1, 1, 2], INTEGERS[1]),
    "numids": ([1, 1, 2], INTEGERS[1]),
    "operator": (["=", "~"], STRINGS[1]),
    "group": (["g", "g", "g", "h", "new"], STRINGS[1]),
    "consumer": (["c", "d"], STRINGS[1]),
    "encoding": (["u8", "i8", "i64", "u63", "u1", "i1"], ["u64", "i0", "i65", "u", "i-1", f"i{2**32 + 8}"]),
    "offset": ([0, 1, 7, 100], INTEGERS[1] + [f"#{number}" for number in _EXTREME_INTEGERS + [1, 2**26, 2**57]]),
    "type": (["string", "hash", "zset", "stream"], STRINGS[1]),
    "section": (["all", "everything", "keyspace", "commandstats"], STRINGS[1]),
    "event": (["command"], STRINGS[1]),
    "subcommand": (["get", "len", "reset"], STRINGS[1]),
    "arg": (["a", "text", "0", "1", "2", "STREAMS", "STORE"], INTEGERS[1] + STRINGS[1]),
    "username": (["alice", "alice", "bob"], STRINGS[1] + ["default"]),
    "password": (["pw"], STRINGS[1]),
    "rule": (_ACL_RULES, ["", "(", ")", "()", "((", "%", "%~", "%RW", "+", "+|", "+@", "#", "!", "#" + "é" * 32, "+get|", "~ ", b"~\xff"]),
    "script": (SCRIPTS, ["", "return (", "#!", "#!lua flags=", "#!lua flags=no-writes\nreturn 1", b"\x1bLua", b"\xff"]),
    "sha1": ([hashlib.sha1(script.encode()).hexdigest() for script in SCRIPTS], ["", "0" * 40, "é" * 20, b"\xff" * 40]),
    "function": (["run", "count_keys"], STRINGS[1]),
    "function-code": ([LIBRARY], ["", "#!lua", "#!lua name=", "#!lua name=x\n", "#!lua name=x\nredis.register_function()", b"#!\xff"]),
    "library-name": (["fuzz", "x"], STRINGS[1]),
    "ip-port": (["127.0.0.1:1"], STRINGS[1]),
    "file": (["CURRENT"], STRINGS[1] + ["..", "."]),
}  # fmt: skip
"""Pools by argument name, for arguments that `COMMAND DOCS` describes only as a string or an integer."""

BY_COMMAND = {
    ("stream", "start"): (["-", "0", "1-2"], STREAM_IDS[1]),
    ("stream", "end"): (["+", "2-0"], STREAM_IDS[1]),
    ("xadd", "id"): (["*", "*", "5-*", "9-9"], STREAM_IDS[1]),
    ("xreadgroup", "id"): ([">", ">", "0"], STREAM_IDS[1]),
    ("xread", "id"): (["$", "0", "1-2"], STREAM_IDS[1]),
    ("gyre|all", "command"): (["slowlog", "latency"], _COMMANDS),
    **{("sorted-set", name): ([0, 1, -1, 5, *_RANGE_BOUNDS], DOUBLES[1]) for name in ("min", "max")},
    **{("sorted-set", name): ([0, 0, 1, -1, -1, 5], INTEGERS[1] + 8 * _RANGE_BOUNDS) for name in ("start", "stop")},
    **{("sorted-set", name): DOUBLES for name in ("increment", "weight")},
}
"""Pools by command (or command group) and argument name. These override `BY_NAME`."""

SETTING_VALUES = [0, 0, 1, 1, 2, 10, 100, 60_000, 86_400, 1_000_000, "1mb", "17179869183gb", "yes", "no", "one", "all", "strict", "AKE",
                  "cluster", "allkeys-lru", "volatile-ttl", "nan", "", 2**31 - 1, 2**63 - 1, U64_MAX, -1,
                  f"normal {U64_MAX} 1 {2**63 - 1}", "pubsub 1 1 0"]  # fmt: skip
"""The values that the fuzzer tries with `CONFIG SET`, for every setting."""


def keys_for(rng, group):
    """Returns an entry of `KEYS` that holds keys of a type that the commands in `group` accept. Returns an
    empty dict if there is no such entry.
    """
    return KEYS.get(rng.choice(KEY_GROUPS_BY_COMMAND_GROUP.get(group, [group])), {})


def setup_commands(key):
    """Returns the commands that create `key`, which is one of the keys in `KEYS`."""
    commands = next(keys[key] for keys in KEYS.values() if key in keys)
    return [[key if arg == "@" else arg for arg in args] for args in commands]


def corrupt_payload(rng, payload):
    """Changes a few bytes of a `DUMP` payload, and recomputes the checksum so that the server does not reject
    the payload before it parses the value.
    """
    body = bytearray(payload[:-10])
    for _ in range(rng.randint(1, 3)):
        offset = rng.randrange(len(body))
        huge_length_encodings = [b"\x81" + b"\xff" * 8, b"\x81\x7f" + b"\xff" * 7]
        replacement = rng.choice([b"\x00", b"\x01", b"\xff", b"\x7f", rng.randbytes(1), b"\xff" * 8, *huge_length_encodings])
        body[offset : offset + rng.choice([1, len(replacement)])] = replacement
    body += payload[-10:-8]
    return bytes(body) + _crc64(body).to_bytes(8, "little")


def _crc64(data):
    """Computes the checksum that Redis uses for `DUMP` payloads: a reflected CRC-64 with the Jones
    polynomial.
    """
    crc = 0
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x95AC9329AC4BC9B5 if crc & 1 else 0)
    return crc
