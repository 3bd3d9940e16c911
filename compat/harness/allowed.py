"""The ways in which Gyre's replies may differ from Redis's in the differential test, each with its reason."""

import re

# Commands whose reply elements may be in any order.
UNORDERED_COMMANDS = [b"KEYS", b"HGETALL", b"HKEYS", b"HVALS", b"HSCAN", b"HRANDFIELD", b"SMEMBERS", b"SSCAN", b"SRANDMEMBER"]
UNORDERED_COMMANDS += [b"SPOP", b"SINTER", b"SUNION", b"SDIFF", b"ZSCAN", b"ZRANDMEMBER", b"GEOSEARCH", b"GEORADIUS"]
# For a collection, `OBJECT ENCODING` may return any of these encodings. The servers can disagree, because
# Redis does not return to a compact encoding when a collection shrinks.
COLLECTION_ENCODINGS = [b"listpack", b"listpackex", b"hashtable", b"intset", b"skiplist", b"quicklist"]
# How much the two servers' replies to these commands may differ, in the command's own unit of time.
EXPIRY_TOLERANCES = {b"TTL": 3, b"EXPIRETIME": 3, b"PTTL": 3000, b"PEXPIRETIME": 3000}
FIELD_TIME_COMMANDS = [b"H" + name for name in EXPIRY_TOLERANCES]


def triggers_redis_bug(command):
    """Whether Redis 8.8 mishandles `command` in a way that makes the replies to later commands incomparable."""
    name, *args = (arg.upper() for arg in command)
    if name == b"LSET" and len(args) == 3 and re.fullmatch(rb"-?\d+", args[1]):
        # Redis truncates the index to 32 bits, and so overwrites an element instead of reporting an error.
        return abs(int(args[1])) >= 1 << 31
    if name.startswith(b"X") and b"1\x00" in args:
        # Redis reads a stream ID only up to its first NUL byte.
        return True
    if name == b"SET" and b"GET" in args[2:]:
        # Redis sends two replies if the digest is malformed: the old value, and an error.
        options = zip(args[2:], args[3:])
        return any(option in (b"IFDEQ", b"IFDNE") and len(digest) != 16 for option, digest in options)
    return False


def is_allowed(command, redis_reply, gyre_reply):
    """Whether the difference between the two servers' raw replies to `command` is acceptable."""
    name = command[0].upper()
    reply_types = {redis_reply[:1], gyre_reply[:1]}
    if b"HYLL" in redis_reply and b"HYLL" in gyre_reply:
        # The same HyperLogLog has several sparse encodings, and only Redis caches the count in it.
        return True
    if name == b"COMMAND" and b"no key arguments" in redis_reply and b"Invalid command" in gyre_reply:
        # `COMMAND GETKEYS` was asked about a command that Redis has and Gyre does not support.
        return True
    if reply_types == {b"-"} and redis_reply.decode(errors="replace") == gyre_reply.decode():
        # If an error quotes an argument that is not valid UTF-8, Gyre replaces the invalid bytes, and Redis
        # does not.
        return True
    if reply_types == {b"-"} and redis_reply[:-2].strip(b"\n").replace(b"\n", b" ") == gyre_reply[:-2]:
        # Some of Redis's errors quote an argument with its line feeds, which RESP forbids. Gyre replaces them.
        return True
    if reply_types == {b"-"} and b"timeout is out of range" in redis_reply:
        # Gyre accepts a timeout that ends after the year 292 million, so it reports the command's next error.
        return True
    if name in EXPIRY_TOLERANCES and reply_types == {b":"}:
        # The servers received the command that set the expiry at slightly different times.
        return abs(int(redis_reply[1:]) - int(gyre_reply[1:])) <= EXPIRY_TOLERANCES[name]
    if name in (b"SCAN", b"RANDOMKEY", b"SLOWLOG", b"HELLO"):
        # Cursors, random keys, slow log entries, the server version and the connection ID differ.
        return reply_types in ({b"*"}, {b"$"}, {b"%"})
    if name in (b"EXPIRE", b"PEXPIRE") and reply_types == {b":"}:
        # With the option GT or LT, the command compares the new expiry time with the key's current one. If an
        # earlier command has just set the same TTL, the result depends on whether a millisecond has passed
        # between the two commands.
        return any(arg.upper() in (b"GT", b"LT") for arg in command)
    if name == b"DBSIZE" and reply_types == {b":"}:
        # Redis keeps counting an expired key until that key is accessed.
        return int(gyre_reply[1:]) <= int(redis_reply[1:])
    if name.startswith(b"SORT") and b"converted into double" in redis_reply:
        # Redis does not clear `errno`, so after it has parsed one out-of-range number, it rejects valid
        # numbers too. This rule would also accept a Gyre bug in which SORT fails to reject values that are
        # not numbers. Redis's own test suite (compat/suite.py) would detect such a bug.
        return gyre_reply[:1] == b"*"
    if name.startswith(b"SORT") and b"\x00" in redis_reply:
        # Redis compares strings as C does, only up to the first NUL byte.
        return sorted(normalized_lines(redis_reply), key=str) == sorted(normalized_lines(gyre_reply), key=str)
    if name in (b"HSCAN", b"SSCAN", b"ZSCAN") and (command[2:3] != [b"0"] or b"\r\n0\r\n" not in redis_reply[:12]):
        # Cursors and page boundaries differ.
        return redis_reply[:1] == gyre_reply[:1]
    if name in UNORDERED_COMMANDS and redis_reply[:1] == gyre_reply[:1] and redis_reply[:1] in (b"*", b"~", b"%"):
        return sorted(normalized_lines(redis_reply), key=str) == sorted(normalized_lines(gyre_reply), key=str)
    if b"LEX" in name or any(arg.upper() == b"BYLEX" for arg in command):
        # Redis leaves lexicographic ranges undefined if the members have different scores.
        return redis_reply[:1] == gyre_reply[:1]
    if name == b"CONFIG" and any(b"*" in arg or b"?" in arg for arg in command[2:]):
        # A glob pattern also matches the settings that only Gyre has.
        return redis_reply[:1] == gyre_reply[:1]
    if name.startswith(b"PF") and reply_types == {b"-"}:
        # If two of the keys hold something other than a HyperLogLog, the error may be about either key.
        return redis_reply.startswith(b"-WRONGTYPE") and gyre_reply.startswith(b"-WRONGTYPE")
    if name.startswith((b"Z", b"GEO")) and redis_reply[:1] == gyre_reply[:1]:
        # Gyre stores the score -0 as 0, and Valkey prints coordinates with 17 decimals.
        return normalized_lines(redis_reply) == normalized_lines(gyre_reply)
    if name == b"XINFO":
        # Times differ, and the radix tree is an implementation detail of Redis.
        ignored_fields = rb"(idle|inactive|radix-tree-nodes)\r\n:\d+|:\d{13}\r"
        return re.sub(ignored_fields, b"", redis_reply) == re.sub(ignored_fields, b"", gyre_reply)
    if (name in FIELD_TIME_COMMANDS or name == b"XPENDING" or b"CLAIM" in command) and reply_types <= {b"*", b"%"}:
        # The idle times of entries and the expiry times of fields differ slightly.
        (redis_text, redis_numbers), (gyre_text, gyre_numbers) = (
            (re.sub(rb":\d+", b"", reply), re.findall(rb":(\d+)", reply)) for reply in (redis_reply, gyre_reply)
        )
        return redis_text == gyre_text and all(
            abs(int(redis_number) - int(gyre_number)) < 3000
            for redis_number, gyre_number in zip(redis_numbers, gyre_numbers, strict=True)
        )
    if name == b"MEMORY":
        # The servers use different amounts of memory for a key. In addition, Redis reports a size for a key
        # that has already expired, whereas Gyre replies with nil.
        return reply_types <= {b":", b"_", b"$"}
    if name == b"OBJECT" and reply_types == {b"$"} and command[1].upper() == b"ENCODING":
        if (redis_reply, gyre_reply) == (b"$3\r\nraw\r\n", b"$6\r\nembstr\r\n"):
            # Since Redis 8.2, the length limit of `embstr` also depends on the key's name and expiry.
            return True
        return all(reply.split(b"\r\n")[1] in COLLECTION_ENCODINGS for reply in (redis_reply, gyre_reply))
    # OBJECT REFCOUNT differs, because Redis shares one object among all keys that hold the same small
    # integer.
    return name == b"OBJECT" and reply_types == {b":"}


def normalized_lines(reply):
    """Splits a reply into lines, drops the lines that give the length of a bulk string, and converts the
    lines that are numbers to floats.
    """
    lines = [line.lstrip(b",") for line in reply.split(b"\r\n") if not line.startswith(b"$")]
    return [as_number(line) for line in lines]


def as_number(line):
    """Returns `line` as a float if it is a number, and otherwise unchanged."""
    try:
        number = float(line)
    except ValueError:
        return line
    # Keep NaN as text, because as a float it would not equal itself. Adding 0.0 turns -0.0 into 0.0.
    return line if number != number else number + 0.0
