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
HISTORIES = 20_000
# Bugs that can be planted in the protocol, to test the linearizability check.
# Each must cause a violation within HISTORIES histories.
BUGS = {
    "accepts-any-row": "a replica accepts a row without checking that it holds the row that the primary expects",
    "primary-first": "the primary stores its row before a replica has accepted it",
    "unlocked": "a replica compares and stores without locking the key",
    "unmarked": "an RMW does not record its timestamp before it reads, so concurrent SETs are not retried",
    "superseded-ignored": "a SET that may have been superseded is not retried",
    "retried-once": "a SET that RMWs keep superseding is retried only once",
}
# The bug that is currently planted, or "" for the correct protocol.
BUG = ""


class World:
    """Three nodes and the network between them. `run` generates one random history from the seed.

    A row is `(version, value)`, a version is `(timestamp, node)`, and a value is a tuple of the IDs of the
    operations that wrote it.

    Each node keeps two *marks* for the key. `mark` is an upper bound on the timestamps of all writes that the
    node has seen, and `rmw_mark` is an upper bound on the timestamps of the RMWs alone. The marks tell the
    node whether a row that arrives may already have been superseded.
    """

    def __init__(self, seed):
        self.rng = random.Random(seed)
        rng = self.rng
        self.skew = [rng.choice([0, 0, 30, 60]) for _ in NODES]
        self.rows = [((0, 0), ()) for _ in NODES]
        self.clock, self.mark, self.rmw_mark = [0] * 3, [0] * 3, [0] * 3
        self.lock_holder, self.lock_queue = [None] * 3, [[] for _ in NODES]
        self.incarnation = [0] * 3
        self.now, self.events, self.history = 0, [], []
        # 0: no faults. 1: messages may be lost. 2: in addition, a node crashes.
        self.fault_level = rng.choice([0, 0, 1, 2])

    # -- Messages
    def send(self, source, target, callback, *args, lost=None):
        """Sends a message. When it arrives, `target` advances its clock to that of `source`, and runs `callback`.

        If the message is lost, `source` runs the callback `lost` instead.
        """
        source_incarnation, target_incarnation, clock = self.incarnation[source], self.incarnation[target], self.clock[source]

        def arrive():
            if self.incarnation[target] != target_incarnation or source != target and self.fault_level and self.rng.random() < 0.05:
                if lost:
                    self.events.append((source, source_incarnation, lost))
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

        Returns 2 if an RMW may have superseded the row, 1 if a SET but no RMW may have superseded it, and
        otherwise 0.
        """
        superseded = 2 if self.rmw_mark[node] >= row[0][0] else int(self.mark[node] >= row[0][0])
        if row[0] > self.rows[node][0]:
            self.rows[node] = row
        self.mark[node] = max(self.mark[node], row[0][0])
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
        state = {"acks": 0, "superseded": 0, "finished": False}
        incarnation = self.incarnation[coordinator]

        def on_reply(superseded):
            if state["finished"] or self.incarnation[coordinator] != incarnation:
                return
            state["acks"] += 1
            state["superseded"] = max(state["superseded"], superseded)
            if state["acks"] == 2:
                state["finished"] = True
                by_rmw = state["superseded"] == 2 and BUG != "retried-once"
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
        if BUG != "unmarked":
            self.mark[primary] = self.rmw_mark[primary] = max(self.mark[primary], version[0])
        base = self.rows[primary]
        row = (version, base[1] + (op["id"],))
        if BUG == "primary-first":
            self.put(primary, row)
        others = [node for node in NODES if node != primary]
        state = {"conflicts": 0, "lost": 0, "ok": False}

        incarnation = self.incarnation[primary]

        def retry_or_abort():
            if self.incarnation[primary] != incarnation or state["ok"] or state["conflicts"] + state["lost"] < 2:
                return
            if state["lost"] or retries > 4:
                # Give up without replying to the client. If a message to or from a replica was lost, it is
                # unknown whether that replica has stored the row.
                return self.unlock(primary, owner)
            self.read(primary, None, lambda _: (self.unlock(primary, owner), self.rmw(primary, op, retries + 1)), lambda: self.unlock(primary, owner))

        def lost():
            state["lost"] += 1
            retry_or_abort()

        def on_reply(node, matches):
            if self.incarnation[primary] != incarnation:
                return
            if matches:
                if not state["ok"]:
                    state["ok"] = True
                    self.put(primary, row)
                    self.unlock(primary, owner)
                    self.complete(op, row[1])
            else:
                state["conflicts"] += 1
                retry_or_abort()

        for node in others:
            self.send(primary, node, lambda node=node: self.compare_and_set(node, primary, base, row, on_reply, lost), lost=lost)

    def compare_and_set(self, node, primary, base, row, on_reply, lost):
        owner = (node, "serve", self.now, row[0])

        def compare():
            matches = self.rows[node][0] == base[0] and (self.mark[node] < row[0][0] or BUG == "unmarked")
            if matches or BUG == "accepts-any-row":
                self.put(node, row)
                self.rmw_mark[node] = max(self.rmw_mark[node], row[0][0])
            self.unlock(node, owner)
            self.send(node, primary, on_reply, node, matches or BUG == "accepts-any-row", lost=lost)

        if BUG == "unlocked":
            return compare()
        # To prevent deadlock, a proposal waits for the lock only if its primary has a lower node
        # number than this replica. Otherwise the proposal is rejected.
        if not self.lock(node, owner, compare, may_wait=primary < node):
            self.send(node, primary, on_reply, node, False, lost=lost)

    # -- Quorum read with blocking read repair: reads two replicas, and returns the newer row once both hold it
    def read(self, coordinator, op, on_success=None, on_failure=None):
        replicas = self.rng.sample(list(NODES), 2)
        if on_success:
            replicas = [coordinator, self.rng.choice([node for node in NODES if node != coordinator])]
        replies, finished = {}, []
        incarnation = self.incarnation[coordinator]

        def lost():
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
                    self.send(node, coordinator, lambda: finished or self.incarnation[coordinator] != incarnation or finish(newest), lost=lost),
                ),
                lost=lost,
            )

        for node in replicas:
            self.send(coordinator, node, lambda node=node: self.send(node, coordinator, on_reply, node, self.rows[node], lost=lost), lost=lost)

    def crash(self, node):
        self.incarnation[node] += 1
        self.lock_holder[node], self.lock_queue[node] = None, []
        # After a restart, a node's clock resumes from a persisted upper bound, which is ahead of every
        # version that the node has assigned.
        self.clock[node] += 5
        self.mark[node] = self.rmw_mark[node] = self.clock[node]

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

    First, a SET may take effect twice while it is in progress. Second, a read may return an unacknowledged
    write that never takes effect.
    """
    never = 10**9
    ops = [dict(op, end=op["end"] or never, optional=False) for op in history]
    ops += [dict(op, optional=True) for op in ops if op["kind"] == "set"]
    for op in history:
        if op["kind"] == "read" and op["end"] and op["result"]:
            writer = next(other for other in history if other["kind"] != "read" and other["id"] == op["result"][-1])
            if (writer["end"] or never) >= op["start"]:
                ops = [other for other in ops if not (other["kind"] == "read" and other["id"] == op["id"])]
    visited = set()

    def search(remaining, value):
        required = [i for i in remaining if not ops[i]["optional"]]
        if all(ops[i]["end"] == never for i in required):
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
            if op["end"] < never and op["kind"] != "set" and op["result"] != new_value:
                continue
            rest = frozenset(j for j in remaining if j != i and not (ops[j]["optional"] and ops[j]["end"] < op["start"]))
            if search(rest, new_value):
                return True
        return False

    return search(frozenset(range(len(ops))), ())


def first_violation(histories):
    """Returns the first seed in `range(histories)` whose history is not linearizable, or None."""
    return next((seed for seed in range(histories) if not is_linearizable(World(seed).run())), None)


def main():
    """Checks that the correct protocol is linearizable, and then that each planted bug is detected."""
    global BUG
    if len(sys.argv) > 2:
        BUG = sys.argv[1]
        history = World(int(sys.argv[2])).run()
        sys.exit("\n".join(["linearizable" if is_linearizable(history) else "not linearizable", *map(str, history)]))
    seed = first_violation(HISTORIES)
    if seed is not None:
        sys.exit(f"history {seed} is not linearizable")
    print(f"{HISTORIES:,} histories are linearizable")
    for BUG, description in BUGS.items():
        seed = first_violation(HISTORIES)
        if seed is None:
            sys.exit(f"planted bug not detected: {description}")
        print(f"history {seed} reveals the planted bug: {description}")


if __name__ == "__main__":
    main()
