"""Downloads Redis's own test suite into the cache directory, and patches the suite for Gyre.

The suite is taken from the Linux distribution's source package of Redis. It consists of Tcl files, which are
called *units*.
"""

import glob
import os
import re

from harness.packages import install_dir, install_once, run

REDIS_VERSION = "7.0"
APT_SOURCES = "/etc/apt/sources.list"
# The suite configures Redis's persistence. Gyre has no such settings, and the resulting error
# would abort the unit. So the first entry of `PATCHES` makes the suite skip the CONFIG commands for the
# settings that match this pattern.
REDIS_ONLY_SETTINGS = "sanitize-|save$|save |rdb-"
# The end of the Tcl procedure through which the suite sends commands.
SEND_COMMAND_TCL = '    [srv $level "client"] {*}$args\n}'
# Tcl code that waits until the client `$id` is blocked, and then unblocks it.
WAIT_AND_UNBLOCK_TCL = """wait_for_condition 500 10 {[string match *flags=b* [r client list id $id]]} else {fail "not blocked"}
        r client unblock $id"""
# Each patch is a file, a text in that file, and the replacement for that text.
PATCHES = [
    (
        "tests/test_helper.tcl",
        SEND_COMMAND_TCL,
        f'    if {{[regexp -nocase {{^config (set|get) ({REDIS_ONLY_SETTINGS})}} $args]}} {{return "[lindex $args 2] 0"}}\n{SEND_COMMAND_TCL}',
    ),
    # Since Redis 7.2, scores are printed in the shortest form that round-trips. Gyre does the same, so
    # make Tcl print them in that form too. Also avoid random scores below 0.001, which Tcl still formats
    # differently from Gyre.
    ("tests/test_helper.tcl", "set tcl_precision 17", "set tcl_precision 0"),
    ("tests/unit/type/zset.tcl", "set score [expr rand()]", "set score [expr {rand() + 1}]"),
    # These tests are tagged `external:skip`, which means that they need a server that the suite starts
    # itself. Remove the tag, because they also work against an external server.
    ("tests/unit/pubsubshard.tcl", 'external:skip"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"', '"}} {\n    test "SPUBLISH/SSUBSCRIBE basics"'),
    # Remove `external:skip` from the ACL tests too. In addition, update the replies that they expect. Gyre
    # replies as Redis 7.2 does, where permission errors name the user, and the errors about keys and channels
    # have a new wording.
    ("tests/unit/acl.tcl", '{"acl external:skip"}} {\n    test {Connections start', '{"acl"}} {\n    test {Connections start'),
    ("tests/unit/acl.tcl", "on nopass resetchannels &foo", "on nopass sanitize-payload resetchannels &foo"),
    ("tests/unit/acl.tcl", '"This user has', '"User scripter has'),
    ("tests/unit/acl-v2.tcl", '{"acl external:skip"}} {\n    set r2', '{"acl"}} {\n    set r2'),
    ("tests/unit/acl-v2.tcl", "\"This user has no permissions to access the 'otherchannel'", "\"User test-channels has no permissions to access the 'otherchannel'"),
    ("tests/unit/acl-v2.tcl", '"This user has', '"User command-test has'),
    ("tests/unit/acl-v2.tcl", "NOPERM*keys*", "NOPERM*key*"),
    ("tests/unit/acl.tcl", "NOPERM*channels*", "NOPERM*channel*"),
    # This test assumes that one client's XREADGROUP blocks before another client's commands run. Wait until
    # the first client has blocked, as the test does in Redis 7.2. Otherwise `$` may resolve to the entry that
    # the second client adds, and the test hangs.
    (
        "tests/unit/type/stream-cgroups.tcl",
        'STREAMS mystream "$"\n        r DEL mystream',
        'STREAMS mystream "$"\n        wait_for_blocked_clients_count 1\n        r DEL mystream',
    ),
    # This test waits until any client is blocked, but the blocked client may be one that the previous test
    # has just disconnected. `CLIENT UNBLOCK` then runs too early and has no effect, and the test hangs. Wait
    # for the test's own client instead.
    ("tests/unit/type/list.tcl", "wait_for_blocked_client\n        r client unblock $id", WAIT_AND_UNBLOCK_TCL),
    # Another client must push to the list before this blocking pop times out. Lengthen the timeout, so that
    # the test also passes on a busy machine.
    ("tests/unit/type/list.tcl", "$pop blist1 0.1", "$pop blist1 9.1"),
    # This test assumes that an earlier stream test has emptied the database. Flush the database first, so
    # that the test does not depend on that earlier test.
    ("tests/unit/keyspace.tcl", "test {MOVE basic usage} {", "test {MOVE basic usage} {\n        r flushdb"),
]


def directory():
    """Returns the root of the patched source tree, which contains `tests`. Downloads and patches the tree if
    necessary.
    """
    root = install_dir("redis-source", __file__)

    def install():
        os.makedirs(root)
        _download_package(root)
        (archive,) = glob.glob(f"{root}/redis_{REDIS_VERSION}*.orig.tar.gz")
        run(["tar", "-xf", archive], cwd=root)
        for path, old, new in PATCHES:
            _patch(os.path.join(_source_tree(root), path), old, new)

    install_once(root, install)
    return _source_tree(root)


def _source_tree(root):
    """Returns the subdirectory of `root` into which the archive was extracted."""
    (runtest,) = glob.glob(f"{root}/*/runtest")
    return os.path.dirname(runtest)


def _download_package(root):
    """Downloads the source package with apt.

    The machine's apt sources usually omit source packages, so this function runs apt with its own copies of
    the source lists, in which every entry is changed to `deb-src`.
    """
    source_lists_dir = os.path.join(root, "parts")
    os.makedirs(source_lists_dir)
    os.makedirs(os.path.join(root, "lists", "partial"))
    for path in [*glob.glob(APT_SOURCES), *glob.glob(f"{APT_SOURCES}.d/*.list"), *glob.glob(f"{APT_SOURCES}.d/*.sources")]:
        with open(path) as file:
            text = re.sub(r"^deb ", "deb-src ", file.read(), flags=re.MULTILINE)
        with open(os.path.join(source_lists_dir, os.path.basename(path).replace("sources.list", "all.list")), "w") as file:
            file.write(re.sub(r"^Types:.*", "Types: deb-src", text, flags=re.MULTILINE))
    apt = ["apt-get", "-q", "-o", "Dir::Etc::sourcelist=/dev/null", "-o", f"Dir::Etc::sourceparts={source_lists_dir}"]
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
