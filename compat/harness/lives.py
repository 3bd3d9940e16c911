"""The lives of one key: it is of one type after another, and ends in every way. Nothing of one life may show in the next."""

from .random_commands import templates

KEY = b"a"
# The key expires, with what the command that follows has done to it. Whoever sends this waits for that.
EXPIRING = [b"EVAL", b"redis.call('PEXPIRE', KEYS[1], 5) redis.pcall(unpack(ARGV))", b"1", KEY]
EXPIRED_SECONDS = 0.01

CHANGES = templates("""
SET a 5|SET a 5 NX|SET a 7 KEEPTTL|INCR a|INCR a|INCR a|INCRBYFLOAT a 1
SADD a x|HSET a x 1|HINCRBY a x 1|ZADD a 1 x|RPUSH a x|XADD a 1-* x 1|XGROUP CREATE a g 0 MKSTREAM
""")
# Never both: Gyre's HyperLogLogs are dense from the start, so their bytes are not Redis's.
ONE_OF = [templates("APPEND a 1|SETRANGE a 70000 x|SETBIT a 9 1|STRLEN a|GETDEL a|GETEX a PERSIST"), templates("PFADD a x|PFADD a y|PFCOUNT a")]
OTHERS = templates("""
SREM a x|HDEL a x|ZREM a x|LPOP a|SREM a x|HDEL a x|ZREM a x|LPOP a|XTRIM a MAXLEN 0|DEL a|FLUSHDB
PEXPIREAT a 33177117420000|PEXPIREAT a 33177117420000|PERSIST a
SADD b x|RENAME b a|RENAME a b|COPY b a REPLACE|SUNIONSTORE a b|SMOVE a b x|MSETNX a 3
""")
LOOKS = templates("TYPE a|EXISTS a|KEYS a|GETRANGE a 0 3|PEXPIRETIME a|SCARD a|HGETALL a|ZCARD a|LLEN a|XLEN a")


def lives(rng, changes):
    """So many changes as lists of arguments, each with the commands that show what it has done."""
    commands, forms = [], CHANGES + rng.choice(ONE_OF)
    for _ in range(changes):
        is_expiring = rng.random() < 0.15
        words = rng.choice(forms if is_expiring else forms + OTHERS).encode().split()
        commands += [EXPIRING + words if is_expiring else words, *(look.encode().split() for look in LOOKS)]
    return commands
