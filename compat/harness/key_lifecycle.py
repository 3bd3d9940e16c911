"""Generates sequences of commands that repeatedly create and remove one key, for compat/differential.py.

The commands create the key with different types, and remove it in every possible way, including expiry. Once
the key has been created again, nothing of its earlier value or expiry time may be visible.
"""

from .random_commands import parse_templates

KEY = b"a"
# If these arguments are prepended to a command, the result is a script call that gives the key a TTL of 5 ms
# and then runs the command. The caller must wait `EXPIRY_WAIT_SECONDS` after the script, so that the key has
# expired before the next command is sent.
EXPIRE_AND_RUN = [b"EVAL", b"redis.call('PEXPIRE', KEYS[1], 5) redis.pcall(unpack(ARGV))", b"1", KEY]
EXPIRY_WAIT_SECONDS = 0.01

# Writes that create the key if it does not exist.
CREATING_WRITES = parse_templates("""
SET a 5|SET a 5 NX|SET a 7 KEEPTTL|INCR a|INCR a|INCR a|INCRBYFLOAT a 1
SADD a x|HSET a x 1|HINCRBY a x 1|ZADD a 1 x|RPUSH a x|XADD a 1-* x 1|XGROUP CREATE a g 0 MKSTREAM
""")
# Each generated sequence uses either the string commands or the HyperLogLog commands below, but never both.
# Gyre does not encode a HyperLogLog exactly as Redis does, so reading a HyperLogLog with a string command
# returns different bytes in Gyre than in Redis.
MUTUALLY_EXCLUSIVE_GROUPS = [
    parse_templates("APPEND a 1|SETRANGE a 70000 x|SETBIT a 9 1|STRLEN a|GETDEL a|GETEX a PERSIST"),
    parse_templates("PFADD a x|PFADD a y|PFCOUNT a"),
]
# Writes that remove or replace the key, remove its elements, or change its expiry time. Some of them use a
# second key, `b`.
OTHER_WRITES = parse_templates("""
SREM a x|HDEL a x|ZREM a x|LPOP a|SREM a x|HDEL a x|ZREM a x|LPOP a|XTRIM a MAXLEN 0|DEL a|FLUSHDB
PEXPIREAT a 33177117420000|PEXPIREAT a 33177117420000|PERSIST a
SADD b x|RENAME b a|RENAME a b|COPY b a REPLACE|SUNIONSTORE a b|SMOVE a b x|MSETNX a 3
""")
# Reads that are sent after each write, to show its effect.
READS = parse_templates("TYPE a|EXISTS a|KEYS a|GETRANGE a 0 3|PEXPIRETIME a|SCARD a|HGETALL a|ZCARD a|LLEN a|XLEN a")


def lifecycle_commands(rng, write_count):
    """Returns `write_count` random writes as argument lists, each followed by the reads that show its effect.
    """
    commands, templates = [], CREATING_WRITES + rng.choice(MUTUALLY_EXCLUSIVE_GROUPS)
    for _ in range(write_count):
        should_expire_key = rng.random() < 0.15
        args = rng.choice(templates if should_expire_key else templates + OTHER_WRITES).encode().split()
        commands += [EXPIRE_AND_RUN + args if should_expire_key else args, *(read.encode().split() for read in READS)]
    return commands
