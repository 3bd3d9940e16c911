"""Generates random commands for the differential test (compat/differential.py).

Most of the commands are valid. All of them use the same few keys, so that they affect each other's results.
"""

KEYS = [b"a", b"b", b"{t}c", b"{t}d", b"", b"\x00\r\n\xff key"]
TEXTS = [b"", b"x", b"hello world", b"ohmytext", b"mynewtext", b"\x00\xff\x80\r\n", b"y" * 44, b"z" * 45]
INTEGERS = [b"0", b"1", b"-1", b"2", b"7", b"10", b"-10", b"9999", b"10000", b"12345678901", b"-9223372036854775808"]
INTEGERS += [b"9223372036854775807", b"9223372036854775808", b"-9223372036854775809", b"18446744073709551616"]
INTEGERS += [b"01", b"+1", b"-0", b" 1", b"1 ", b"1.0", b"1e3", b"0x10", b"--1", b"-", b"", b"abc", b"1\x00"]
FLOATS = [b"0.1", b"-2.5", b"1.", b".5", b"-.5e-3", b"5.0e3", b"3.0", b"1e17", b"1e-17", b"1e-18", b"0x10", b"0x1.8p3"]
FLOATS += [b"-0X.8p-1", b"0x", b"0x1p", b"0x.p1", b"1e", b"1e+", b"inf", b"-Infinity", b"infin", b"nan", b"nan(1)"]
FLOATS += [b"1e4932", b"1e4933", b"-1e4932", b"1e-4940", b"1e-5000", b"0x1p16383", b"0x1p16384", b"1,5", b"\t1", b"1\n"]
FLOATS += [b"9007199254740993", b"0.30000000000000004", b"1e400", b"123456789012345678901234567890"]
OFFSETS = [b"0", b"1", b"2", b"5", b"7", b"8", b"9", b"31", b"44", b"100", b"1000", b"-1", b"-2", b"-5", b"-100"]
OFFSETS += [b"536870911", b"536870912", b"4294967296", b"9223372036854775807", b"-9223372036854775808", b"x", b"1.5"]
# Expiry times. Each valid one makes the key expire either immediately or far in the future, so that no reply
# depends on how fast the test runs.
TTL_SECONDS = [b"200000", b"100000", b"-1", b"0", b"9223372036854775807", b"9223372036854775", b"-9223372036854775808", b"x"]
TTL_MILLIS = [b"1000000", b"100000500", b"-1", b"0", b"9223372036854775807", b"-9223372036854775808", b"1.5", b""]
UNIX_SECONDS = [b"99999999999", b"33177117420", b"1", b"0", b"-5", b"9223372036854775807", b"9223372036854776", b"soon"]
UNIX_MILLIS = [b"33177117420000", b"33177117420499", b"33177117420500", b"1", b"0", b"-5", b"9223372036854775807", b"x"]
DATABASES = [b"0", b"1", b"2", b"-1", b"16", b"256", b"4294967296", b"x"]
SCORES = [b"1", b"2", b"-1", b"1.5", b"0", b"-0", b"inf", b"-inf", b"+inf", b"3e0", b"0x1p2", b"nan", b"x", b""]
SCORE_BOUNDS = SCORES + [b"(" + score for score in SCORES] + [b"-inf", b"+inf", b"-inf", b"+inf"]
MEMBERS = [b"a", b"b", b"c", b"d", b"7", b"-10", b"", b"\xff\x00", b"m" * 70]
INDEXES = [b"0", b"1", b"2", b"3", b"5", b"-1", b"-2", b"-3", b"100", b"-100", b"-9223372036854775807", b"x", b"1.5", b""]
COUNTS = [b"0", b"1", b"2", b"3", b"9", b"-1", b"9223372036854775807", b"9223372036854775808", b"x"]
LEX_BOUNDS = [b"-", b"+", b"-", b"+", b"[a", b"(a", b"[c", b"(c", b"[", b"(", b"[m", b"a", b""]
SORT_GET_PATTERNS = [b"*", b"{t}*", b"*->a", b"#", b"a*", b"a"]
COORDINATES = [b"13.361389", b"38.115556", b"15.087269", b"37.502669", b"0", b"-122.4", b"86", b"181", b"x"]
# Stream IDs. None is derived from the current time, because Redis and Gyre receive a command at slightly
# different times.
STREAM_IDS = [b"1", b"1-1", b"2", b"3-1", b"5", b"5-2", b"7-0", b"12", b"0", b"0-0", b"x", b"1-", b"18446744073709551615-18446744073709551615"]
XADD_IDS = [b"%d-%d" % (ms, number) for ms in range(1, 30) for number in (0, 1)] + [b"5-*", b"9-*", b"20-*", b"0-0", b"x"]
PATTERNS = [b"*", b"a", b"?", b"{t}*", b"[ab]", b"[^a]", b"\\a", b"", b"*\xff*"]
EXPIRY_OPTIONS = ["EX seconds", "PX millis", "EXAT at_seconds", "PXAT at_millis"]
EXPIRE_CONDITIONS = ["NX", "XX", "GT", "LT"]

# For each placeholder in a command template, the values from which the argument is drawn.
POOLS = {
    "key": KEYS,
    "value": TEXTS + INTEGERS + FLOATS,
    "integer": INTEGERS,
    "float": FLOATS + INTEGERS,
    "offset": OFFSETS,
    "bit": [b"0", b"1", b"0", b"1", b"2", b"-1", b"01", b"x"],
    "seconds": TTL_SECONDS,
    "millis": TTL_MILLIS,
    "at_seconds": UNIX_SECONDS,
    "at_millis": UNIX_MILLIS,
    "encoding": [b"u1", b"u8", b"i5", b"i8", b"u16", b"i33", b"u63", b"i64", b"u64", b"i0", b"x"],
    "bit_offset": [b"0", b"1", b"7", b"16", b"100", b"#0", b"#1", b"#3", b"-1", b"#-1", b"4294967296", b"#", b"x"],
    "overflow": [b"WRAP", b"sat", b"FAIL", b"SAT", b"fail", b"x"],
    "db": DATABASES,
    "pattern": PATTERNS,
    "member": MEMBERS,
    "score": SCORES,
    "bound": SCORE_BOUNDS,
    "index": INDEXES,
    "count": COUNTS,
    "lex": LEX_BOUNDS,
    "sort_pattern": SORT_GET_PATTERNS,
    "degree": COORDINATES,
    "distance": [b"100", b"200", b"5000", b"0", b"-1", b"x"],
    "distance_unit": [b"m", b"km", b"ft", b"MI", b"x"],
    "side": [b"LEFT", b"right", b"LEFT", b"right", b"x"],
    "position": [b"BEFORE", b"after", b"x"],
    "id": STREAM_IDS,
    "newid": XADD_IDS,
    "from": [b"-", b"-", b"0", *STREAM_IDS, *(b"(" + number for number in STREAM_IDS)],
    "to": [b"+", b"+", *STREAM_IDS, *(b"(" + number for number in STREAM_IDS)],
    "group": [b"g", b"h", b"g", b"h", b"none"],
    "consumer": [b"c", b"d", b"e"],
    "idle": [b"0", b"0", b"100000", b"x"],
    "digest": [b"eaf06c6480b2cd11", b"EAF06C6480B2CD11", b"0" * 16, b"x"],
    "operator": [b"DIFF", b"diff1", b"ANDOR", b"ONE"],
    "nack_mode": [b"SILENT", b"fail", b"FATAL", b"x"],
    "arbitrary_word": [b"x", b"", b"NX", b"GET", b"BIT", b"0"],
}

# Commands are generated from templates such as `SET key value set*`. The words of a template are expanded as
# follows:
# - An uppercase word is sent literally.
# - A lowercase word is replaced by a value from its entry in `POOLS`. The word `command` is replaced by a
#   whole command.
# - `name*` stands for zero to three of the options in `OPTIONS[name]`.
# - `name+` stands for one to four values from `POOLS[name]`, or for one to four pairs of values if `name+` is
#   a key of `PAIRS`.
OPTIONS = {
    "set": [*EXPIRY_OPTIONS, "NX", "XX", "GET", "KEEPTTL"],
    "compare": ["IFEQ value", "IFNE value", "IFDEQ digest", "IFDNE digest"],
    "increx": [*EXPIRY_OPTIONS, "SATURATE", "LBOUND integer", "UBOUND integer", "PERSIST", "ENX"],
    "hsetex": [*EXPIRY_OPTIONS, "FNX", "FXX", "KEEPTTL"],
    "references": ["KEEPREF", "DELREF", "ACKED"],
    "xnack": ["FORCE", "RETRYCOUNT count"],
    "getex": [*EXPIRY_OPTIONS, "PERSIST"],
    "condition": EXPIRE_CONDITIONS,
    "copy": ["DB db", "REPLACE"],
    "unit": ["BYTE", "BIT"],
    "lcs": ["LEN", "IDX", "MINMATCHLEN integer", "WITHMATCHLEN"],
    "samples": ["SAMPLES integer"],
    "bitfield": ["GET encoding bit_offset", "SET encoding bit_offset integer", "INCRBY encoding bit_offset integer", "OVERFLOW overflow"],
    "flush": ["SYNC", "ASYNC"],
    "scan": ["MATCH pattern", "COUNT integer", "TYPE value"],
    "hello": ["SETNAME value"],
    "rank": ["RANK index", "COUNT count", "MAXLEN count"],
    "elementscan": ["MATCH pattern", "COUNT 100", "NOVALUES"],
    "limit": ["LIMIT count"],
    "zadd": ["NX", "XX", "GT", "LT", "CH", "INCR"],
    "zrange": ["LIMIT index index", "WITHSCORES", "REV"],
    "zlimit": ["LIMIT index index", "WITHSCORES"],
    "weights": ["WEIGHTS score score", "AGGREGATE MIN", "AGGREGATE MAX", "AGGREGATE SUM", "AGGREGATE COUNT"],
    "sort": ["LIMIT index index", "ASC", "DESC", "ALPHA", "ALPHA", "GET sort_pattern", "STORE key"],
    "xcount": ["COUNT count"],
    "trim": ["MAXLEN count", "MAXLEN = count", "MAXLEN ~ count", "MINID id", "MINID ~ id LIMIT count", "LIMIT count", "NOMKSTREAM"],
    "xgroup_create": ["MKSTREAM", "MKSTREAM", "ENTRIESREAD count"],
    "xclaim": ["JUSTID", "FORCE", "RETRYCOUNT count", "LASTID id"],
    "xautoclaim": ["COUNT count", "JUSTID"],
    "geo": ["ASC", "DESC", "COUNT count", "WITHCOORD", "WITHDIST", "WITHHASH"],
}
PAIRS = {"pair+": "key value", "field+": "member value", "scored+": "score member"}
STRING_AND_GENERIC_COMMANDS = """
SET key value|SET key value|SET key value set*|SET key value set*|SETNX key value|GETSET key value|GETDEL key
SETEX key seconds value|PSETEX key millis value|GET key|GETEX key getex*|APPEND key value|STRLEN key
SETRANGE key offset value|GETRANGE key offset offset|SUBSTR key offset offset|LCS key key lcs*
MGET key+|MSET pair+|MSETNX pair+|MSETEX 2 key value key value set*|SET key value compare* set*|DELEX key compare*|DIGEST key
INCREX key increx*|INCREX key BYINT integer increx*|INCREX key BYFLOAT float increx*|BITOP operator key key+
INCR key|DECR key|INCRBY key integer|DECRBY key integer|INCRBYFLOAT key float|INCRBYFLOAT key float
SETBIT key offset bit|GETBIT key offset|BITCOUNT key|BITCOUNT key offset offset unit*|BITPOS key bit
BITPOS key bit offset|BITPOS key bit offset offset unit*|BITOP AND key key+|BITOP OR key key+|BITOP XOR key key+
BITOP NOT key key|BITOP arbitrary_word key key|BITFIELD key bitfield*|BITFIELD key bitfield* bitfield*|BITFIELD_RO key bitfield*
EXPIRE key seconds condition*|PEXPIRE key millis condition*|EXPIREAT key at_seconds condition*
PEXPIREAT key at_millis condition*|PERSIST key|TTL key|PTTL key|EXPIRETIME key|PEXPIRETIME key
DEL key+|UNLINK key+|EXISTS key+|TOUCH key+|TYPE key|RENAME key key|RENAMENX key key|COPY key key copy*|MOVE key db
OBJECT ENCODING key|OBJECT REFCOUNT key|OBJECT FREQ key|MEMORY USAGE key samples*
KEYS pattern|SCAN integer scan*|RANDOMKEY|DBSIZE|SELECT db|ECHO value|PING|PING value|FLUSHDB flush*|RESET
COMMAND GETKEYS command|COMMAND GETKEYSANDFLAGS command|CONFIG SET value value|CONFIG GET value
HELLO offset hello*|CLIENT SETNAME value|CLIENT GETNAME|CLIENT NO-EVICT arbitrary_word
SCRIPT EXISTS value+|SCRIPT FLUSH flush*|FUNCTION FLUSH flush*|FUNCTION LIST arbitrary_word
SLOWLOG GET offset|LATENCY RESET value|LATENCY HISTORY value|OBJECT arbitrary_word key|MEMORY arbitrary_word key|value key value
"""
# Commands that accept keys of any type.
ANY_TYPE_COMMANDS = """
DEL key|EXPIRE key seconds condition*|PERSIST key|TYPE key|RENAME key key|COPY key key copy*|MOVE key db|OBJECT ENCODING key
SET key value|GET key|MGET key+|EXISTS key+|SCAN 0 scan*|SORT key sort*|SORT key ALPHA sort*|SORT_RO key sort*
"""
HASH_COMMANDS = """
HSET key field+|HSET key field+|HMSET key field+|HSETNX key member value|HGET key member|HMGET key member+|HDEL key member+
HEXISTS key member|HLEN key|HSTRLEN key member|HKEYS key|HVALS key|HGETALL key|HINCRBY key member integer
HINCRBYFLOAT key member float|HSCAN key 0 elementscan*|HRANDFIELD key 100|HRANDFIELD key 100 WITHVALUES
HEXPIRE key seconds FIELDS 2 member member|HPEXPIRE key millis FIELDS 1 member|HPERSIST key FIELDS 2 member member
HEXPIREAT key at_seconds condition* FIELDS 1 member|HPEXPIREAT key at_millis condition* FIELDS 2 member member
HTTL key FIELDS 1 member|HPTTL key FIELDS 1 member|HEXPIRETIME key FIELDS 1 member|HPEXPIRETIME key FIELDS 2 member member
HSETEX key hsetex* FIELDS 2 member value member value|HGETEX key getex* FIELDS 2 member member|HGETDEL key FIELDS 2 member member
"""
SET_COMMANDS = """
SADD key member+|SADD key member+|SADD key integer+|SREM key member+|SISMEMBER key member|SMISMEMBER key member+|SCARD key
SMEMBERS key|SINTER key+|SUNION key+|SDIFF key+|SINTERSTORE key key+|SUNIONSTORE key key+|SDIFFSTORE key key+
SINTERCARD 2 key key limit*|SMOVE key key member|SSCAN key 0 elementscan*|SRANDMEMBER key 100|SPOP key 100
"""
LIST_COMMANDS = """
LPUSH key value+|RPUSH key value+|RPUSH key member+|LPUSHX key member+|RPUSHX key member+|LPOP key|RPOP key|LPOP key count
RPOP key count|LLEN key|LINDEX key index|LRANGE key index index|LRANGE key 0 -1|LSET key index value
LINSERT key position member value|LREM key index member|LTRIM key index index|LPOS key member rank*|RPOPLPUSH key key
LMOVE key key side side|LMPOP 2 key key side|LMPOP 2 key key side COUNT count
"""
SORTED_SET_COMMANDS = """
ZADD key scored+|ZADD key scored+|ZADD key zadd* score member|ZINCRBY key score member|ZREM key member+|ZSCORE key member
ZMSCORE key member+|ZCARD key|ZCOUNT key bound bound|ZLEXCOUNT key lex lex|ZRANK key member|ZREVRANK key member
ZRANGE key index index zrange*|ZRANGE key bound bound BYSCORE zrange*|ZREVRANGE key index index
ZRANGEBYSCORE key bound bound zlimit*|ZREVRANGEBYSCORE key bound bound zlimit*|ZRANGEBYLEX key lex lex
ZREMRANGEBYRANK key index index|ZREMRANGEBYSCORE key bound bound|ZPOPMIN key|ZPOPMAX key count|ZMPOP 2 key key MIN
ZUNION 2 key key weights* WITHSCORES|ZINTER 2 key key weights*|ZDIFF 2 key key|ZUNIONSTORE key 2 key key weights*
ZINTERSTORE key 2 key key weights*|ZDIFFSTORE key 2 key key|ZINTERCARD 2 key key limit*|ZRANGESTORE key key index index
ZSCAN key 0 elementscan*|ZRANDMEMBER key 100 WITHSCORES
GEOADD key degree degree member|GEOADD key 13.361389 38.115556 member|GEODIST key member member distance_unit|GEOPOS key member+
GEOHASH key member+|GEOSEARCH key FROMLONLAT degree degree BYRADIUS distance distance_unit geo*
GEOSEARCH key FROMMEMBER member BYBOX distance distance distance_unit geo*|GEORADIUS key degree degree distance distance_unit geo*
GEOSEARCHSTORE key key FROMLONLAT 15 37 BYRADIUS distance distance_unit
"""
STREAM_COMMANDS = """
XDELEX key references* IDS 2 id id|XACKDEL key group references* IDS 2 id id|XNACK key group nack_mode IDS 2 id id xnack*
XTRIM key MAXLEN count references*|XADD key references* MINID id newid member value|XREAD STREAMS key +
XADD key newid field+|XADD key newid field+|XADD key newid member value|XADD key trim* newid member value|XLEN key
XRANGE key from to xcount*|XREVRANGE key to from xcount*|XDEL key id id|XTRIM key MAXLEN count|XTRIM key trim*
XREAD xcount* STREAMS key id|XREAD COUNT 2 BLOCK 1 STREAMS key key id id|XSETID key 90-1|XSETID key 90-1 ENTRIESADDED 99 MAXDELETEDID id
XGROUP CREATE key group 0 MKSTREAM|XGROUP CREATE key group id xgroup_create*|XGROUP SETID key group id|XGROUP DESTROY key group
XGROUP CREATECONSUMER key group consumer|XGROUP DELCONSUMER key group consumer
XREADGROUP GROUP group consumer xcount* STREAMS key >|XREADGROUP GROUP group consumer COUNT 2 STREAMS key >
XREADGROUP GROUP group consumer STREAMS key id|XREADGROUP GROUP group consumer NOACK STREAMS key key > id
XACK key group id id|XPENDING key group|XPENDING key group from to count|XPENDING key group IDLE idle from to 9 consumer
XCLAIM key group consumer idle id id xclaim*|XAUTOCLAIM key group consumer idle from xautoclaim*
XINFO STREAM key|XINFO GROUPS key|XINFO CONSUMERS key group|XINFO STREAM key FULL
"""
HYPERLOGLOG_COMMANDS = "PFADD key|PFADD key member+|PFADD key value+|PFCOUNT key|PFCOUNT key+|PFMERGE key key+"


def parse_templates(text):
    """Splits `text` into command templates, which are separated by `|` or newlines."""
    return text.replace("\n", "|").strip("|").split("|")


STRING_AND_GENERIC_TEMPLATES = parse_templates(STRING_AND_GENERIC_COMMANDS)
# The test sends commands in sequences called rounds. Half of the rounds use
# `STRING_AND_GENERIC_TEMPLATES`. Each of the other rounds uses one or two of the following families of
# commands, plus `ANY_TYPE_COMMANDS`. A family that is listed twice is chosen more often.
FAMILIES = [parse_templates(text) for text in (
    HASH_COMMANDS, SET_COMMANDS, LIST_COMMANDS, SORTED_SET_COMMANDS, SORTED_SET_COMMANDS,
    STREAM_COMMANDS, STREAM_COMMANDS, HYPERLOGLOG_COMMANDS,
)]  # fmt: skip


def choose_templates(rng):
    """Chooses the command templates for one round."""
    if rng.random() < 0.5:
        return STRING_AND_GENERIC_TEMPLATES
    return [template for family in rng.sample(FAMILIES, rng.choice([1, 1, 2])) for template in family] + parse_templates(ANY_TYPE_COMMANDS)


def random_command(rng, templates):
    """Returns a random command, as a list of arguments, from one of `templates`. One command in five is
    mutated, so that it may be invalid.
    """
    args = list(expand(rng, rng.choice(templates)))
    if rng.random() < 0.2:
        mutate(rng, args)
    if rng.random() < 0.1:
        args[0] = args[0].swapcase()
    is_excluded = creates_huge_string(args) or has_short_ttl(args) or is_nondeterministic(args) or hits_redis_quirk(args)
    return random_command(rng, templates) if is_excluded else args


def expand(rng, template):
    """Yields random arguments that match `template`."""
    for word in template.split():
        if word.endswith("*"):
            for _ in range(rng.choice([0, 1, 1, 2, 3])):
                yield from expand(rng, rng.choice(OPTIONS[word[:-1]]))
        elif word.endswith("+"):
            for _ in range(rng.randint(1, 4)):
                yield from expand(rng, PAIRS.get(word, word[:-1]))
        elif word == "command":
            yield from expand(rng, rng.choice(STRING_AND_GENERIC_TEMPLATES))
        else:
            yield rng.choice(POOLS[word]) if word in POOLS else word.encode()


def mutate(rng, args):
    """Inserts, deletes, replaces or swaps an argument."""
    index = rng.randrange(1, len(args) + 1)
    swap_index = rng.randrange(1, len(args) + 1)
    mutation = rng.randrange(4)
    if index == len(args) or mutation == 0:
        args.insert(index, rng.choice(POOLS[rng.choice(list(POOLS))]))
    elif mutation == 1:
        del args[index]
    elif mutation == 2:
        args[index] = rng.choice(POOLS[rng.choice(list(POOLS))])
    elif swap_index < len(args):
        args[index], args[swap_index] = args[swap_index], args[index]


def creates_huge_string(args):
    """Whether the command would create a string of many megabytes, which would only slow the test down."""
    if args[0].upper() not in (b"SETBIT", b"SETRANGE") or len(args) < 3 or not args[2].isdigit():
        return False
    return 1_000_000 < int(args[2]) < 4_294_967_296


def is_nondeterministic(args):
    """Whether the command's reply is random or depends on the clock."""
    if args[0].upper() == b"XADD" and b"*" in args:
        return True
    if args[0].upper() in (b"SPOP", b"SRANDMEMBER", b"HRANDFIELD", b"ZRANDMEMBER"):
        # A count of 100 exceeds the size of the collection, so these commands then return all elements.
        return len(args) < 3 or args[2] != b"100"
    return False


def hits_redis_quirk(args):
    """Whether the command may leave different data in Redis than in Gyre, because of a bug in Redis or
    because the Redis server is older than 7.2.

    Redis's SORT may reject valid numbers (see the comment on `errno` in allowed.py), and its BITFIELD treats
    the minimum 64-bit integer as an overflow.
    """
    name, options = args[0].upper(), [arg.upper() for arg in args]
    if b"SETNAME" in options:
        # Redis validates a client name only up to its first NUL byte.
        return any(b"\x00" in arg for arg in args)
    if name == b"XSETID":
        # Since Redis 7.2, XSETID rejects an ID that is lower than the ID of a deleted entry. Allow only
        # `90-1`, which is higher than all IDs in `XADD_IDS`.
        return args[2:3] != [b"90-1"]
    if name == b"XREADGROUP":
        # Redis treats the maximum stream ID like the special ID `>`, which requests undelivered entries.
        return STREAM_IDS[-1] in args
    stores_numeric_sort = name == b"SORT" and b"STORE" in options and b"ALPHA" not in options
    return stores_numeric_sort or (name == b"BITFIELD" and b"-9223372036854775808" in args)


def has_short_ttl(args):
    """Whether the command may set a TTL that expires during the test."""
    ttl_indexes = [index + 1 for index, arg in enumerate(args) if arg.upper() in (b"EX", b"PX")]
    if args[0].upper() in (b"SETEX", b"PSETEX", b"EXPIRE", b"PEXPIRE", b"HEXPIRE", b"HPEXPIRE"):
        ttl_indexes.append(2)
    return any(arg.isdigit() and 0 < int(arg) < 100_000 for index in ttl_indexes for arg in args[index : index + 1])
