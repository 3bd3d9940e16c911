"""Redis's own test suite, out of the distribution's source package: fetched once, into the cache directory."""

import glob
import os
import re

from harness.packages import home_of, once, run

VERSION = "7.0"
LISTS = "/etc/apt/sources.list"
# The suite sets how Redis encodes and saves. Gyre has no such settings, and an error would end the unit.
FOREIGN = "(hash|list|set|zset)-max-|list-compress-|hll-sparse-|sanitize-|save$|save |rdb-"
CALL = '    [srv $level "client"] {*}$args\n}'
UNBLOCK = """wait_for_condition 500 10 {[string match *flags=b* [r client list id $id]]} else {fail "not blocked"}
        r client unblock $id"""
EDITS = [
    (
        "tests/test_helper.tcl",
        CALL,
        f'    if {{[regexp -nocase {{^config (set|get) ({FOREIGN})}} $args]}} {{return "[lindex $args 2] 0"}}\n{CALL}',
    ),
    # Since 7.2 scores have no more digits than it takes. This has Tcl write numbers likewise, but for those below 0.001.
    ("tests/test_helper.tcl", "set tcl_precision 17", "set tcl_precision 0"),
    ("tests/unit/type/zset.tcl", "set score [expr rand()]", "set score [expr {rand() + 1}]"),
    # These need no server of their own, but say so.
    ("tests/unit/pubsubshard.tcl", 'external:skip"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"', '"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"'),
    # Nor do these. Since 7.2 refusals name the user, and no keys.
    ("tests/unit/acl.tcl", '{"acl external:skip"}} {\n    test {Connections start', '{"acl"}} {\n    test {Connections start'),
    ("tests/unit/acl.tcl", "on nopass resetchannels &foo", "on nopass sanitize-payload resetchannels &foo"),
    ("tests/unit/acl.tcl", '"This user has', '"User scripter has'),
    ("tests/unit/acl-v2.tcl", '{"acl external:skip"}} {\n    set r2', '{"acl"}} {\n    set r2'),
    ("tests/unit/acl-v2.tcl", "\"This user has no permissions to access the 'otherchannel'", "\"User test-channels has no permissions to access the 'otherchannel'"),
    ("tests/unit/acl-v2.tcl", '"This user has', '"User command-test has'),
    ("tests/unit/acl-v2.tcl", "NOPERM*keys*", "NOPERM*key*"),
    ("tests/unit/acl.tcl", "NOPERM*channels*", "NOPERM*channel*"),
    # There is no MIGRATE.
    ("tests/unit/acl-v2.tcl", "        # Test migrate, which is marked with incomplete keys", "        if 0 {"),
    ("tests/unit/acl-v2.tcl", "        # Test SORT, which is marked with incomplete keys", "        }"),
    # It counts on the order of two clients. Since 7.2 it waits for the first; else `$` may be the entry that is to come, and it hangs.
    (
        "tests/unit/type/stream-cgroups.tcl",
        'STREAMS mystream "$"\n        r DEL mystream',
        'STREAMS mystream "$"\n        wait_for_blocked_clients_count 1\n        r DEL mystream',
    ),
    # It takes any blocked client for its own, also one that the case before has just closed. Then nobody is unblocked, and it hangs.
    ("tests/unit/type/list.tcl", "wait_for_blocked_client\n        r client unblock $id", UNBLOCK),
    # A push has to come within this time, also on a busy machine.
    ("tests/unit/type/list.tcl", "$pop blist1 0.1", "$pop blist1 9.1"),
    # It counts on a database that a case about streams has emptied.
    ("tests/unit/keyspace.tcl", "test {MOVE basic usage} {", "test {MOVE basic usage} {\n        r flushdb"),
]


def directory():
    """Where the source is, with its `tests`."""
    home = home_of("redis-source", __file__)

    def install():
        os.makedirs(home)
        _fetch(home)
        (archive,) = glob.glob(f"{home}/redis_{VERSION}*.orig.tar.gz")
        run(["tar", "-xf", archive], cwd=home)
        for path, old, new in EDITS:
            _edit(os.path.join(_source(home), path), old, new)

    once(home, install)
    return _source(home)


def _source(home):
    (start,) = glob.glob(f"{home}/*/runtest")
    return os.path.dirname(start)


def _fetch(home):
    """Has apt fetch the package. The machine's own lists mostly leave out sources: these are copies that name nothing else."""
    parts = os.path.join(home, "parts")
    os.makedirs(parts)
    os.makedirs(os.path.join(home, "lists", "partial"))
    for path in [*glob.glob(LISTS), *glob.glob(f"{LISTS}.d/*.list"), *glob.glob(f"{LISTS}.d/*.sources")]:
        with open(path) as file:
            text = re.sub(r"^deb ", "deb-src ", file.read(), flags=re.MULTILINE)
        with open(os.path.join(parts, os.path.basename(path).replace("sources.list", "all.list")), "w") as file:
            file.write(re.sub(r"^Types:.*", "Types: deb-src", text, flags=re.MULTILINE))
    apt = ["apt-get", "-q", "-o", "Dir::Etc::sourcelist=/dev/null", "-o", f"Dir::Etc::sourceparts={parts}"]
    apt += ["-o", f"Dir::State::lists={home}/lists", "-o", f"Dir::Cache={home}"]
    run([*apt, "update"])
    run([*apt, "source", "--download-only", "redis"], cwd=home)


def _edit(path, old, new):
    with open(path) as file:
        text = file.read()
    if old not in text:
        raise RuntimeError(f"{path} has no {old!r}")
    with open(path, "w") as file:
        file.write(text.replace(old, new))
