"""The runner for redis-cli.

It uses redis-cli to run the test cases that are common to all clients. Further cases test the special
modes of redis-cli, such as `--pipe` and `--bigkeys`.

A runner is a program that runs test cases with one client (see `compat/README.md`). Each case receives a `job`
(`harness.runner.Job`), which holds the settings of the run: for example, `job.entry` is the address of the
node to connect to, and `job.item_count` is the number of keys or commands in bulk cases such as `scan`.
"""

import os
import subprocess
import time

from harness.resp import encode, split_address
from harness.runner import between, equal, patterned_bytes, run
from harness.terminal import Terminal

TIMEOUT_SECONDS = 35


class Cli:
    """Runs redis-cli against one node. Each call starts a new process."""

    def __init__(self, address, *options):
        host, port = split_address(address)
        self.command = ["redis-cli", "-h", host, "-p", str(port), *options]

    def raw(self, *arguments, stdin=None, status=0):
        """Runs `redis-cli arguments…` and returns its output as bytes. Fails unless the exit status is `status`."""
        stdin_options = {"input": stdin} if stdin is not None else {"stdin": subprocess.DEVNULL}
        command = self.command + [argument if isinstance(argument, bytes) else str(argument) for argument in arguments]
        result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, check=False, **stdin_options)
        if result.returncode != status:
            raise AssertionError(
                f"redis-cli {arguments!r:.100} exited with status {result.returncode}: "
                f"{result.stderr!r} {result.stdout!r:.200}"
            )
        return result.stdout

    def __call__(self, *arguments, **options):
        """Like `raw`, but returns text without the final newline."""
        return self.raw(*arguments, **options).decode().removesuffix("\n")

    def lines(self, *commands):
        """Passes `commands` to one process on standard input, and returns the output lines."""
        return self.raw(stdin="\n".join(commands).encode() + b"\n").decode().splitlines()


def connect_case(job):
    """PING, ECHO, INFO, TIME, CLIENT SETNAME and CLIENT GETNAME."""
    cli = Cli(job.entry)
    equal(cli("PING"), "PONG")
    equal(cli("PING", "hello world"), "hello world")
    equal(cli("ECHO", "a ✓ b"), "a ✓ b")
    info = dict(line.split(":", 1) for line in cli("INFO").splitlines() if ":" in line)
    equal(info["redis_version"].split(".")[0], "8", "major redis_version")
    equal(info["role"], "master", "role")
    between(int(cli("TIME").splitlines()[0]), time.time() - 60, time.time() + 60, "TIME")
    equal(cli.lines("CLIENT SETNAME compat", "CLIENT GETNAME"), ["OK", "compat"])


def set_case(job):
    """Every option of SET."""
    cli, key = Cli(job.entry), job.key("set", "k")
    expires_at = int(time.time()) + 200
    equal(cli("SET", key, "1"), "OK")
    equal(cli("TTL", key), "-1")
    equal(cli("SET", key, "2", "EX", 100), "OK")
    between(int(cli("TTL", key)), 97, 100, "TTL after EX")
    equal(cli("SET", key, "3", "PX", 100_000), "OK")
    between(int(cli("PTTL", key)), 97_000, 100_000, "PTTL after PX")
    equal(cli("SET", key, "4", "EXAT", expires_at), "OK")
    equal(cli("EXPIRETIME", key), str(expires_at))
    equal(cli("SET", key, "5", "PXAT", expires_at * 1000 + 7), "OK")
    equal(cli("PEXPIRETIME", key), str(expires_at * 1000 + 7))
    equal(cli("SET", key, "6", "KEEPTTL"), "OK")
    equal(cli("PEXPIRETIME", key), str(expires_at * 1000 + 7))
    equal(cli("SET", key, "7", "NX"), "")
    equal(cli("SET", key, "8", "XX"), "OK")
    equal(cli("TTL", key), "-1")
    equal(cli("SET", key, "9", "GET"), "8")
    equal(cli("SET", key, "10", "NX", "GET"), "9")
    equal(cli("SET", key, "11", "XX", "GET", "PX", 50_000), "9")
    equal(cli("GET", key), "11")
    equal(cli("DEL", key), "1")
    equal(cli("SET", key, "12", "XX"), "")
    equal(cli("SET", key, "13", "GET"), "")
    equal(cli("DEL", key), "1")
    equal(cli("SET", key, "14", "NX", "EX", 10), "OK")
    equal(cli("DEL", key), "1")


def strings_case(job):
    """String commands other than SET. Each command runs in its own redis-cli process."""
    cli, key, other_key = Cli(job.entry), job.key("strings", "k"), job.key("strings", "o")
    equal(cli("SETNX", key, "Hello"), "1")
    equal(cli("APPEND", key, " World"), "11")
    equal(cli("STRLEN", key), "11")
    equal(cli("GETRANGE", key, -5, -1), "World")
    equal(cli("SETRANGE", key, 6, "Redis"), "11")
    equal(cli("GETSET", key, "ohmytext"), "Hello Redis")
    equal(cli("SET", other_key, "mynewtext"), "OK")
    equal(cli("LCS", key, other_key), "mytext")
    equal(cli("GETEX", key, "EX", 100), "ohmytext")
    equal(cli("GETEX", key, "PERSIST"), "ohmytext")
    equal(cli("TTL", key), "-1")
    equal(cli("TYPE", key), "string")
    equal(cli("DEL", other_key), "1")
    equal(cli("RENAME", key, other_key), "OK")
    equal(cli("COPY", other_key, key), "1")
    equal(cli("GETDEL", key), "ohmytext")
    equal(cli("GETDEL", other_key), "ohmytext")
    equal(cli("EXISTS", key, other_key), "0")


def collections_case(job):
    """Hash, set, sorted set and list commands, and generic commands such as TYPE and EXPIRE on such keys."""
    cli, type_names = Cli(job.entry), ("hash", "set", "zset", "list")
    keys = [job.key("collections", name) for name in type_names]
    for check_commands, key in zip((check_hashes, check_sets, check_sorted_sets, check_lists), keys):
        check_commands(cli, Cli(job.entry, "-3", "--no-raw"), key, f"{key}:other")
    equal(cli.lines(*(f"TYPE {key}" for key in keys)), list(type_names))
    equal(cli("EXPIRE", keys[0], 100), "1")
    between(int(cli("TTL", keys[0])), 97, 100, "TTL of a hash")
    wrong_type = "WRONGTYPE Operation against a key holding the wrong kind of value"
    equal(cli("GET", keys[0]).strip(), wrong_type)
    equal(cli.lines(f"RPOP {keys[3]}", f"EXISTS {keys[3]}"), ["e", "0"], "RPOP of the only remaining element")
    equal(cli("DEL", *keys, *(f"{key}:other" for key in keys)), "6")


def check_hashes(cli, resp3_cli, key, _):
    """Tests hash commands, and leaves a hash at `key`. `resp3_cli` uses RESP3, and its output shows the type
    of each reply.
    """
    equal(cli("HSET", key, "a", 1, "b", 2, "c", "two words"), "3")
    equal(cli.lines(f"HGET {key} b", f"HGET {key} none", f"HINCRBY {key} b 40"), ["2", "", "42"])
    equal(resp3_cli("HMGET", key, "a", "none"), '1) "1"\n2) (nil)')
    fields_and_values = cli("HGETALL", key).splitlines()
    equal(dict(zip(fields_and_values[::2], fields_and_values[1::2])), {"a": "1", "b": "42", "c": "two words"})
    equal(cli.lines(f"HDEL {key} a c none", f"HLEN {key}"), ["2", "1"])
    equal(resp3_cli("HGETALL", key), '1# "b" => "42"')
    equal(cli("HSCAN", key, 0).splitlines(), ["0", "b", "42"])


def check_sets(cli, resp3_cli, key, other_key):
    """Tests set commands, and leaves sets at `key` and `other`."""
    equal(cli.lines(f"SADD {key} a b c", f"SADD {key} c", f"SADD {other_key} c d"), ["3", "0", "2"])
    equal(sorted(cli("SMEMBERS", key).splitlines()), ["a", "b", "c"])
    equal(cli.lines(f"SISMEMBER {key} a", f"SISMEMBER {key} x", f"SREM {key} a none"), ["1", "0", "1"])
    equal(resp3_cli("SINTER", key, other_key), '1~ "c"')
    equal(sorted(cli("SSCAN", key, 0).splitlines()), ["0", "b", "c"])
    equal(cli("SPOP", key) in ("b", "c"), True, "SPOP")
    equal(cli("SCARD", key), "1")


def check_sorted_sets(cli, resp3_cli, key, other_key):
    """Tests sorted set commands, and leaves sorted sets at `key` and `other`."""
    equal(cli("ZADD", key, 1, "a", 2, "b", 3.5, "c"), "3")
    equal(cli("ZRANGE", key, 0, -1, "WITHSCORES").splitlines(), ["a", "1", "b", "2", "c", "3.5"])
    equal(resp3_cli("ZRANGE", key, 2, 2, "WITHSCORES"), '1) 1) "c"\n   2) (double) 3.5')
    equal(cli("ZRANGEBYSCORE", key, "(1", "+inf").splitlines(), ["b", "c"])
    equal(cli("ZRANGE", key, "(1", 3, "BYSCORE"), "b")
    equal(cli.lines(f"ZINCRBY {key} 0.5 a", f"ZSCORE {key} a", f"ZRANK {key} c"), ["1.5", "1.5", "2"])
    equal(cli.lines(f"ZADD {other_key} 10 a", f"ZUNIONSTORE {other_key} 2 {key} {other_key} WEIGHTS 2 1"), ["1", "3"])
    equal(cli("ZSCORE", other_key, "a"), "13")
    equal(cli("ZPOPMIN", key).splitlines(), ["a", "1.5"])


def check_lists(cli, resp3_cli, key, other_key):
    """Tests list commands, and leaves one-element lists at `key` and `other`."""
    equal(cli.lines(f"RPUSH {key} b c d", f"LPUSH {key} a"), ["3", "4"])
    equal(cli("LRANGE", key, 0, -1).splitlines(), ["a", "b", "c", "d"])
    equal(cli.lines(f"LINDEX {key} -1", f"LPOS {key} c", f"LLEN {key}"), ["d", "2", "4"])
    equal(resp3_cli("LPOP", key, 2), '1) "a"\n2) "b"')
    equal(cli.lines(f"RPUSH {key} e f", f"RPOP {key}", f"LTRIM {key} 1 -1"), ["4", "f", "OK"])
    equal(cli("LMOVE", key, other_key, "LEFT", "RIGHT"), "d")


def binary_case(job):
    """Every byte value is read back unchanged. The option `-x` takes the value from standard input."""
    cli, key, all_bytes = Cli(job.entry), job.key("binary"), bytes(range(256)) + b"\r\n\x00"
    equal(cli("-x", "SET", key, stdin=all_bytes), "OK")
    equal(cli.raw("GET", key), all_bytes + b"\n")
    equal(cli("STRLEN", key), str(len(all_bytes)))
    equal(cli("DEL", key), "1")


def empty_case(job):
    """An empty string is distinct from nil."""
    cli, key = Cli(job.entry, "--no-raw"), job.key("empty")
    equal(cli("GET", key), "(nil)")
    equal(cli("SET", key, ""), "OK")
    equal(cli("GET", key), '""')
    equal(cli("EXISTS", key), "(integer) 1")
    equal(cli("DEL", key), "(integer) 1")


def unicode_case(job):
    """Keys and values may contain non-ASCII characters."""
    cli = Cli(job.entry)
    for name in ("ключ", "鍵", "🔑 clé"):
        key = job.key("unicode", name)
        equal(cli("SET", key, name), "OK")
        equal(cli("GET", key), name)
        equal(cli("DEL", key), "1")


def check_value_round_trip(job, case, size):
    """A value of `size` bytes is read back unchanged. The option `-x` takes the value from standard input."""
    cli, key, value = Cli(job.entry), job.key(case), patterned_bytes(size)
    equal(cli("-x", "SET", key, stdin=value), "OK")
    equal(cli("STRLEN", key), str(size))
    equal(cli.raw("GET", key) == value + b"\n", True, "GET returns the value unchanged")
    equal(cli("DEL", key), "1")


def one_mib_case(job):
    """A value of 1 MiB."""
    check_value_round_trip(job, "1mib", 1 << 20)


def sixty_four_mib_case(job):
    """A value of 64 MiB."""
    check_value_round_trip(job, "64mib", 64 << 20)


def pipeline_case(job):
    """Mass insertion with `--pipe`, which reads RESP-encoded commands from standard input."""
    cli = Cli(job.entry)
    commands = [("SET", job.untagged_key("pipeline", i), f"v{i}") for i in range(job.item_count)]
    text = cli("--pipe", stdin=b"".join(map(encode, commands)))
    equal(text.splitlines()[-1], f"errors: 0, replies: {job.item_count}")
    equal(cli("GET", job.untagged_key("pipeline", job.item_count - 1)), f"v{job.item_count - 1}")
    commands = [("DEL", job.untagged_key("pipeline", i)) for i in range(job.item_count)]
    text = cli("--pipe", stdin=b"".join(map(encode, [*commands, ("NOSUCH",)])), status=1)
    equal(text.splitlines()[-1], f"errors: 1, replies: {job.item_count + 1}")


def expiry_case(job):
    """Keys expire on time, and the EXPIRE commands honor the options NX, XX, GT and LT."""
    cli, key = Cli(job.entry), job.key("expiry")
    equal(cli("SET", key, "v", "PX", 300), "OK")
    deadline = time.monotonic() + 3
    while cli("EXISTS", key) == "1":
        between(time.monotonic(), 0, deadline, "the time at which the key still exists, although it should have expired")
    equal(cli.lines(f"TTL {key}", f"GET {key}", f"EXPIRE {key} 10"), ["-2", "", "0"])
    equal(cli("SET", key, "v"), "OK")
    ttls_and_options = ("100 XX", "100 NX", "50 GT", "200 GT", "150 LT")
    equal(cli.lines(*(f"EXPIRE {key} {ttl_and_option}" for ttl_and_option in ttls_and_options)), ["0", "1", "0", "1", "1"])
    between(int(cli("TTL", key)), 147, 150, "TTL")
    equal(cli.lines(f"PERSIST {key}", f"TTL {key}", f"EXPIREAT {key} 1", f"EXISTS {key}"), ["1", "-1", "1", "0"])


def counters_case(job):
    """INCR and related commands, including an INCR that the option `-r` repeats 100 times."""
    cli, key = Cli(job.entry), job.key("counters")
    equal(cli("INCR", key), "1")
    equal(cli("INCRBY", key, 41), "42")
    equal(cli("DECRBY", key, 100), "-58")
    equal(cli("INCRBYFLOAT", key, "0.5"), "-57.5")
    equal(cli("DEL", key), "1")
    equal(cli("-r", 100, "INCR", key).splitlines(), [str(i) for i in range(1, 101)])
    equal(cli("DEL", key), "1")


def mget_case(job):
    """MSET and MGET of keys in many slots."""
    cli, keys = Cli(job.entry), [job.untagged_key("mget", i) for i in range(20)]
    equal(cli("MSET", *(arg for i, key in enumerate(keys) for arg in (key, i))), "OK")
    equal(cli("MGET", *keys).splitlines(), [str(i) for i in range(20)])
    equal(Cli(job.entry, "--no-raw")("MGET", keys[3], "none:" + keys[0]), '1) "3"\n2) (nil)')
    equal(cli("MSETNX", keys[0], "x", "new:" + keys[0], "x"), "0")
    equal(cli("DEL", *keys), "20")


def del_exists_case(job):
    """DEL, UNLINK, EXISTS and TOUCH reply with the correct number of keys."""
    cli, (a, b, c) = Cli(job.entry), (job.untagged_key("del", i) for i in "abc")
    equal(cli("MSET", a, 1, b, 2, c, 3), "OK")
    equal(cli("EXISTS", a, b, c, a, "none:" + a), "4")
    equal(cli("TOUCH", a, b, "none:" + a), "2")
    equal(cli("DEL", a, a, b, "none:" + a), "2")
    equal(cli("UNLINK", b, c), "1")
    equal(cli("EXISTS", a, b, c), "0")


def scan_case(job):
    """After `job.item_count` keys have been written, `--scan --pattern` prints each of them once."""
    cli = Cli(job.entry)
    keys = {job.untagged_key("scan", i) for i in range(job.item_count)}
    cli("--pipe", stdin=b"".join(encode(("SET", key, "v")) for key in keys))
    found_keys = cli("--scan", "--pattern", job.untagged_key("scan", "*")).splitlines()
    equal(len(found_keys), job.item_count, "keys printed")
    equal(set(found_keys) == keys, True, "the keys printed are the keys written")
    cli("--pipe", stdin=b"".join(encode(("UNLINK", key)) for key in keys))
    equal(cli("--scan", "--pattern", job.untagged_key("scan", "*")), "")


def errors_case(job):
    """Error messages match Redis's. With `-e`, an error reply also makes redis-cli exit with status 1."""
    cli, key = Cli(job.entry), job.key("errors")
    equal(cli("SET", key, "text"), "OK")
    for command, text in (
        (("INCR", key), "ERR value is not an integer or out of range"),
        (("SET", key, "v", "BOGUS"), "ERR syntax error"),
        (("SET", key, "v", "EX", "0"), "ERR invalid expire time in 'set' command"),
        (("GET",), "ERR wrong number of arguments for 'get' command"),
        (("EXPIRE", key, "1", "NX", "GT"), "ERR NX and XX, GT or LT options at the same time are not compatible"),
        (("RENAME", "none:" + key, key), "ERR no such key"),
        (("HELLO", "4"), "NOPROTO unsupported protocol version"),
        (("CLIENT", "NOSUCH"), "ERR unknown subcommand 'NOSUCH'. Try CLIENT HELP."),
    ):  # fmt: skip
        equal(cli(*command).strip(), text)
    result = subprocess.run([*cli.command, "-e", "INCR", key], capture_output=True, check=False, timeout=TIMEOUT_SECONDS)
    equal(result.returncode, 1, "exit status with -e")
    equal(cli("DEL", key), "1")


def unknown_case(job):
    """An unknown command gets an error reply, and the connection stays open."""
    output_lines = Cli(job.entry).lines("CLIENT ID", "FOO.BAR x", "CLIENT ID")
    lines = [line for line in output_lines if line]
    equal(lines[1], "ERR unknown command 'FOO.BAR', with args beginning with: 'x' ")
    equal(lines[2], lines[0], "CLIENT ID after an unknown command")


def reconnect_case(job):
    """An interactive session reconnects after CLIENT KILL closes its connection."""
    session, other_cli = Terminal(Cli(job.entry).command), Cli(job.entry)
    with session:
        session.read_until("> ")
        old_client_id = session.enter("CLIENT ID", "(integer) ").split()[0]
        equal(other_cli("CLIENT", "KILL", "ID", old_client_id), "1")
        session.enter("PING", "\n")  # redis-cli 7.0 reports the lost connection, and reconnects on the next command
        new_client_id = session.enter("CLIENT ID", "(integer) ").split()[0]
        equal(new_client_id != old_client_id, True, "CLIENT ID has changed")


def databases_case(job):
    """Each database has its own keys, whether the database is selected with `-n` or with SELECT."""
    db0, db9, key = Cli(job.entry), Cli(job.entry, "-n", "9"), job.key("databases")
    equal(db0("SET", key, "0"), "OK")
    equal(db9("EXISTS", key), "0")
    equal(db9("SET", key, "9"), "OK")
    equal(db0.lines(f"GET {key}", "SELECT 9", f"GET {key}"), ["0", "OK", "9"])
    if job.may_flush:
        equal(db9("FLUSHDB"), "OK")
        equal(db9("DBSIZE"), "0")
    equal(db9("DEL", key), "0" if job.may_flush else "1")
    equal(db0("DEL", key), "1")


def nodes_case(job):
    """A write acknowledged by one node is visible on every node."""
    clis = [Cli(address) for address in job.nodes]
    for i, writer in enumerate(clis):
        key = job.untagged_key("nodes", i)
        equal(writer("SET", key, f"value {i}"), "OK")
        equal([reader("GET", key) for reader in clis], [f"value {i}"] * len(clis))
        equal(clis[(i + 1) % len(clis)]("DEL", key), "1")
        equal([reader("EXISTS", key) for reader in clis], ["0"] * len(clis))


def resp3_case(job):
    """With `-3`, redis-cli uses RESP3, and its output shows that the replies have the expected types."""
    cli, key = Cli(job.entry, "-3", "--no-raw"), job.key("resp3")
    equal(cli("PING"), "PONG")
    equal(cli("GET", key), "(nil)")
    equal(cli("SET", key, "v"), "OK")
    equal(cli("MGET", key, "none:" + key), '1) "v"\n2) (nil)')
    equal("proto" in Cli(job.entry, "-3")("HELLO"), True)
    equal(cli("CONFIG", "GET", "maxmemory-policy").startswith("1# "), True, "CONFIG GET is a map")
    equal(cli("DEL", key), "(integer) 1")


def follow_redirects_case(job):
    """With `-c` (follow cluster redirects), any key can be accessed through any node.

    A Gyre node executes commands on any key, whereas a Redis Cluster node redirects the client if the key
    belongs to another node.
    """
    cli = Cli(job.cluster_entry, "-c")
    for i in range(20):
        key = job.untagged_key("follow", i)
        equal(cli("SET", key, i), "OK")
        equal(cli("GET", key), str(i))
        equal(cli("DEL", key), "1")


def formats_case(job):
    """The options for input formats (`-X`, `--quoted-input`) and output formats (`--csv`, `--json`, `-d`)."""
    key = job.key("formats")
    equal(Cli(job.entry)("-X", "value", "SET", key, "value", stdin=b"from stdin"), "OK")
    equal(Cli(job.entry, "--csv")("MGET", key, "none:" + key), '"from stdin",NULL')
    equal(Cli(job.entry, "-3", "--json")("MGET", key, "none:" + key), '["from stdin",null]')
    equal(Cli(job.entry, "--quoted-input")("SET", f'"{key}"', r'"a\x00b"'), "OK")
    equal(Cli(job.entry, "--no-raw")("GET", key), r'"a\x00b"')
    equal(Cli(job.entry, "-d", ";")("MGET", key, key), "a\0b;a\0b")
    equal(Cli(job.entry)("DEL", key), "1")


def bigkeys_case(job):
    """`--bigkeys`, which runs SCAN, TYPE and STRLEN on all keys."""
    check_biggest_key_report(job, "--bigkeys", "Biggest string found", "has 5000 bytes")


def memkeys_case(job):
    """`--memkeys`, which runs SCAN, TYPE and MEMORY USAGE on all keys."""
    check_biggest_key_report(job, "--memkeys", "Biggest string found", "bytes")


def check_biggest_key_report(job, option, *expected):
    """Writes 100 strings, one of them much longer than the rest, and runs redis-cli with `option`.

    The output line about the biggest string must contain the key of the long string, as well as each of the
    `expected` substrings.
    """
    cli, keys = Cli(job.entry), [job.untagged_key("report", i) for i in range(100)]
    cli("MSET", *(arg for i, key in enumerate(keys) for arg in (key, "v" * (5000 if i == 42 else 9))))
    report = cli(option)
    line = next((line for line in report.splitlines() if line.startswith("Biggest string")), report[-300:])
    for text in (*expected, keys[42]):
        equal(text in line, True, f"{text!r} in {line!r}")
    equal(cli("DEL", *keys), "100")


def stat_case(job):
    """`--stat` prints one line of INFO statistics per interval.

    The test reads a few lines, and then kills redis-cli.
    """
    with Terminal([*Cli(job.entry).command, "--stat", "-i", "0.1"]) as session:
        session.read_until("keys       mem      clients")
        text = session.read_lines(4)
    rows = [line.split() for line in text if line.strip() and line.split()[0].isdigit()]
    equal(len(rows) >= 3, True, f"at least 3 lines of statistics in {text}")
    equal(rows[0][1][-1] in "BKMG", True, f"the memory column ends with a unit in {rows[0]}")


def latency_case(job):
    """`--latency` measures for one second.

    It then prints the minimum, maximum and average latency, and the number of samples.
    """
    numbers = Cli(job.entry)("--latency", "--csv", "-i", "1").replace(",", " ").split()
    equal(len(numbers), 4, "number of fields (min, max, avg, samples)")
    between(int(numbers[3]), 10, 1 << 40, "samples")


def terminal_case(job):
    """An interactive session shows replies, errors, `help` texts, and the database number in the prompt.

    While a command is being typed, redis-cli also shows the command's syntax, which it gets from
    COMMAND DOCS.
    """
    key = job.key("terminal")
    with Terminal(Cli(job.entry).command) as session:
        session.read_until("> ")
        session.enter(f"set {key} 'hello \\x41'", "OK")
        session.enter(f'set {key} "hello \\x41"', "OK")
        session.enter(f"get {key}", '"hello A"')
        session.type("getrange ")
        session.read_until("key start end")
        session.type("\x15")  # Ctrl-U clears the line
        session.enter("nosuch", "(error) ERR unknown command 'nosuch'")
        session.enter(f"del {key}", "(integer) 1")
        session.enter("select 3", "OK")
        session.enter("echo there", '"there"')
        session.enter("help get", "Read a string at the connection")
        session.enter("hello 3", '1# "server" => "redis"', prompt="[3]> ")
        session.type("quit\r")
        equal(session.wait(), 0, "exit status of the session")


os.environ["TERM"] = "xterm"
os.environ["REDISCLI_HISTFILE"] = "/dev/null"
os.environ["REDISCLI_RCFILE"] = "/dev/null"
run({
    "connect": connect_case, "set": set_case, "strings": strings_case, "collections": collections_case,
    "binary": binary_case, "empty": empty_case, "unicode": unicode_case, "1mib": one_mib_case,
    "64mib": sixty_four_mib_case, "pipeline": pipeline_case, "expiry": expiry_case, "counters": counters_case,
    "mget-mset": mget_case, "del-exists": del_exists_case, "scan": scan_case, "errors": errors_case,
    "unknown": unknown_case, "reconnect": reconnect_case, "databases": databases_case, "nodes": nodes_case,
    "resp3": resp3_case, "follow": follow_redirects_case, "formats": formats_case, "bigkeys": bigkeys_case,
    "memkeys": memkeys_case, "stat": stat_case, "latency": latency_case, "terminal": terminal_case,
})  # fmt: skip
