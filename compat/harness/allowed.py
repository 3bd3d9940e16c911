"""The ways in which Gyre's replies may differ from Redis's in the differential test, each with its reason.

The Redis server is normally version 7.0, whereas Gyre follows Redis 7.2. A comment that says "since Redis
7.2" therefore describes a behavior that Gyre has and the Redis server lacks.
"""

import re

# Commands whose reply elements may be in any order.
UNORDERED_COMMANDS = [b"KEYS", b"HGETALL", b"HKEYS", b"HVALS", b"HSCAN", b"HRANDFIELD", b"SMEMBERS", b"SSCAN", b"SRANDMEMBER"]
UNORDERED_COMMANDS += [b"SPOP", b"SINTER", b"SUNION", b"SDIFF", b"ZSCAN", b"ZRANDMEMBER", b"GEOSEARCH", b"GEORADIUS"]
# For a collection, `OBJECT ENCODING` may return any of these encodings. The servers can disagree, because
# Redis does not return to a compact encoding when a collection shrinks.
COLLECTION_ENCODINGS = [b"listpack", b"hashtable", b"intset", b"skiplist", b"quicklist"]
# How much the two servers' replies to these commands may differ, in the command's own unit of time.
EXPIRY_TOLERANCES = {b"TTL": 3, b"EXPIRETIME": 3, b"PTTL": 3000, b"PEXPIRETIME": 3000}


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
    if name == b"ACL" and b"This user has no permissions" in redis_reply:
        # Since Redis 7.2, the error names the user.
        return redis_reply.split(b" has ", 1)[1] == gyre_reply.split(b" has ", 1)[1]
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
    if name == b"CLIENT" and command[1:2] and command[1].upper() == b"GETNAME":
        # Since Redis 7.2, a HELLO that fails does not set the client name.
        return reply_types <= {b"$", b"_"}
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
    if name in (b"ZRANK", b"ZREVRANK") and reply_types == {b"-"}:
        # Since Redis 7.2, these commands accept WITHSCORE, so an extra argument causes a different error.
        return b"wrong number of arguments" in redis_reply
    if name.startswith(b"PF") and reply_types == {b"-"}:
        # If two of the keys hold something other than a HyperLogLog, the error may be about either key.
        return redis_reply.startswith(b"-WRONGTYPE") and gyre_reply.startswith(b"-WRONGTYPE")
    if name.startswith((b"Z", b"GEO")) and redis_reply[:1] == gyre_reply[:1]:
        # Since Redis 7.2, scores are printed in the shortest form that round-trips.
        return normalized_lines(redis_reply) == normalized_lines(gyre_reply)
    if name == b"COMMAND" and b"wrong number of arguments for 'command|getkeys" in redis_reply:
        # Since Redis 7.2, COMMAND GETKEYS and GETKEYSANDFLAGS can be asked about a command that has no
        # arguments.
        return True
    if name == b"XINFO":
        # Three things differ in XINFO:
        # - The time fields of consumers, which Redis 7.2 has changed.
        # - The number of consumers. Since Redis 7.2, XREADGROUP creates a consumer even if it returns no
        #   entries.
        # - The number of radix tree nodes, which is an implementation detail of Redis.
        subcommand = command[1].upper() if command[1:] else b""
        if subcommand == b"CONSUMERS" or len(command) > 3:
            return redis_reply[:1] == gyre_reply[:1]
        ignored_fields = rb"(consumers|radix-tree-nodes)\r\n:\d+"
        if b"9223372036854775807" in redis_reply:
            # Redis 7.0 computes a group's lag from the ENTRIESREAD that a client has set, even if that value
            # is far larger than the number of entries.
            ignored_fields = rb"(consumers|radix-tree-nodes|lag)\r\n:-?\d+"
        return re.sub(ignored_fields, b"", redis_reply) == re.sub(ignored_fields, b"", gyre_reply)
    if name == b"XGROUP" and reply_types == {b":"}:
        # Since Redis 7.2, XREADGROUP creates a consumer even if it returns no entries. The consumer may
        # therefore already exist in Gyre but not in Redis.
        return command[1].upper() == b"CREATECONSUMER"
    if name == b"XPENDING" and reply_types == {b"*"}:
        # The idle times of entries differ slightly.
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
        return all(reply.split(b"\r\n")[1] in COLLECTION_ENCODINGS for reply in (redis_reply, gyre_reply))
    # OBJECT REFCOUNT differs, because Redis shares one object among all keys that hold the same small
    # integer.
    return name == b"OBJECT" and reply_types == {b":"}


def is_parsed_differently_after_7_0(command):
    """Whether servers newer than Redis 7.0 may parse `command` differently.

    Those servers reject hexadecimal scores, handle list indexes near the minimum 64-bit integer differently,
    and truncate client names at a NUL byte.
    """
    args = [arg.lower() for arg in command]
    if args[0] == b"lset":
        return args[2:3] == [b"-9223372036854775807"]
    return any(b"0x" in arg for arg in args) or b"setname" in args and any(b"\x00" in arg for arg in args)


def is_valkey_difference(command, valkey_reply, gyre_reply):
    """Whether the two servers' raw replies to `command` differ only because Valkey 8 or later has changed a
    behavior of Redis 7.2, which Gyre follows.
    """
    name = command[0].upper()
    if valkey_reply.startswith(b"-ERR unknown type name") or b"member" in gyre_reply and b"does not exist" in valkey_reply:
        # Valkey rejects an unknown type in SCAN, and has a different error message for a missing member.
        return True
    if name.endswith(b"SCAN") and (b"invalid cursor" in valkey_reply or b"invalid cursor" in gyre_reply):
        # Invalid cursors are parsed differently.
        return True
    if name == b"ACL" and b"databases" in valkey_reply:
        # Valkey can restrict a user to certain databases, and its reply includes that restriction.
        return True
    if name in (b"BITCOUNT", b"BITPOS", b"GETEX") and (valkey_reply[:1] == b"-" or len(command) == 3):
        # Valkey validates the options before it looks up the key, and its BITCOUNT does not require an end
        # index.
        return True
    if valkey_reply[:1] == gyre_reply[:1] == b"-":
        # The error messages are worded differently.
        reworded_errors = [b"not allowed inside a transaction", b"called from script", b"on @user_script", b"Unbalanced '", b"-NOSCRIPT"]
        return any(text in valkey_reply for text in reworded_errors)
    return name == b"OBJECT" and {valkey_reply, gyre_reply} == {b"$6\r\nembstr\r\n", b"$3\r\nraw\r\n"}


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
