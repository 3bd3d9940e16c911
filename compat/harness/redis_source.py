"""Downloads Redis's own test suite from the distribution's source package into the cache directory, and patches it for Gyre."""

import glob
import os
import re

from harness.packages import install_dir, install_once, run

VERSION = "7.0"
APT_SOURCES = "/etc/apt/sources.list"
# The suite configures Redis's encodings and persistence. Gyre has no such settings, and an error would abort the test unit, so the first
# patch skips these CONFIG calls.
REDIS_ONLY_SETTINGS = "(hash|list|set|zset)-max-|list-compress-|hll-sparse-|sanitize-|save$|save |rdb-"
CALL = '    [srv $level "client"] {*}$args\n}'
UNBLOCK = """wait_for_condition 500 10 {[string match *flags=b* [r client list id $id]]} else {fail "not blocked"}
        r client unblock $id"""
PATCHES = [
    (
        "tests/test_helper.tcl",
        CALL,
        f'    if {{[regexp -nocase {{^config (set|get) ({REDIS_ONLY_SETTINGS})}} $args]}} {{return "[lindex $args 2] 0"}}\n{CALL}',
    ),
    # Since Redis 7.2, scores are printed in the shortest form that round-trips. Make Tcl do the same, and avoid random scores below 0.001,
    # which it still formats differently.
    ("tests/test_helper.tcl", "set tcl_precision 17", "set tcl_precision 0"),
    ("tests/unit/type/zset.tcl", "set score [expr rand()]", "set score [expr {rand() + 1}]"),
    # These tests are tagged as needing a dedicated server, but also work against an external one.
    ("tests/unit/pubsubshard.tcl", 'external:skip"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"', '"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"'),
    # So do these. Also, since Redis 7.2, permission errors name the user and are worded differently for keys and channels.
    ("tests/unit/acl.tcl", '{"acl external:skip"}} {\n    test {Connections start', '{"acl"}} {\n    test {Connections start'),
    ("tests/unit/acl.tcl", "on nopass resetchannels &foo", "on nopass sanitize-payload resetchannels &foo"),
    ("tests/unit/acl.tcl", '"This user has', '"User scripter has'),
    ("tests/unit/acl-v2.tcl", '{"acl external:skip"}} {\n    set r2', '{"acl"}} {\n    set r2'),
    ("tests/unit/acl-v2.tcl", "\"This user has no permissions to access the 'otherchannel'", "\"User test-channels has no permissions to access the 'otherchannel'"),
    ("tests/unit/acl-v2.tcl", '"This user has', '"User command-test has'),
    ("tests/unit/acl-v2.tcl", "NOPERM*keys*", "NOPERM*key*"),
    ("tests/unit/acl.tcl", "NOPERM*channels*", "NOPERM*channel*"),
    # Gyre has no MIGRATE.
    ("tests/unit/acl-v2.tcl", "        # Test migrate, which is marked with incomplete keys", "        if 0 {"),
    ("tests/unit/acl-v2.tcl", "        # Test SORT, which is marked with incomplete keys", "        }"),
    # This test assumes an order between two clients. Wait for the first to block, as Redis 7.2's version does. Otherwise `$` may resolve to
    # the entry that is added next, and the test hangs.
    (
        "tests/unit/type/stream-cgroups.tcl",
        'STREAMS mystream "$"\n        r DEL mystream',
        'STREAMS mystream "$"\n        wait_for_blocked_clients_count 1\n        r DEL mystream',
    ),
    # This test waits for any blocked client, which may be one that the previous test has just closed. It then unblocks no client, and
    # hangs.
    ("tests/unit/type/list.tcl", "wait_for_blocked_client\n        r client unblock $id", UNBLOCK),
    # The push must arrive before this timeout, even on a busy machine.
    ("tests/unit/type/list.tcl", "$pop blist1 0.1", "$pop blist1 9.1"),
    # This test assumes that an earlier stream test has emptied the database.
    ("tests/unit/keyspace.tcl", "test {MOVE basic usage} {", "test {MOVE basic usage} {\n        r flushdb"),
]


def directory():
    """Returns the root of the patched source tree, which contains `tests`. Downloads it if necessary."""
    root = install_dir("redis-source", __file__)

    def install():
        os.makedirs(root)
        _fetch(root)
        (archive,) = glob.glob(f"{root}/redis_{VERSION}*.orig.tar.gz")
        run(["tar", "-xf", archive], cwd=root)
        for path, old, new in PATCHES:
            _patch(os.path.join(_source(root), path), old, new)

    install_once(root, install)
    return _source(root)


def _source(root):
    (runtest,) = glob.glob(f"{root}/*/runtest")
    return os.path.dirname(runtest)


def _fetch(root):
    """Downloads the source package with apt.

    The machine's apt sources usually omit source packages, so this uses private copies of them that list only `deb-src`.
    """
    parts = os.path.join(root, "parts")
    os.makedirs(parts)
    os.makedirs(os.path.join(root, "lists", "partial"))
    for path in [*glob.glob(APT_SOURCES), *glob.glob(f"{APT_SOURCES}.d/*.list"), *glob.glob(f"{APT_SOURCES}.d/*.sources")]:
        with open(path) as file:
            text = re.sub(r"^deb ", "deb-src ", file.read(), flags=re.MULTILINE)
        with open(os.path.join(parts, os.path.basename(path).replace("sources.list", "all.list")), "w") as file:
            file.write(re.sub(r"^Types:.*", "Types: deb-src", text, flags=re.MULTILINE))
    apt = ["apt-get", "-q", "-o", "Dir::Etc::sourcelist=/dev/null", "-o", f"Dir::Etc::sourceparts={parts}"]
    apt += ["-o", f"Dir::State::lists={root}/lists", "-o", f"Dir::Cache={root}"]
    run([*apt, "update"])
    run([*apt, "source", "--download-only", "redis"], cwd=root)


def _patch(path, old, new):
    with open(path) as file:
        text = file.read()
    if old not in text:
        raise RuntimeError(f"{path} does not contain {old!r}")
    with open(path, "w") as file:
        file.write(text.replace(old, new))
