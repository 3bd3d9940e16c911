#!/usr/bin/env python3
"""Compares the side effects of random commands on Gyre and on Redis 7.2: the keyspace notifications that each
command publishes, and whether it aborts a transaction that watches its keys.

differential.py compares the replies. This script takes the same options, and shrinks a difference in the same way.
"""

import os
import random
import signal
import sys
import time
from itertools import pairwise

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from differential import COMMANDS_PER_ROUND, describe, parse_arguments, shrink  # noqa: E402
from harness.random_commands import KEYS, choose_templates, parse_templates, random_command  # noqa: E402
from harness.resp import RawResp, Resp  # noqa: E402
from harness.servers import GyreCluster, RedisReference  # noqa: E402

# A message on this channel separates the events of one command from those of the next.
SEPARATOR = b"__keyevent@0__:separator"
BLOCKING_TEMPLATES = parse_templates("""
BLPOP key key 0.001|BRPOP key 0.001|BLMOVE key key side side 0.001|BRPOPLPUSH key key 0.001|BLMPOP 0.001 2 key key side
BZPOPMIN key key 0.001|BZPOPMAX key 0.001|BZMPOP 0.001 2 key key MAX
""")
# Gyre computes events only if a command can cause one of an enabled class, so the classes vary.
EVENT_CLASSES = [b"AnE", b"AnESTIV", b"AnES", b"AnE", b"gE", b"nE", b"$lzE", b"shtE", b"xE", b"mE", b"AnEm"]
# The known differences, which docs/pubsub.md and docs/transactions.md list. The differences of each set are
# accepted in one direction only.
ABORTED = b"EXEC aborted"
# Redis caches the count in the value. Gyre has no such cache, so only Redis aborts.
ABORT_ONLY_IN_REDIS = {b"PFCOUNT"}
# Redis does not count a change of a stream's last ID as a write, so only Gyre aborts.
ABORT_ONLY_IN_GYRE = {b"XSETID"}


def main():
    """Runs the rounds, and returns the exit status."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    print(f"seed {options.seed}", flush=True)
    rng, differences = random.Random(options.seed), {}
    with GyreCluster(options.binary, nodes=options.nodes) as gyre, RedisReference(options.redis, 0) as redis:
        pair = ObserverPair(redis.standalone, gyre.addresses[0])
        for _ in range(options.rounds):
            pair.event_classes, templates = rng.choice(EVENT_CLASSES), choose_templates(rng)
            commands = [random_command(rng, templates) for _ in range(COMMANDS_PER_ROUND)]
            commands += [random_command(rng, BLOCKING_TEMPLATES) for _ in range(4)]
            commands = [args for args in commands if is_suitable(args)]
            difference = pair.first_difference(commands, b"2")
            if difference and (name := commands[difference[0]][0].upper()) not in differences:
                commands = shrink(pair, commands, b"2")
                differences[name] = describe(commands, b"2", pair.first_difference(commands, b"2") or difference)
            if len(differences) >= options.find:
                break
    print(*differences.values(), f"{len(differences)} differences in {pair.compared_count} commands", sep="\n")
    return 1 if differences else 0


def is_suitable(args):
    """Whether a command can be observed: it does not change the protocol, or block because its timeout was replaced."""
    name = args[0].upper()
    if name.startswith((b"BL", b"BR", b"BZ")):
        return args[1:2] == [b"0.001"] if name.endswith(b"MPOP") else args[-1] == b"0.001"
    if name in (b"SET", b"MSETEX") and any(option.upper() in (b"EXAT", b"PXAT") and len(time) < 9 for option, time in pairwise(args)):
        # The time has passed, so Redis publishes `expired` at an unpredictable moment.
        return False
    return name not in (b"HELLO", b"RESET")


def has_past_expiry(args):
    """Whether the options of a command contain an expiry time that has already passed."""
    limits = {b"EX": 0, b"PX": 0, b"EXAT": time.time(), b"PXAT": time.time() * 1000}
    return any(value.isdigit() and int(value) <= limits.get(option.upper(), -1) for option, value in zip(args, args[1:]))


def is_known_difference(args, redis_effects, gyre_effects):
    """Whether the side effects of the command `args` differ in one of the known ways."""
    name = args[0].upper()
    # Redis creates an absent hash and deletes it again. Gyre writes nothing.
    if name in ABORT_ONLY_IN_REDIS or name == b"HSETEX" and has_past_expiry(args):
        return redis_effects == [ABORTED, *gyre_effects]
    return name in ABORT_ONLY_IN_GYRE and gyre_effects == [ABORTED, *redis_effects]


class Observer:
    """Runs commands on one server, and records their side effects."""

    def __init__(self, address):
        self.client, self.subscriber = RawResp(address), Resp(address)
        self.subscriber.call("PSUBSCRIBE", "__*key*@*")

    def run(self, commands, event_classes):
        """Runs `commands` on empty databases. Returns the reply and the side effects of each command."""
        self.client.pipeline([[b"SELECT", b"0"], [b"FLUSHALL"], [b"CONFIG", b"SET", b"notify-keyspace-events", event_classes]])
        return [self.observe(command) for command in commands]

    def observe(self, command):
        """Runs `command` while all keys are watched. Returns its reply and a list of its side effects."""
        _, reply, _, result, _ = self.client.pipeline([[b"WATCH", *KEYS], command, [b"MULTI"], [b"EXEC"], [b"PUBLISH", SEPARATOR, b""]])
        effects = [ABORTED] if result == b"*-1\r\n" else []
        while (message := self.subscriber.read_reply())[2] != SEPARATOR:
            effects.append(b" ".join(message[2:]).removeprefix(b"__keyevent"))
        return reply, effects


class ObserverPair:
    """Observers of Redis and Gyre, which receive the same commands."""

    def __init__(self, redis_address, gyre_address):
        self.redis, self.gyre = Observer(redis_address), Observer(gyre_address)
        # Redis checks the timeouts of blocked clients only `hz` times per second.
        self.redis.client.pipeline([[b"CONFIG", b"SET", b"hz", b"500"]])
        self.event_classes, self.compared_count = EVENT_CLASSES[0], 0

    def first_difference(self, commands, _protocol):
        """Returns `(index of the command, Redis's side effects, Gyre's side effects)` for the first command
        whose side effects differ, or `None` if there is no such command.
        """
        results = zip(self.redis.run(commands, self.event_classes), self.gyre.run(commands, self.event_classes), strict=True)
        for index, ((redis_reply, redis_effects), (gyre_reply, gyre_effects)) in enumerate(results):
            if redis_reply.startswith(b"-") != gyre_reply.startswith(b"-"):
                # Only one server has run the command, so their data may differ from here on.
                break
            self.compared_count += 1
            if redis_effects != gyre_effects and not is_known_difference(commands[index], redis_effects, gyre_effects):
                return index, redis_effects, gyre_effects
        return None


if __name__ == "__main__":
    sys.exit(main())
