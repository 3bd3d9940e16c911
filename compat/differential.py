#!/usr/bin/env python3
"""Sends the same commands to Gyre and to real Redis, and compares the replies byte for byte.

The script runs every case in differential.txt, then every command with a wrong number of arguments, and then
*rounds* of random commands. A round is a sequence of commands that starts on empty databases. In every third
round, the commands repeatedly create and delete a single key.

When the replies differ, the script shrinks the sequence to the fewest commands that reproduce the difference,
and prints them as a line that can be added to differential.txt. harness/allowed.py lists the accepted
differences.
"""

import argparse
import ast
import contextlib
import os
import random
import re
import signal
import sys
import threading
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.allowed import is_allowed, triggers_redis_bug  # noqa: E402
from harness.key_lifecycle import EXPIRE_AND_RUN, EXPIRY_WAIT_SECONDS, lifecycle_commands  # noqa: E402
from harness.random_commands import KEYS, choose_templates, random_command  # noqa: E402
from harness.resp import RawResp  # noqa: E402
from harness.servers import GyreCluster, RedisReference  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
CASES_PATH = os.path.join(ROOT, "compat", "differential.txt")
COMMANDS_PER_ROUND = 60
OK = b"+OK\r\n"
# At the end of a round that `random_round` generates, these commands read every key in each of `DATABASES`.
READ_COMMANDS = [(b"TYPE",), (b"GET",), (b"OBJECT", b"ENCODING"), (b"PEXPIRETIME",), (b"HGETALL",), (b"SMEMBERS",)]
DATABASES = [b"0", b"1", b"2"]
# docs/commands.md promises exact key counts after this time without writes.
KEY_COUNT_DELAY_SECONDS = 2


def main():
    """Runs all checks, and returns the exit status."""
    options = parse_arguments(has_variants=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    print(f"seed {options.seed}", flush=True)
    flags = ["--row-cache-size", options.row_cache_size] if options.row_cache_size else []
    with GyreCluster(options.binary, options.nodes, flags) as gyre, RedisReference(options.redis, 0) as redis, contextlib.ExitStack() as stack:
        pair = ServerPair(redis.standalone, gyre.addresses[0])
        pair.is_replicated = options.nodes > 1
        if options.arbiter:
            pair.arbiter = RawResp(stack.enter_context(RedisReference(options.arbiter, 0)).standalone)
        # Redis gets the same subscribers, because they affect the replies to PUBSUB.
        if options.notifications:
            assert pair.gyre.pipeline([["CONFIG", "SET", "notify-keyspace-events", options.notifications]]) == [OK]
            start_subscriber(redis.standalone, "PSUBSCRIBE", "__key*")
            start_subscriber(gyre.addresses[0], "PSUBSCRIBE", "__key*")
        if options.tracking:
            start_subscriber(redis.standalone, "SUBSCRIBE", "__redis__:invalidate")
            pair.invalidation_client_id = start_subscriber(gyre.addresses[0], "SUBSCRIBE", "__redis__:invalidate")
        differences = check_cases(pair, options.cases or CASES_PATH)
        if not options.cases:
            differences += check_arity(pair) + check_random(pair, options)
    for text in differences:
        print(text)
    print(f"{len(differences)} differences")
    return 1 if differences else 0


def start_subscriber(address, *command):
    """Subscribes with `command` on a new connection, which discards its messages. Returns its client ID."""
    subscriber = RawResp(address, timeout_s=None)
    client_id, _ = subscriber.pipeline([["CLIENT", "ID"], command])

    def discard_messages():
        while subscriber.socket.recv(1 << 16):
            pass

    threading.Thread(target=discard_messages, daemon=True).start()
    return int(client_id[1:])


def parse_arguments(has_variants=False):
    """Parses the command line. `has_variants` adds the options that change how Gyre executes commands."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--redis", default="redis-server", help="Redis 8.8 binary (default: %(default)s)")
    parser.add_argument("--nodes", type=int, default=1, help="number of Gyre nodes (default: %(default)s)")
    parser.add_argument("--seed", default="1", help="seed for the random commands, or `new` for a random seed (default: 1)")
    parser.add_argument("--rounds", type=int, default=225, help="rounds of random commands (default: %(default)s)")
    parser.add_argument("--find", type=int, default=1, help="stop after this many differences (default: %(default)s)")
    if has_variants:
        parser.add_argument("--arbiter", help="Redis binary that Gyre may follow where it disagrees with --redis, which is then Valkey")
        parser.add_argument("--cases", help="run only the cases in this file")
        parser.add_argument("--notifications", metavar="CLASSES", help="set Gyre's notify-keyspace-events, for example to KEA")
        parser.add_argument("--tracking", action="store_true", help="enable CLIENT TRACKING on the connection to Gyre")
        parser.add_argument("--row-cache-size", metavar="SIZE", help="Gyre's setting; 4kb pages every collection of three elements")
    options = parser.parse_args()
    options.seed = random.randrange(1 << 32) if options.seed == "new" else int(options.seed)
    return options


class ServerPair:
    """Connections to Redis and Gyre, which receive the same commands."""

    def __init__(self, redis_address, gyre_address):
        self.redis, self.gyre = RawResp(redis_address), RawResp(gyre_address)
        self.invalidation_client_id = None
        self.arbiter = None
        self.is_replicated = False

    def first_difference(self, commands, protocol):
        """Runs `commands` on empty databases. Returns the first difference as
        `(index of the command, Redis's reply, Gyre's reply)`, or `None` if there is no difference. `protocol`
        is the RESP version.
        """
        if self.invalidation_client_id is not None:
            # An earlier sequence may have disabled tracking, for example with RESET.
            assert self.gyre.pipeline([["CLIENT", "TRACKING", "ON", "REDIRECT", self.invalidation_client_id]]) == [OK]
        commands = [[b"HELLO", protocol], [b"SELECT", b"0"], [b"FLUSHALL"], *commands]
        replies = zip(commands, send_commands(self.redis, commands), send_commands(self.gyre, commands), strict=True)
        arbiter_replies = self.arbiter and send_commands(self.arbiter, commands)
        # The servers that have rejected a command that Gyre has executed, so that their data may differ from Gyre's.
        diverged = set()
        for index, (command, redis_reply, gyre_reply) in enumerate(replies):
            if len(diverged) == 2:
                # The round has used both a command that only Redis has, and one that only Valkey has.
                return None
            if arbiter_replies and not is_error(gyre_reply) and is_error(redis_reply) != is_error(arbiter_replies[index]):
                diverged.add(self.redis if is_error(redis_reply) else self.arbiter)
            # The first reply is the one to HELLO, which describes the server and therefore always differs.
            if index == 0 or redis_reply == gyre_reply or is_allowed(command, redis_reply, gyre_reply):
                continue
            if is_encoding_after_bit_write(commands[: index + 1], redis_reply, gyre_reply):
                continue
            if arbiter_replies and (arbiter_replies[index] == gyre_reply or is_allowed(command, arbiter_replies[index], gyre_reply)):
                continue
            if self.is_replicated and command[0].upper() == b"DBSIZE" and self.is_key_count_late(commands[: index + 1], redis_reply):
                continue
            if command[0].upper() == b"COMMAND" and command[1].upper().startswith(b"GETKEYS") and self.is_malformed(command[2:]):
                continue
            # Do not count the three commands that were prepended above.
            return index - 3, redis_reply, gyre_reply
        return None

    def is_malformed(self, command):
        """Whether Redis rejects the arguments of `command`. It still guesses the keys of such a command, for example by
        reading `1.5` as a count of 1.
        """
        return self.redis.pipeline([[b"FLUSHALL"], [b"MULTI"], command, [b"EXEC"]])[-1].startswith(b"*1\r\n-ERR")

    def is_key_count_late(self, commands, redis_reply):
        """Whether Gyre's reply to the last of `commands`, a DBSIZE, is right once all replicas have the earlier writes."""
        send_commands(self.gyre, commands[:-1])
        time.sleep(KEY_COUNT_DELAY_SECONDS)
        return is_allowed(commands[-1], redis_reply, self.gyre.pipeline(commands[-1:])[0])


def is_error(reply):
    """Whether the raw `reply` is an error."""
    return reply.startswith(b"-")


def is_encoding_after_bit_write(commands, redis_reply, gyre_reply):
    """Whether the last of `commands` is an OBJECT ENCODING whose replies may differ because an earlier SETBIT or
    BITFIELD changed no bit. Redis then converts the string to `raw`, whereas Gyre writes nothing.
    """
    written_keys = set()
    for name, *args in commands:
        if name.upper() in (b"SETBIT", b"BITFIELD"):
            written_keys.update(args[:1])
        elif name.upper() in (b"COPY", b"RENAME", b"RENAMENX") and written_keys.intersection(args[:1]):
            written_keys.update(args[1:2])
    return (
        [arg.upper() for arg in commands[-1][:2]] == [b"OBJECT", b"ENCODING"]
        and redis_reply == b"$3\r\nraw\r\n"
        and gyre_reply in (b"$3\r\nint\r\n", b"$6\r\nembstr\r\n")
        and commands[-1][-1] in written_keys
    )


def send_commands(server, commands):
    """Sends `commands` to `server`, and returns the replies. The commands are pipelined, with a pause
    wherever a key must expire before the next command.
    """
    replies = []
    for end, args in enumerate(commands, 1):
        if args[: len(EXPIRE_AND_RUN)] == EXPIRE_AND_RUN:
            replies += server.pipeline(commands[len(replies) : end])
            time.sleep(EXPIRY_WAIT_SECONDS)
    return replies + server.pipeline(commands[len(replies) :])


def check_cases(pair, path):
    """Runs every case of the file `path` in RESP2 and RESP3. Returns the differences."""
    differences = []
    with open(path) as file:
        lines = [line.strip() for line in file if line.strip() and not line.startswith("#")]
    for line in lines:
        for protocol in (b"2", b"3"):
            difference = pair.first_difference(parse(line), protocol)
            if difference:
                differences.append(describe(parse(line), protocol, difference))
    print(f"ran {len(lines)} cases from {os.path.basename(path)}", flush=True)
    return differences


def check_arity(pair):
    """Sends every command that both servers support with one argument too few. If the command takes a fixed
    number of arguments, also sends it with one too many. Returns the differences between the replies.
    """
    names = re.findall(rb"^[a-z|-]+(?=\r$)", pair.gyre.pipeline([[b"COMMAND", b"LIST"]])[0], re.MULTILINE)
    info_replies = pair.redis.pipeline([[b"COMMAND", b"INFO", name] for name in names])
    differences = []
    for name, info_reply in zip(names, info_replies, strict=True):
        arity = re.match(rb"\*1\r\n\*\d+\r\n\$\d+\r\n.*\r\n:(-?\d+)", info_reply)
        args = name.split(b"|")
        for count in wrong_argument_counts(int(arity[1]), len(args)) if arity else []:
            commands = [args + [b"x"] * (count - len(args))]
            difference = pair.first_difference(commands, b"2")
            if difference:
                differences.append(describe(commands, b"2", difference))
    print(f"checked {len(names)} commands with a wrong number of arguments", flush=True)
    return differences


def wrong_argument_counts(arity, name_word_count):
    """Returns the argument counts that are one too low or one too high for a command with this `arity`.

    As in Redis, the counts include the command name, and a negative arity means "at least that many". Counts
    below `name_word_count`, the number of words in the command name, are left out.
    """
    return [count for count in (abs(arity) - 1, arity + 1) if count >= name_word_count and (arity > 0 or count < -arity)]


def check_random(pair, options):
    """Runs rounds of random commands, and returns the distinct differences. Two differences count as the same
    if they occur in commands of the same name, and Redis's replies begin with the same 40 bytes.
    """
    rng = random.Random(options.seed)
    differences, rounds = {}, 0
    while rounds < options.rounds and len(differences) < options.find:
        rounds += 1
        protocol = rng.choice([b"2", b"3"])
        commands = lifecycle_commands(rng, COMMANDS_PER_ROUND) if rounds % 3 == 0 else random_round(rng)
        difference = pair.first_difference(commands, protocol)
        if difference:
            signature = (commands[difference[0]][0].upper(), difference[1][:40])
            shorter_commands = shrink(pair, commands, protocol)
            reproduced_difference = pair.first_difference(shorter_commands, protocol)
            if reproduced_difference:
                text = describe(shorter_commands, protocol, reproduced_difference)
            else:
                text = f"{describe(commands, protocol, difference)}\n    (not reproduced on a second attempt)"
            differences.setdefault(signature, text)
    print(f"ran {rounds} rounds of random commands", flush=True)
    return list(differences.values())


def random_round(rng):
    """Returns one round of random commands, followed by reads of all keys."""
    templates = choose_templates(rng)
    commands = [random_command(rng, templates) for _ in range(COMMANDS_PER_ROUND)]
    commands = [command for command in commands if not triggers_redis_bug(command)]
    for db in DATABASES:
        commands += [[b"SELECT", db], *([*read, key] for key in KEYS for read in READ_COMMANDS)]
        commands += [[b"SORT", key, b"ALPHA"] for key in KEYS]
        commands += [[b"XRANGE", key, b"-", b"+"] for key in KEYS]
        commands += [[b"XINFO", name, key] for key in KEYS for name in (b"STREAM", b"GROUPS")]
        commands += [[name, key, b"0", b"-1"] for key in KEYS for name in (b"LRANGE", b"ZRANGE")]
    return commands


def shrink(pair, commands, protocol):
    """Returns a shorter list of commands on which the servers still differ. Tries to remove each command,
    from last to first.
    """
    index = len(commands)
    while index > 0:
        difference = pair.first_difference(commands, protocol)
        index = min(index - 1, difference[0]) if difference else index - 1
        commands = commands[: difference[0] + 1] if difference else commands
        shorter_commands = commands[:index] + commands[index + 1 :]
        if pair.first_difference(shorter_commands, protocol):
            commands = shorter_commands
    return commands


def describe(commands, protocol, difference):
    """Formats a difference as a line for differential.txt, followed by both replies."""
    index, redis_reply, gyre_reply = difference
    line = " ; ".join(" ".join(map(quote, command)) for command in commands[: index + 1])
    return f"{line}\n    RESP{protocol.decode()}, Redis: {redis_reply[:300]!r}\n           Gyre:  {gyre_reply[:300]!r}"


def quote(argument):
    """Quotes an argument in the syntax that `parse` reads."""
    if re.fullmatch(rb'[^\x00-\x20"\\;\x7f-\xff]+', argument):
        return argument.decode()
    return '"' + repr(argument + b"'")[2:-2].replace('"', '\\"') + '"'


def parse(line):
    """Parses a line of differential.txt. Commands are separated by `;`. An argument is either an unquoted
    word, or a double-quoted string that may contain backslash escapes.
    """
    commands = [[]]
    for word in re.findall(r'"(?:[^"\\]|\\.)*"|\S+', line):
        if word == ";":
            commands.append([])
        else:
            commands[-1].append(ast.literal_eval("b" + word) if word.startswith('"') else word.encode())
    return commands


if __name__ == "__main__":
    sys.exit(main())
