#!/usr/bin/env python3
"""An executable model of the compare-and-set protocol for read-modify-writes (RMWs). See docs/decisions/compare-and-set.md.

It models one key on three replicas. Clients send blind SETs, reads and APPENDs, and any node may act as the
primary for an APPEND. The model generates random histories with arbitrary message order, clock skew, lost
messages and node restarts. A node that restarts keeps its row, but loses its locks and all other state in
memory. Each history is checked for linearizability with the algorithm of Wing and Gong, allowing the two
exceptions described in `is_linearizable`. The model omits consistency levels, fallbacks, counters, and
clusters with more than three replicas.

    tests/models/rmw.py            check that all histories pass, and that each planted bug is detected
    tests/models/rmw.py BUG SEED   print the history that SEED generates with the planted bug BUG
"""

import random
import sys

NODES = range(3)
HISTORY_COUNT = 20_000
# Bugs that can be planted in the protocol, to test the linearizability check. Each bug must make at least one
# of the generated histories fail the check.
BUGS = {
    "accepts-any-row": "a replica accepts a row without checking that it holds the row that the primary expects",
    "primary-first": "the primary stores its row before a replica has accepted it",
    "no-replica-lock": "a replica compares and stores without locking the key",
    "bound-not-raised": "an RMW does not raise the primary's timestamp bounds before it reads, so concurrent SETs are not retried",
    "superseded-ignored": "a SET that may have been superseded is not retried",
    "retried-once": "a SET that RMWs keep superseding is retried only once",
}
# The bug that is currently planted, or "" for the correct protocol.
BUG = ""
# A replica's reply to a write: whether the row may already have been superseded, and by which kind of write.
NOT_SUPERSEDED, SUPERSEDED_BY_SET, SUPERSEDED_BY_RMW = range(3)


class World:
    """Three nodes and the network between them. `run` generates one random history from the seed.

    A row is `(version, value)`, a version is `(timestamp, node)`, and a value is a tuple of the IDs of the
    operations that wrote it.

    Each node keeps two upper bounds for the key: `write_bound` on the timestamps of all writes that the node
    has seen, and `rmw_bound` on the timestamps of the RMWs alone. The node compares an arriving row with these
    bounds to determine whether the row may already have been superseded.
    """

    def __init__(self, seed):
        self.rng = random.Random(seed)
        rng = self.rng
        self.skew = [rng.choice([0, 0, 30, 60]) for _ in NODES]
        self.rows = [((0, 0), ()) for _ in NODES]
        self.clock, self.write_bound, self.rmw_bound = [0] * 3, [0] * 3, [0] * 3
        self.lock_holder, self.lock_queue = [None] * 3, [[] for _ in NODES]
        self.incarnation = [0] * 3
        self.now, self.events, self.history = 0, [], []
        # 0: no faults. 1: messages may be lost. 2: in addition, a node crashes.
        self.fault_level = rng.choice([0, 0, 1, 2])

    # -- Messages
    def send(self, source, target, callback, *args, on_lost=None):
        """Sends a message. When it arrives, `target` advances its clock to that of `source`, and runs `callback`.

        If the message is lost, `source` runs the callback `on_lost` instead.
        """
        source_incarnation, target_incarnation, clock = self.incarnation[source], self.incarnation[target], self.clock[source]

        def arrive():
            if self.incarnation[target] != target_incarnation or source != target and self.fault_level and self.rng.random() < 0.05:
                if on_lost:
                    self.events.append((source, source_incarnation, on_lost))
                return
            self.clock[target] = max(self.clock[target], clock)
            callback(*args)

        self.events.append((None, 0, arrive))

    def schedule(self, node, callback, *args):
        """Runs `callback` on `node` later, unless the node crashes first."""
        self.events.append((node, self.incarnation[node], lambda: callback(*args)))

    def next_version(self, node):
        self.clock[node] = max(self.clock[node] + 1, self.now + self.skew[node])
        return (self.clock[node], node)

    def put(self, node, row):
        """Stores `row` on `node`, unless the node has a newer one.

        Returns SUPERSEDED_BY_RMW if an RMW may have superseded the row, SUPERSEDED_BY_SET if only a SET may
        have done so, and otherwise NOT_SUPERSEDED.
        """
        timestamp = row[0][0]
        if self.rmw_bound[node] >= timestamp:
            superseded = SUPERSEDED_BY_RMW
        elif self.write_bound[node] >= timestamp:
            superseded = SUPERSEDED_BY_SET
        else:
            superseded = NOT_SUPERSEDED
        if row[0] > self.rows[node][0]:
            self.rows[node] = row
        self.write_bound[node] = max(self.write_bound[node], timestamp)
        return superseded

    def complete(self, op, value):
        op["end"], op["result"] = self.now, value

    # -- The key's lock on each node
    def lock(self, node, owner, callback, may_wait=True):
        """Runs `callback` once `owner` has the lock. Returns False if the lock is taken and `may_wait` is false."""
        if self.lock_holder[node] is None:
            self.lock_holder[node] = owner
            callback()
            return True
        if may_wait:
            self.lock_queue[node].append((owner, callback))
        return may_wait

    def unlock(self, node, owner):
        if self.lock_holder[node] != owner:
            return
        self.lock_holder[node] = None
        if self.lock_queue[node]:
            owner, callback = self.lock_queue[node].pop(0)
            self.lock_holder[node] = owner
            self.schedule(node, callback)

    # -- SET
    def set(self, coordinator, op, retries=0):
        row, started = (self.next_version(coordinator), (op["id"],)), self.now
        state = {"acks": 0, "superseded": NOT_SUPERSEDED, "finished": False}
        incarnation = self.incarnation[coordinator]

        def on_reply(superseded):
            if state["finished"] or self.incarnation[coordinator] != incarnation:
                return
            state["acks"] += 1
            state["superseded"] = max(state["superseded"], superseded)
            if state["acks"] == 2:
                state["finished"] = True
                by_rmw = state["superseded"] == SUPERSEDED_BY_RMW and BUG != "retried-once"
                if (by_rmw or state["superseded"] and retries == 0) and BUG != "superseded-ignored":
                    # If an RMW may have superseded the SET, advance the clock by the duration of one round
                    # trip, so that the retried SET is also newer than the RMWs that start while it is in
                    # flight.
                    self.clock[coordinator] += self.now - started if by_rmw else 0
                    self.set(coordinator, op, retries + 1)
                else:
                    self.complete(op, None)

        for node in NODES:
            self.send(coordinator, node, lambda node=node: self.send(node, coordinator, on_reply, self.put(node, row)))

    # -- APPEND, a read-modify-write
    def rmw(self, primary, op, retries=0):
        owner = (primary, op["id"], retries)
        self.lock(primary, owner, lambda: self.propose(primary, op, owner, retries))

    def propose(self, primary, op, owner, retries):
        version = self.next_version(primary)
        if BUG != "bound-not-raised":
            self.write_bound[primary] = self.rmw_bound[primary] = max(self.write_bound[primary], version[0])
        expected_row = self.rows[primary]
        row = (version, expected_row[1] + (op["id"],))
        if BUG == "primary-first":
            self.put(primary, row)
        other_replicas = [node for node in NODES if node != primary]
        state = {"conflicts": 0, "lost": 0, "accepted": False}

        incarnation = self.incarnation[primary]

        def retry_or_abort():
            if self.incarnation[primary] != incarnation or state["accepted"] or state["conflicts"] + state["lost"] < 2:
                return
            if state["lost"] or retries > 4:
                # Give up without replying to the client. If a message to or from a replica was lost, it is
                # unknown whether that replica has stored the row.
                return self.unlock(primary, owner)
            self.read(primary, None, lambda _: (self.unlock(primary, owner), self.rmw(primary, op, retries + 1)), lambda: self.unlock(primary, owner))

        def on_lost():
            state["lost"] += 1
            retry_or_abort()

        def on_reply(node, matches):
            if self.incarnation[primary] != incarnation:
                return
            if matches:
                if not state["accepted"]:
                    state["accepted"] = True
                    self.put(primary, row)
                    self.unlock(primary, owner)
                    self.complete(op, row[1])
            else:
                state["conflicts"] += 1
                retry_or_abort()

        for node in other_replicas:
            self.send(primary, node, lambda node=node: self.compare_and_set(node, primary, expected_row, row, on_reply, on_lost), on_lost=on_lost)

    def compare_and_set(self, node, primary, expected_row, row, on_reply, on_lost):
        owner = (node, "serve", self.now, row[0])

        def compare():
            matches = self.rows[node][0] == expected_row[0] and (self.write_bound[node] < row[0][0] or BUG == "bound-not-raised")
            if matches or BUG == "accepts-any-row":
                self.put(node, row)
                self.rmw_bound[node] = max(self.rmw_bound[node], row[0][0])
            self.unlock(node, owner)
            self.send(node, primary, on_reply, node, matches or BUG == "accepts-any-row", on_lost=on_lost)

        if BUG == "no-replica-lock":
            return compare()
        # To prevent deadlock, a proposal waits for the lock only if its primary has a lower node
        # number than this replica. Otherwise the proposal is rejected.
        if not self.lock(node, owner, compare, may_wait=primary < node):
            self.send(node, primary, on_reply, node, False, on_lost=on_lost)

    # -- Quorum read with blocking read repair: reads two replicas, and returns the newer row once both hold it
    def read(self, coordinator, op, on_success=None, on_failure=None):
        replicas = self.rng.sample(list(NODES), 2)
        if on_success:
            # A primary reads after a conflict in order to update its own row, so it must be one of the two.
            replicas = [coordinator, self.rng.choice([node for node in NODES if node != coordinator])]
        replies, finished = {}, []
        incarnation = self.incarnation[coordinator]

        def on_lost():
            if not finished and self.incarnation[coordinator] == incarnation:
                finished.append(1)
                if on_failure:
                    on_failure()

        def finish(row):
            finished.append(1)
            if op:
                self.complete(op, row[1])
            if on_success:
                on_success(row)

        def on_reply(node, row):
            replies[node] = row
            if len(replies) < 2 or finished or self.incarnation[coordinator] != incarnation:
                return
            newest = max(replies.values())
            stale = [node for node in replies if replies[node] != newest]
            if not stale:
                return finish(newest)
            node = stale[0]
            self.send(
                coordinator,
                node,
                lambda: (
                    self.put(node, newest),
                    self.send(node, coordinator, lambda: finished or self.incarnation[coordinator] != incarnation or finish(newest), on_lost=on_lost),
                ),
                on_lost=on_lost,
            )

        for node in replicas:
            self.send(coordinator, node, lambda node=node: self.send(node, coordinator, on_reply, node, self.rows[node], on_lost=on_lost), on_lost=on_lost)

    def crash(self, node):
        self.incarnation[node] += 1
        self.lock_holder[node], self.lock_queue[node] = None, []
        # After a restart, a node's clock resumes from a persisted upper bound, which is ahead of every
        # version that the node has assigned.
        self.clock[node] += 5
        self.write_bound[node] = self.rmw_bound[node] = self.clock[node]

    def run(self):
        rng = self.rng
        for op_id in range(rng.choice([4, 5, 6, 7])):
            self.events.append((None, 0, (rng.choice(["set", "append", "append", "read"]), op_id)))
        if self.fault_level == 2:
            self.events.append((None, 0, "crash"))
        for _ in range(3000):
            if not self.events:
                break
            self.now += 1
            i = rng.randrange(len(self.events)) if rng.random() < 0.7 else 0
            node, incarnation, event = self.events.pop(i)
            if node is not None and self.incarnation[node] != incarnation:
                continue
            if event == "crash":
                if rng.random() < 0.8:
                    self.events.append((None, 0, event))
                else:
                    self.crash(rng.randrange(3))
            elif isinstance(event, tuple):
                if rng.random() < 0.7:
                    self.events.append((None, 0, event))
                    continue
                kind, op_id = event
                op = {"kind": kind, "id": op_id, "start": self.now, "end": None, "result": None}
                self.history.append(op)
                node = rng.randrange(3)
                if kind == "set":
                    self.set(node, op)
                elif kind == "append":
                    self.rmw(node if rng.random() < 0.5 else 0, op)
                else:
                    self.read(node, op)
            else:
                event()
        return self.history


def is_linearizable(history):
    """Returns whether some sequential order explains the history, with two exceptions to strict linearizability.

    First, a SET may take effect twice while it is in progress, because it may be retried. Second, a read may
    return an unacknowledged write that never takes effect.
    """
    # The end time of an operation that got no reply.
    infinity = 10**9
    ops = [dict(op, end=op["end"] or infinity, optional=False) for op in history]
    # The first exception: add an optional second copy of each SET.
    ops += [dict(op, optional=True) for op in ops if op["kind"] == "set"]
    # The second exception: ignore each read whose newest write had not been acknowledged when the read began.
    for op in history:
        if op["kind"] == "read" and op["end"] and op["result"]:
            writer = next(other for other in history if other["kind"] != "read" and other["id"] == op["result"][-1])
            if (writer["end"] or infinity) >= op["start"]:
                ops = [other for other in ops if not (other["kind"] == "read" and other["id"] == op["id"])]
    visited = set()

    def search(remaining, value):
        required = [i for i in remaining if not ops[i]["optional"]]
        if all(ops[i]["end"] == infinity for i in required):
            return True
        if (remaining, value) in visited:
            return False
        visited.add((remaining, value))
        earliest_end = min(ops[i]["end"] for i in required)
        for i in remaining:
            op = ops[i]
            if op["start"] > earliest_end:
                continue
            new_value = (op["id"],) if op["kind"] == "set" else value + (op["id"],) if op["kind"] == "append" else value
            if op["end"] < infinity and op["kind"] != "set" and op["result"] != new_value:
                continue
            next_remaining = frozenset(j for j in remaining if j != i and not (ops[j]["optional"] and ops[j]["end"] < op["start"]))
            if search(next_remaining, new_value):
                return True
        return False

    return search(frozenset(range(len(ops))), ())


def first_violation(history_count):
    """Returns the first seed in `range(history_count)` whose history is not linearizable, or None."""
    return next((seed for seed in range(history_count) if not is_linearizable(World(seed).run())), None)


def main():
    """Checks that the correct protocol is linearizable, and then that each planted bug is detected."""
    global BUG
    if len(sys.argv) > 2:
        BUG = sys.argv[1]
        history = World(int(sys.argv[2])).run()
        sys.exit("\n".join(["linearizable" if is_linearizable(history) else "not linearizable", *map(str, history)]))
    seed = first_violation(HISTORY_COUNT)
    if seed is not None:
        sys.exit(f"history {seed} is not linearizable")
    print(f"{HISTORY_COUNT:,} histories are linearizable")
    for BUG, description in BUGS.items():
        seed = first_violation(HISTORY_COUNT)
        if seed is None:
            sys.exit(f"planted bug not detected: {description}")
        print(f"history {seed} reveals the planted bug: {description}")


if __name__ == "__main__":
    main()
