#!/usr/bin/env python3
"""Mutation tests for the cores (the I/O-free logic) of collections, streams and transactions.

Each mutant is the source code with one deliberately planted bug, which the unit tests of the affected crate
must catch. The simulation (docs/simulation.md) also plants bugs, but only in the simulated environment around
the cores. To plant a bug inside a core, this script patches a copy of the source tree.

If arguments are given, the script tests only the bugs whose name contains one of the arguments. It exits with
a non-zero status if a mutant survives, that is, if it makes no test fail. With `--check`, it compiles nothing,
and only checks that every patch still applies.
"""

import itertools
import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
WORK_DIR = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target") / "mutants"
TEST_TIMEOUT_SECONDS = 900

# Maps (crate, test filters) to a list of (bug name, file, original source, mutated source).
BUGS = {
    ("storage", "elements superseded"): [
        ("an element that arrives after a newer SET or DEL is kept", "storage/src/elements.rs", "if version <= self.base {", "if false {"),
        ("the compaction filter drops a collection's newest metadata row", "storage/src/superseded.rs", "bytes()));\n                false", "bytes()));\n true"),
        ("a deletion also removes newer elements", "storage/src/elements.rs", "if self.newest_version <= base {", "if true {"),
        ("an old score stays in the score index", "storage/src/elements/indexes.rs", "by_score.remove(element),", "(),"),
        ("the summary of a large collection counts superseded elements", "storage/src/read/large.rs", "if key.version <= self.base || ", "if "),
        ("tombstone GC leaves older rows behind", "storage/src/store/purge.rs", "is_older_row_of_deleted_element\n                || deleted", "deleted"),
        ("the trim watermark of a stream is too high", "storage/src/elements/stream_trim.rs", "|id| id.raw <= up_to).filter", "|_| false).filter"),
    ],
    ("commands", "key_view::tests::a_pushed_element stream::pending_list::tests::after_a_partition"): [
        ("a trim watermark covers another actor's elements", "commands/src/key_view.rs", " && id.halves().1 == self.env.actor", ""),
        ("a consumer group does not track its last-delivered ID separately for each primary that added entries", "commands/src/stream/state.rs", "self.last_delivered_id.min(scanned_id)", "self.last_delivered_id"),
    ],
    ("cluster", "coordinator::tests::transactions coordinator::tests::recovery coordinator::locks"): [
        ("an intent is not persisted", "cluster/src/coordinator/transaction/participant.rs", "_ => Steps { logs_intent, logs_record,", "_ => Steps { logs_intent: false, logs_record,"),
        ("transaction recovery ignores earlier votes", "cluster/src/transaction/paxos.rs", "self.highest_vote.map_or(Decision::Abort, |vote| vote.decision)", "Decision::Abort"),
        ("a transaction is validated without comparing digests", "cluster/src/transaction/intent.rs", " && record.digest() == self.read_digest", ""),
        ("a younger transaction waits for an older one", "cluster/src/coordinator/locks.rs", "WaitPolicy::BehindLowerPriority => ranks_ahead.all(|other_rank| other_rank >= rank)", "WaitPolicy::BehindLowerPriority => true"),
    ],
}  # fmt: skip


def main():
    """Tests each mutant, and returns the exit status."""
    for name, path, original, _ in itertools.chain(*BUGS.values()):
        if (ROOT / path).read_text().count(original) != 1:
            sys.exit(f"{name}: {original!r} must occur exactly once in {path}; update tests/mutants.py")
    if sys.argv[1:] == ["--check"]:
        return 0
    tree, survivor_count = WORK_DIR / "tree", 0
    shutil.rmtree(tree, ignore_errors=True)
    shutil.copytree(ROOT, tree, ignore=shutil.ignore_patterns(".git", "target", "compat"), copy_function=shutil.copy)
    for (crate, filters), bugs in BUGS.items():
        for name, path, original, mutated in bugs:
            if sys.argv[1:] and not any(text in name for text in sys.argv[1:]):
                continue
            source = (tree / path).read_text()
            (tree / path).write_text(source.replace(original, mutated))
            failures = failed_tests(tree, crate, filters)
            (tree / path).write_text(source)
            survivor_count += not failures
            print(f"{name}: {'caught by ' + failures[0] if failures else 'SURVIVED'}", flush=True)
    return 1 if survivor_count else 0


def failed_tests(tree, crate, filters):
    """Runs the unit tests of `crate` that match `filters`, and returns the names of those that fail."""
    environment = {"CARGO_TARGET_DIR": str(WORK_DIR), "CARGO_PROFILE_DEV_OPT_LEVEL": "0", "PROPTEST_MAX_SHRINK_ITERS": "0"}
    command = ["cargo", "test", "-p", f"gyre-{crate}", "--lib", "--", *filters.split()]
    result = subprocess.run(
        command, cwd=tree, env=os.environ | environment, capture_output=True, text=True, timeout=TEST_TIMEOUT_SECONDS
    )
    if "test result" not in result.stdout:
        sys.exit(result.stderr[-3000:])
    return re.findall(r"^test (\S+) \.\.\. FAILED", result.stdout, re.MULTILINE)


if __name__ == "__main__":
    sys.exit(main())
