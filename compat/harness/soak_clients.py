"""The clients of soak.py. They are paced, so that the latency of one period can be compared with that of another."""

import itertools
import os
import random
import re
import time

from side.workloads import APPLICATIONS, KEY, LIMITER, RANDOM, SERIAL

from harness.resp import Resp, RespError, encode

TIMEOUT_SECONDS, RETRY_SECONDS_MAX, PAUSE_SECONDS = 15, 120, 0.02
TRANSIENT_ERRORS = ("UNAVAILABLE", "TIMEOUT", "OVERLOADED", "LOADING", "EXECABORT")
# Few enough for the workloads to have written nearly all of them within half an hour.
APPLICATION_KEYS_MAX, UNITS_PER_PIPELINE = 10_000, 8
# Each node stores about twice its `memory` of incompressible values.
LEDGER_KEYS, LEDGER_VALUE_BYTES, LEDGER_BATCH_KEYS = 50_000, 4_000, 50


class Client:
    """Sends each pipeline to a random node."""

    def __init__(self, cluster, db):
        self.cluster, self.db, self.connections = cluster, db, {}

    def send(self, commands):
        """Returns the replies, or `None` if the outcome of any command is unknown."""
        address = random.choice(self.cluster.addresses)
        try:
            if not (connection := self.connections.pop(address, None)):
                connection = Resp(address, TIMEOUT_SECONDS)
                connection.call("SELECT", self.db)
            connection.socket.sendall(b"".join(map(encode, commands)))
            replies = [connection.read_reply() for _ in commands]
            self.connections[address] = connection
        except OSError:
            return None
        except RespError as error:
            replies = [error]
        errors = [reply for reply in replies if isinstance(reply, RespError)]
        assert not errors or errors[0].code in TRANSIENT_ERRORS, f"{commands[0][:2]}: {errors[0]}"
        return None if errors else replies

    def retry(self, commands):
        """Repeats idempotent commands until they succeed."""
        deadline = time.monotonic() + RETRY_SECONDS_MAX
        while (replies := self.send(commands)) is None:
            assert time.monotonic() < deadline, f"{commands[-1][:2]} keeps failing"
            time.sleep(PAUSE_SECONDS)
        return replies


def run_applications(cluster, samples, stop):
    """Runs the workloads of benches/applications.py in turn, and records the latency of each pipeline."""
    client, serial = Client(cluster, db=1), itertools.count()

    def unit(workload):
        def random_key(_=None):
            return str(random.randrange(min(workload.key_count, APPLICATION_KEYS_MAX)))

        text = re.sub(RANDOM, random_key, workload.commands.replace(KEY, random_key()).replace(SERIAL, str(next(serial))))
        return [[LIMITER if word == "LIMITER" else word for word in line.split()] for line in text.split(";")]

    for workload in itertools.cycle(APPLICATIONS.values()):
        if stop.wait(PAUSE_SECONDS):
            return
        commands, start = [command for _ in range(UNITS_PER_PIPELINE) for command in unit(workload)], time.monotonic()
        is_done = client.send(commands) is not None
        samples.record_pipeline(time.monotonic() - start, is_done)


class Ledger:
    """Overwrites and deletes keys, and transfers between two accounts. Checks every read against the acknowledged writes."""

    def __init__(self, cluster):
        self.client, self.transfer_count, self.attempt_count = Client(cluster, db=2), 0, 0
        # The sequence number in each key's last acknowledged value (`None` for a deletion), and those of the writes that
        # have had an unknown outcome.
        self.acknowledged, self.unknown = dict.fromkeys(range(LEDGER_KEYS), 0), set()
        for keys in self._batches():
            self.client.retry([self._write(key, 0) for key in keys])

    @staticmethod
    def _batches():
        return (range(start, start + LEDGER_BATCH_KEYS) for start in range(0, LEDGER_KEYS, LEDGER_BATCH_KEYS))

    @staticmethod
    def _write(key, sequence):
        return ["DEL", key] if sequence is None else ["SET", key, b"%d " % sequence + os.urandom(LEDGER_VALUE_BYTES)]

    def run(self, stop):
        """Writes and checks until `stop` is set."""
        while not stop.wait(2 * PAUSE_SECONDS):
            self.attempt_count += 1
            key, sequence = random.randrange(LEDGER_KEYS), self.attempt_count if self.attempt_count % 20 else None
            if self.client.send([self._write(key, sequence)]):
                self.acknowledged[key] = sequence
            else:
                self.unknown.add((key, sequence))
            self.transfer_count += bool(self.client.send([["MULTI"], ["INCR", "credit"], ["DECR", "debit"], ["EXEC"]]))
            self._check([key, random.randrange(LEDGER_KEYS)])

    def _check(self, keys):
        accounts, *values = self.client.retry([["MGET", "credit", "debit"], *(["GET", key] for key in keys)])
        credit, debit = (int(balance or 0) for balance in accounts)
        assert self.transfer_count <= credit == -debit <= self.attempt_count, f"{accounts} after {self.transfer_count} transfers"
        for key, value in zip(keys, values):
            sequence, expected = value and int(value.split(b" ", 1)[0]), self.acknowledged[key]
            assert sequence == expected or (key, sequence) in self.unknown, f"key {key} has write {sequence} instead of {expected}"

    def check_all(self):
        """Reads every key."""
        for keys in self._batches():
            self._check(keys)
        print(f"nothing lost in {self.attempt_count} writes ({len(self.unknown)} unknown) and {self.transfer_count} transfers")
