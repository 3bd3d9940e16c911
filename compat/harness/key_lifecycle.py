"""Generates commands that repeatedly create one key with different types, and delete or expire it in every possible way.

No state of an earlier generation of the key may be visible in a later one.
"""

from .random_commands import parse_templates

KEY = b"a"
# A command prefix that gives the key a 5 ms TTL and then runs the command, in one script. The sender must then wait `EXPIRY_WAIT_SECONDS`
# for the key to expire.
EXPIRE_AND_RUN = [b"EVAL", b"redis.call('PEXPIRE', KEYS[1], 5) redis.pcall(unpack(ARGV))", b"1", KEY]
EXPIRY_WAIT_SECONDS = 0.01

WRITES = parse_templates("""
SET a 5|SET a 5 NX|SET a 7 KEEPTTL|INCR a|INCR a|INCR a|INCRBYFLOAT a 1
SADD a x|HSET a x 1|HINCRBY a x 1|ZADD a 1 x|RPUSH a x|XADD a 1-* x 1|XGROUP CREATE a g 0 MKSTREAM
""")
# A round uses only one of these groups: Gyre's HyperLogLogs are always dense, so string commands would see other bytes than in Redis.
EXCLUSIVE_GROUPS = [
    parse_templates("APPEND a 1|SETRANGE a 70000 x|SETBIT a 9 1|STRLEN a|GETDEL a|GETEX a PERSIST"),
    parse_templates("PFADD a x|PFADD a y|PFCOUNT a"),
]
OTHER_WRITES = parse_templates("""
SREM a x|HDEL a x|ZREM a x|LPOP a|SREM a x|HDEL a x|ZREM a x|LPOP a|XTRIM a MAXLEN 0|DEL a|FLUSHDB
PEXPIREAT a 33177117420000|PEXPIREAT a 33177117420000|PERSIST a
SADD b x|RENAME b a|RENAME a b|COPY b a REPLACE|SUNIONSTORE a b|SMOVE a b x|MSETNX a 3
""")
READS = parse_templates("TYPE a|EXISTS a|KEYS a|GETRANGE a 0 3|PEXPIRETIME a|SCARD a|HGETALL a|ZCARD a|LLEN a|XLEN a")


def lifecycle_commands(rng, write_count):
    """Returns `write_count` random writes as argument lists, each followed by the reads that show its effect."""
    commands, templates = [], WRITES + rng.choice(EXCLUSIVE_GROUPS)
    for _ in range(write_count):
        is_expiring = rng.random() < 0.15
        args = rng.choice(templates if is_expiring else templates + OTHER_WRITES).encode().split()
        commands += [EXPIRE_AND_RUN + args if is_expiring else args, *(read.encode().split() for read in READS)]
    return commands
