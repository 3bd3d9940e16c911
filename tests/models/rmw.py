#!/usr/bin/env python3
"""A model of read-modify-writes: one key on three replicas, blind SETs, APPENDs led by any node, reads.

Random histories with any order of messages, skewed clocks, lost links, and nodes that stop and come back (they keep rows, and lose
locks and marks). Each is checked for linearizability (Wing and Gong). What is allowed beyond that is in `linear`. Why the protocol is
as it is: docs/decisions/serial-changes.md. Not in the model: levels, stand-ins, counters, more than three replicas.

    tests/models/changes.py            no history may be wrong, and with each of the bugs some must be
    tests/models/changes.py BUG SEED   one history
"""

import random
import sys

NODES = range(3)
HISTORIES = 20_000
# Each must show within HISTORIES.
BUGS = {
    "accepts-anything": "a replica accepts a row whatever it holds",
    "leader-first": "the leader stores its row before anybody has accepted it",
    "unlocked": "a replica compares and stores without the lock of the key",
    "unmarked": "a change leaves no mark, so that no write hears of it",
    "overtaken": "a write that is told so does not come again",
    "once": "it comes again once only",
}
BUG = ""


class World:
    def __init__(self, seed):
        self.r = random.Random(seed)
        r = self.r
        self.skew = [r.choice([0, 0, 30, 60]) for _ in NODES]
        self.rep = [((0, 0), ()) for _ in NODES]
        self.clock, self.mark, self.changed = [0] * 3, [0] * 3, [0] * 3
        self.holder, self.queue = [None] * 3, [[] for _ in NODES]
        self.boot = [0] * 3
        self.now, self.events, self.history = 0, [], []
        self.faults = r.choice([0, 0, 1, 2])

    # -- messages: each brings its sender's clock; one that is lost tells its sender's waiting operation so
    def send(self, a, b, f, *args, lost=None):
        boot_a, boot_b, clock = self.boot[a], self.boot[b], self.clock[a]

        def arrive():
            if self.boot[b] != boot_b or a != b and self.faults and self.r.random() < 0.05:
                if lost:
                    self.events.append((a, boot_a, lost))
                return
            self.clock[b] = max(self.clock[b], clock)
            f(*args)

        self.events.append((None, 0, arrive))

    def local(self, n, f, *args):
        self.events.append((n, self.boot[n], lambda: f(*args)))

    def stamp(self, n):
        self.clock[n] = max(self.clock[n] + 1, self.now + self.skew[n])
        return (self.clock[n], n)

    def put(self, n, row):
        """Stores a row. Answers whether something newer may have been there by then: 2 if a change."""
        is_overtaken = 2 if self.changed[n] >= row[0][0] else int(self.mark[n] >= row[0][0])
        if row[0] > self.rep[n][0]:
            self.rep[n] = row
        self.mark[n] = max(self.mark[n], row[0][0])
        return is_overtaken

    def done(self, h, value):
        h["end"], h["ret"] = self.now, value

    # -- the lock of the key on node n
    def lock(self, n, who, f, may_wait=True):
        if self.holder[n] is None:
            self.holder[n] = who
            f()
            return True
        if may_wait:
            self.queue[n].append((who, f))
        return may_wait

    def unlock(self, n, who):
        if self.holder[n] != who:
            return
        self.holder[n] = None
        if self.queue[n]:
            who, f = self.queue[n].pop(0)
            self.holder[n] = who
            self.local(n, f)

    # -- SET
    def set(self, c, h, tries=0):
        row, begun = (self.stamp(c), (h["x"],)), self.now
        state = {"acks": 0, "newer": 0, "over": False}
        boot = self.boot[c]

        def answer(newer):
            if state["over"] or self.boot[c] != boot:
                return
            state["acks"] += 1
            state["newer"] = max(state["newer"], newer)
            if state["acks"] == 2:
                state["over"] = True
                by_change = state["newer"] == 2 and BUG != "once"
                if (by_change or state["newer"] and tries == 0) and BUG != "overtaken":
                    # Ahead of what changes are stamped until it has arrived.
                    self.clock[c] += self.now - begun if by_change else 0
                    self.set(c, h, tries + 1)
                else:
                    self.done(h, None)

        for n in NODES:
            self.send(c, n, lambda n=n: self.send(n, c, answer, self.put(n, row)))

    # -- a change
    def change(self, L, h, tries=0):
        who = (L, h["x"], tries)
        self.lock(L, who, lambda: self.begin(L, h, who, tries))

    def begin(self, L, h, who, tries):
        v = self.stamp(L)
        if BUG != "unmarked":
            self.mark[L] = self.changed[L] = max(self.mark[L], v[0])
        base = self.rep[L]
        row = (v, base[1] + (h["x"],))
        if BUG == "leader-first":
            self.put(L, row)
        others = [n for n in NODES if n != L]
        state = {"apart": 0, "lost": 0, "ok": False}

        boot = self.boot[L]

        def settle():
            if self.boot[L] != boot or state["ok"] or state["apart"] + state["lost"] < 2:
                return
            if state["lost"] or tries > 4:
                # Nobody knows whether it is stored there.
                return self.unlock(L, who)
            self.read(L, None, lambda _: (self.unlock(L, who), self.change(L, h, tries + 1)), lambda: self.unlock(L, who))

        def lost():
            state["lost"] += 1
            settle()

        def answer(n, is_same):
            if self.boot[L] != boot:
                return
            if is_same:
                if not state["ok"]:
                    state["ok"] = True
                    self.put(L, row)
                    self.unlock(L, who)
                    self.done(h, row[1])
            else:
                state["apart"] += 1
                settle()

        for n in others:
            self.send(L, n, lambda n=n: self.store_if(n, L, base, row, answer, lost), lost=lost)

    def store_if(self, n, L, base, row, answer, lost):
        who = (n, "serve", self.now, row[0])

        def compare():
            is_same = self.rep[n][0] == base[0] and (self.mark[n] < row[0][0] or BUG == "unmarked")
            if is_same or BUG == "accepts-anything":
                self.put(n, row)
                self.changed[n] = max(self.changed[n], row[0][0])
            self.unlock(n, who)
            self.send(n, L, answer, n, is_same or BUG == "accepts-anything", lost=lost)

        if BUG == "unlocked":
            return compare()
        # Who comes first among the replicas waits; a later one is refused, so that nobody waits in a circle.
        if not self.lock(n, who, compare, may_wait=L < n):
            self.send(n, L, answer, n, False, lost=lost)

    # -- a read, as it always was: two that agree, or what is merged from them once two hold it
    def read(self, c, h, then=None, failed=None):
        asked = self.r.sample(list(NODES), 2)
        if then:
            asked = [c, self.r.choice([n for n in NODES if n != c])]
        got, over = {}, []
        boot = self.boot[c]

        def lost():
            if not over and self.boot[c] == boot:
                over.append(1)
                if failed:
                    failed()

        def finish(row):
            over.append(1)
            if h:
                self.done(h, row[1])
            if then:
                then(row)

        def answer(n, row):
            got[n] = row
            if len(got) < 2 or over or self.boot[c] != boot:
                return
            newest = max(got.values())
            lacking = [n for n in got if got[n] != newest]
            if not lacking:
                return finish(newest)
            n = lacking[0]
            self.send(c, n, lambda: (self.put(n, newest), self.send(n, c, lambda: over or self.boot[c] != boot or finish(newest), lost=lost)), lost=lost)

        for n in asked:
            self.send(c, n, lambda n=n: self.send(n, c, answer, n, self.rep[n], lost=lost), lost=lost)

    def crash(self, n):
        self.boot[n] += 1
        self.holder[n], self.queue[n] = None, []
        # A node begins at the clock it had made durable, ahead of all it has stamped.
        self.clock[n] += 5
        self.mark[n] = self.changed[n] = self.clock[n]

    def run(self):
        r = self.r
        for x in range(r.choice([4, 5, 6, 7])):
            self.events.append((None, 0, (r.choice(["set", "app", "app", "read"]), x)))
        if self.faults == 2:
            self.events.append((None, 0, "crash"))
        for _ in range(3000):
            if not self.events:
                break
            self.now += 1
            i = r.randrange(len(self.events)) if r.random() < 0.7 else 0
            node, boot, event = self.events.pop(i)
            if node is not None and self.boot[node] != boot:
                continue
            if event == "crash":
                if r.random() < 0.8:
                    self.events.append((None, 0, event))
                else:
                    self.crash(r.randrange(3))
            elif isinstance(event, tuple):
                if r.random() < 0.7:
                    self.events.append((None, 0, event))
                    continue
                kind, x = event
                h = {"kind": kind, "x": x, "start": self.now, "end": None, "ret": None}
                self.history.append(h)
                n = r.randrange(3)
                if kind == "set":
                    self.set(n, h)
                elif kind == "app":
                    self.change(n if r.random() < 0.5 else 0, h)
                else:
                    self.read(n, h)
            else:
                event()
        return self.history


def linear(history):
    """Whether some order explains the history. Allowed beyond it: a SET may take effect twice while it is under way; and a read may
    show a write that has no answer yet, which then need not have taken effect."""
    never = 10**9
    ops = [dict(h, end=h["end"] or never, opt=False) for h in history]
    ops += [dict(h, opt=True) for h in ops if h["kind"] == "set"]
    for h in history:
        if h["kind"] == "read" and h["end"] and h["ret"]:
            writer = next(w for w in history if w["kind"] != "read" and w["x"] == h["ret"][-1])
            if (writer["end"] or never) >= h["start"]:
                ops = [o for o in ops if not (o["kind"] == "read" and o["x"] == h["x"])]
    seen = set()

    def go(left, value):
        must = [i for i in left if not ops[i]["opt"]]
        if all(ops[i]["end"] == never for i in must):
            return True
        if (left, value) in seen:
            return False
        seen.add((left, value))
        first = min(ops[i]["end"] for i in must)
        for i in left:
            h = ops[i]
            if h["start"] > first:
                continue
            new = (h["x"],) if h["kind"] == "set" else value + (h["x"],) if h["kind"] == "app" else value
            if h["end"] < never and h["kind"] != "set" and h["ret"] != new:
                continue
            rest = frozenset(j for j in left if j != i and not (ops[j]["opt"] and ops[j]["end"] < h["start"]))
            if go(rest, new):
                return True
        return False

    return go(frozenset(range(len(ops))), ())


def wrong(histories):
    """The seed of the first history that no order explains."""
    return next((seed for seed in range(histories) if not linear(World(seed).run())), None)


def main():
    """Runs the model as it is, then with each bug."""
    global BUG
    if len(sys.argv) > 2:
        BUG, history = sys.argv[1], World(int(sys.argv[2])).run()
        sys.exit("\n".join(["right" if linear(history) else "wrong", *map(str, history)]))
    seed = wrong(HISTORIES)
    if seed is not None:
        sys.exit(f"history {seed} is wrong")
    print(f"{HISTORIES:,} histories hold")
    for BUG, what in BUGS.items():
        seed = wrong(HISTORIES)
        if seed is None:
            sys.exit(f"nobody notices that {what}")
        print(f"history {seed} shows that {what}")


if __name__ == "__main__":
    main()
