#!/usr/bin/env python3
"""Deliberate bugs within the cores of collections, streams and transactions: the unit tests of its crate must catch each.

The simulation's own bugs are made around the cores (docs/simulation.md). These cannot be, so each replaces a piece of
source, in a copy of the tree. Arguments choose bugs by a part of their name. Exits non-zero if one survives.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
WORK = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target") / "mutants"
TEST_SECONDS = 900

# The crate and the tests that are asked, then: the bug, its file, what stands there, and what takes its place.
BUGS = {
    ("storage", "elements superseded"): [
        ("a late element ignores the register", "storage/src/elements.rs", "if version <= self.base {", "if false {"),
        ("the filter drops a newest head row", "storage/src/superseded.rs", "bytes()));\n                false", "bytes()));\n true"),
        ("a deletion takes newer elements along", "storage/src/elements.rs", "if self.newest <= base {", "if true {"),
        ("an old score stays in the order", "storage/src/elements.rs", "by_score.remove(&Scored(previous));", ""),
        ("a summary counts what is void", "storage/src/read/large.rs", "if key.version <= self.base || ", "if "),
        ("a tombstone is purged without older rows", "storage/src/store/purge.rs", "is_older\n                || deleted", "deleted"),
        ("the floor of a stream is too high", "storage/src/elements/stream_trim.rs", "|id| id.raw <= up_to).collect", "|_| false).collect"),
    ],
    ("collections", "write_set::tests::a_pushed_element stream::tests::each"): [
        ("a floor covers another actor's elements", "collections/src/write_set.rs", " && id.halves().1 == self.env.actor", ""),
        ("one delivery mark for all ranks", "collections/src/stream/state.rs", "{ self.last.min(seen) }", "{ self.last }"),
    ],
    ("cluster", "coordinator::tests::transactions coordinator::tests::recovery coordinator::locks"): [
        ("an intent is not persisted", "cluster/src/coordinator/transaction/participant.rs", "_ => Steps { logs_intent, logs_record, applies_rows },", "_ => Steps { logs_intent: false, logs_record, applies_rows },"),
        ("recovery ignores earlier votes", "cluster/src/transaction/paxos.rs", "self.highest_vote.map_or(Decision::Abort, |vote| vote.decision)", "Decision::Abort"),
        ("digests are not compared", "cluster/src/transaction/intent.rs", " && record.digest() == self.read_digest", ""),
        ("a young one waits for an old one", "cluster/src/coordinator/locks.rs", "WaitPolicy::LowerPriority => others.all(|other| other >= rank)", "WaitPolicy::LowerPriority => true"),
    ],
}  # fmt: skip


def main():
    """Tries each bug; the exit status of the run."""
    tree, survivors = WORK / "tree", 0
    shutil.rmtree(tree, ignore_errors=True)
    shutil.copytree(ROOT, tree, ignore=shutil.ignore_patterns(".git", "target", "compat"), copy_function=shutil.copy)
    for tests, bugs in BUGS.items():
        for name, path, right, wrong in bugs:
            if sys.argv[1:] and not any(part in name for part in sys.argv[1:]):
                continue
            source = (tree / path).read_text()
            if source.count(right) != 1:
                sys.exit(f"{name}: {right!r} does not stand once in {path}")
            (tree / path).write_text(source.replace(right, wrong))
            failed = failures(tree, *tests)
            (tree / path).write_text(source)
            survivors += not failed
            print(f"{name}: {'caught by ' + failed[0] if failed else 'SURVIVES'}", flush=True)
    return 1 if survivors else 0


def failures(tree, crate, filters):
    """The names of the tests that fail."""
    settings = {"CARGO_TARGET_DIR": str(WORK), "CARGO_PROFILE_DEV_OPT_LEVEL": "0", "PROPTEST_MAX_SHRINK_ITERS": "0"}
    command = ["cargo", "test", "-p", f"gyre-{crate}", "--lib", "--", *filters.split()]
    done = subprocess.run(command, cwd=tree, env=os.environ | settings, capture_output=True, text=True, timeout=TEST_SECONDS)
    if "test result" not in done.stdout:
        sys.exit(done.stderr[-3000:])
    return re.findall(r"^test (\S+) \.\.\. FAILED", done.stdout, re.MULTILINE)


if __name__ == "__main__":
    sys.exit(main())
