#!/usr/bin/env python3
"""Sends the same commands to Gyre and to real Redis and compares the replies byte for byte.

First every case of differential.txt, then rounds of random commands, every third on the lives of one key.
A difference is cut down to the fewest commands that show it, and printed as a line for differential.txt.
What may differ stands in harness/allowed.py.
"""

import argparse
import ast
import os
import random
import re
import signal
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.allowed import differs_since, is_allowed, is_newer  # noqa: E402
from harness.lives import EXPIRED_SECONDS, EXPIRING, lives  # noqa: E402
from harness.random_commands import KEYS, command, draw_family  # noqa: E402
from harness.resp import Wire  # noqa: E402
from harness.servers import GyreCluster, RedisReference  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
CASES = os.path.join(ROOT, "compat", "differential.txt")
COMMANDS_A_ROUND = 60
# After each round every key is looked at in every database that is used.
LOOKS = [(b"TYPE",), (b"GET",), (b"OBJECT", b"ENCODING"), (b"PEXPIRETIME",), (b"HGETALL",), (b"SMEMBERS",)]
DATABASES = [b"0", b"1", b"2"]


def main():
    """Runs the cases and the random rounds; the exit status of the run."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that servers are ended then too
    print(f"seed {options.seed}", flush=True)
    with GyreCluster(options.binary, nodes=options.nodes) as gyre, RedisReference(options.redis, 0) as redis:
        pair = Pair(redis.plain, gyre.addresses[0])
        found = check_cases(pair) + check_arity(pair) + check_random(pair, options)
    for text in found:
        print(text)
    print(f"{len(found)} differences")
    return 1 if found else 0


def parse_arguments():
    """The options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary (default: %(default)s)")
    parser.add_argument("--redis", default="redis-server", help="redis-server binary (default: %(default)s)")
    parser.add_argument("--nodes", type=int, default=1, help="nodes of the cluster (default: %(default)s)")
    parser.add_argument("--seed", default="1", help="what the commands are drawn from; `new` draws one (default: 1)")
    parser.add_argument("--rounds", type=int, default=225, help="rounds of random commands (default: %(default)s)")
    parser.add_argument("--find", type=int, default=1, help="differences after which to stop (default: %(default)s)")
    options = parser.parse_args()
    options.seed = random.randrange(1 << 32) if options.seed == "new" else int(options.seed)
    return options


class Pair:
    """Connections to both servers, which get the same commands."""

    def __init__(self, redis, gyre):
        self.redis, self.gyre = Wire(redis), Wire(gyre)
        self.is_newer = b"redis_version:7.0" not in self.redis.ask([[b"INFO", b"server"]])[0]

    def difference(self, commands, protocol):
        """Runs `commands` on empty databases; the first that is answered differently, with both replies, or `None`."""
        commands = [[b"HELLO", protocol], [b"SELECT", b"0"], [b"FLUSHALL"], *commands]
        replies = zip(commands, ask(self.redis, commands), ask(self.gyre, commands), strict=True)
        for index, (sent, expected, got) in enumerate(replies):
            if index == 0 or expected == got or is_allowed(sent, expected, got):
                continue
            if not (self.is_newer and is_newer(sent, expected, got)):
                return index - 3, expected, got
        return None


def ask(server, commands):
    """The replies to `commands`. These go in one pipeline, but for where a key is to expire first."""
    replies = []
    for end, words in enumerate(commands, 1):
        if words[: len(EXPIRING)] == EXPIRING:
            replies += server.ask(commands[len(replies) : end])
            time.sleep(EXPIRED_SECONDS)
    return replies + server.ask(commands[len(replies) :])


def check_cases(pair):
    """Every case of the table, in both protocols."""
    found = []
    with open(CASES) as file:
        lines = [line.strip() for line in file if line.strip() and not line.startswith("#")]
    for line in lines:
        for protocol in (b"2", b"3"):
            difference = pair.difference(parse(line), protocol)
            if difference:
                found.append(describe(parse(line), protocol, difference))
    print(f"{len(lines)} cases", flush=True)
    return found


def check_arity(pair):
    """Every command that both have, with an argument too few and one too many."""
    names = re.findall(rb"^[a-z|-]+(?=\r$)", pair.gyre.ask([[b"COMMAND", b"LIST"]])[0], re.MULTILINE)
    rows = pair.redis.ask([[b"COMMAND", b"INFO", name] for name in names])
    found = []
    for name, row in zip(names, rows, strict=True):
        arity = re.match(rb"\*1\r\n\*\d+\r\n\$\d+\r\n.*\r\n:(-?\d+)", row)
        words = name.split(b"|")
        for count in wrong_counts(int(arity[1]), len(words)) if arity else []:
            commands = [words + [b"x"] * (count - len(words))]
            difference = pair.difference(commands, b"2")
            if difference:
                found.append(describe(commands, b"2", difference))
    print(f"{len(names)} commands with wrong numbers of arguments", flush=True)
    return found


def wrong_counts(arity, least):
    """Numbers of arguments, from `least` on, that a command of this arity refuses."""
    return [count for count in (abs(arity) - 1, arity + 1) if count >= least and (arity > 0 or count < -arity)]


def check_random(pair, options):
    """Random rounds; what differs, each kind once."""
    rng = random.Random(options.seed)
    found, rounds = {}, 0
    while rounds < options.rounds and len(found) < options.find:
        rounds += 1
        protocol = rng.choice([b"2", b"3"])
        commands = lives(rng, COMMANDS_A_ROUND) if rounds % 3 == 0 else any_commands(rng, pair)
        difference = pair.difference(commands, protocol)
        if difference:
            kind = (commands[difference[0]][0].upper(), difference[1][:40])
            fewer = shrink(pair, commands, protocol)
            again = pair.difference(fewer, protocol)
            text = describe(fewer, protocol, again) if again else describe(commands, protocol, difference)
            found.setdefault(kind, text if again else f"{text}\n    but not when it was sent again")
    print(f"{rounds} rounds of random commands", flush=True)
    return list(found.values())


def any_commands(rng, pair):
    """A round of commands on all keys, and the looks at these."""
    forms = draw_family(rng)
    commands = [command(rng, forms) for _ in range(COMMANDS_A_ROUND)]
    if pair.is_newer:
        commands = [words for words in commands if not differs_since(words)]
    for db in DATABASES:
        commands += [[b"SELECT", db], *([*look, key] for key in KEYS for look in LOOKS)]
        commands += [[b"SORT", key, b"ALPHA"] for key in KEYS]
        commands += [[b"XRANGE", key, b"-", b"+"] for key in KEYS]
        commands += [[b"XINFO", name, key] for key in KEYS for name in (b"STREAM", b"GROUPS")]
        commands += [[name, key, b"0", b"-1"] for key in KEYS for name in (b"LRANGE", b"ZRANGE")]
    return commands


def shrink(pair, commands, protocol):
    """The fewest of `commands` that are still answered differently: leaves out what can be left out, from behind."""
    at = len(commands)
    while at > 0:
        difference = pair.difference(commands, protocol)
        at = min(at - 1, difference[0]) if difference else at - 1
        commands = commands[: difference[0] + 1] if difference else commands
        fewer = commands[:at] + commands[at + 1 :]
        if pair.difference(fewer, protocol):
            commands = fewer
    return commands


def describe(commands, protocol, difference):
    """A difference as a line for the table, and both replies."""
    index, expected, got = difference
    line = " ; ".join(" ".join(map(quote, each)) for each in commands[: index + 1])
    return f"{line}\n    RESP{protocol.decode()}, Redis: {expected[:300]!r}\n           Gyre:  {got[:300]!r}"


def quote(argument):
    """An argument as `parse` reads it."""
    if re.fullmatch(rb'[^\x00-\x20"\\;\x7f-\xff]+', argument):
        return argument.decode()
    return '"' + repr(argument + b"'")[2:-2].replace('"', '\\"') + '"'


def parse(line):
    """The commands of a line: words, or texts in double quotes with escapes, separated by `;`."""
    commands = [[]]
    for word in re.findall(r'"(?:[^"\\]|\\.)*"|\S+', line):
        if word == ";":
            commands.append([])
        else:
            commands[-1].append(ast.literal_eval("b" + word) if word.startswith('"') else word.encode())
    return commands


if __name__ == "__main__":
    sys.exit(main())
