#!/usr/bin/env python3
"""Writes docs/compatibility.md: every command of Redis 7.2, and whether Gyre has it.

Both servers are asked with COMMAND. Reasons and differences stand in commands.txt. It is an error if a command is missing
without a reason, and if a line there is about a command that does not exist, or that has come or gone since.
"""

import argparse
import fnmatch
import os
import subprocess
import sys
import textwrap

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.resp import Resp  # noqa: E402
from harness.servers import GyreCluster, KeptRedis  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NOTES = os.path.join(ROOT, "compat", "commands.txt")
PAGE = os.path.join(ROOT, "docs", "compatibility.md")
VERSION = (7, 2)
MISSING, DIFFERENT = "missing", "different"
TITLES = {
    "string": "Strings and counters", "bitmap": "Bitmaps", "hash": "Hashes", "list": "Lists", "set": "Sets",
    "sorted-set": "Sorted sets", "stream": "Streams", "geo": "Geospatial", "hyperloglog": "HyperLogLog",
    "generic": "Keys", "pubsub": "Pub/sub", "transactions": "Transactions",
    "scripting": "Scripts and functions", "connection": "Connection", "server": "Server", "cluster": "Cluster",
}  # fmt: skip
"""Redis's groups in the order of the page."""


def main():
    """Writes the page, or compares it; 1 if the table of notes is wrong or the page is not as it should be."""
    options = parse_arguments()
    with KeptRedis(options.redis or newest_redis()) as redis:
        theirs = {name: entry for name, entry in ask(redis.addresses[0]).items() if since(entry) <= VERSION}
    if VERSION not in map(since, theirs.values()):
        sys.exit("this Redis is older than 7.2: name another one with --redis")
    with GyreCluster(options.binary, nodes=1) as gyre:
        ours = ask(gyre.addresses[0])
    notes, mistakes = read_notes(theirs, ours)
    for name, entry in theirs.items():
        note = notes.get(name, "")
        if name not in ours and not note:
            mistakes.append(f"{name} is missing: say why")
        elif name in ours:
            gone = options_of(entry) - options_of(ours[name])
            mistakes += [f"{name} has no {option}: say so" for option in sorted(gone) if f"`{option}`" not in note]
    if mistakes:
        print(*(f"{os.path.relpath(NOTES, ROOT)}: {mistake}" for mistake in mistakes), sep="\n")
        return 1
    text = render(theirs, ours, notes)
    if options.check:
        with open(PAGE) as file:
            is_same = file.read() == text
        print(f"{os.path.relpath(PAGE, ROOT)} " + ("is up to date" if is_same else "is old: run compat/commands.py"))
        return 0 if is_same else 1
    with open(PAGE, "w") as file:
        file.write(text)
    return 0


def parse_arguments():
    """The options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary to ask (default: %(default)s)")
    parser.add_argument("--redis", help="redis-server 7.2 to ask (default: that of scripts/newer-references.sh)")
    parser.add_argument("--check", action="store_true", help="write nothing: is the page up to date?")
    return parser.parse_args()


def newest_redis():
    """The redis-server 7.2 that replies are compared with."""
    script = os.path.join(ROOT, "scripts", "newer-references.sh")
    found = subprocess.run([script], stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    return next((path for path in found if path.endswith("redis-server")), "redis-server")


def ask(address):
    """The commands of a server, and the subcommands of containers, as `COMMAND DOCS` has them; with the `flags` of `COMMAND`."""
    with Resp(address) as server:
        docs, infos = paired(server.call("COMMAND", "DOCS")), server.call("COMMAND")
    flags = {info[0]: info[2] for info in infos}
    found = {}
    for name, entry in docs.items():
        entry = paired(entry)
        subcommands = {key: paired(each) for key, each in paired(entry.get(b"subcommands", [])).items()}
        for key, each in (subcommands or {name: entry}).items():
            found[key.decode()] = {**each, b"flags": flags.get(key, [])}
    return found


def paired(flat):
    """A map that came as a list."""
    return dict(zip(flat[::2], flat[1::2]))


def options_of(entry):
    """The words that a command takes beside its values: no signs, as the `*` of XADD."""
    found, arguments = set(), list(entry.get(b"arguments", []))
    while arguments:
        argument = paired(arguments.pop())
        found |= {argument[b"token"].decode()} if b"token" in argument else set()
        arguments += argument.get(b"arguments", [])
    return {option for option in found if option[:1].isalpha()}


def since(entry):
    """The version that brought a command: (7, 2)."""
    return tuple(int(part) for part in entry[b"since"].split(b".")[:2])


def read_notes(theirs, ours):
    """The note of each command that has one, and what is wrong with the table."""
    notes, mistakes, later = {}, [], []
    for section, pattern, note in read_lines():
        if pattern.startswith("@"):
            later.append((pattern[1:], note))
            continue
        names = fnmatch.filter(theirs, pattern)
        if not names:
            mistakes.append(f"Redis has no {pattern}")
        for name in names:
            is_missing = name not in ours
            if name.endswith("|help") and "*" in pattern and not is_missing:
                continue
            if name in notes:
                mistakes.append(f"{name} has two lines")
            elif is_missing != (section == MISSING):
                mistakes.append(f"{name} is {'missing' if is_missing else 'there'}, and stands under [{section}]")
            else:
                notes[name] = note
    for group, note in later:
        members = [name for name, entry in theirs.items() if belongs(group, entry)]
        members = [name for name in members if name not in ours and name not in notes]
        notes.update(dict.fromkeys(members, note))
        if not members:
            mistakes.append(f"nothing of @{group} is missing")
    return notes, mistakes


def read_lines():
    """Section, name or pattern, and note: one for each name in the table."""
    section = None
    with open(NOTES) as file:
        for line in file.read().splitlines():
            if line in (f"[{MISSING}]", f"[{DIFFERENT}]"):
                section = line[1:-1]
            elif line and not line.startswith("#"):
                names, _, note = line.partition(": ")
                yield from ((section, name, note) for name in names.split())


def belongs(group, entry):
    """Whether a command is of the group, or has the flag."""
    return group.encode() == entry[b"group"] or group in entry[b"flags"]


def render(theirs, ours, notes):
    """The page."""
    unknown = {entry[b"group"].decode() for entry in theirs.values()} - TITLES.keys()
    if unknown:
        raise ValueError(f"groups without a title: {unknown}")
    missing = [name for name in theirs if name not in ours]
    summary = (
        f"Redis 7.2 has {len(theirs)} commands, counting each subcommand separately. Gyre supports {len(theirs) - len(missing)} of them, "
        f"with all options unless noted here. The other {len(missing)} are listed with the reason for their omission. "
        "[Commands](commands.md) describes the differences that apply to all commands, and Gyre's own commands. This page is "
        "generated by `compat/commands.py`, which queries both servers."
    )
    lines = ["# Redis compatibility", "", *textwrap.wrap(summary, 120, break_on_hyphens=False)]
    for group, title in TITLES.items():
        names = sorted(name for name, entry in theirs.items() if entry[b"group"].decode() == group)
        lines += ["", f"## {title}", "", *section_of(names, ours, notes)]
    return "\n".join(lines) + "\n"


def section_of(names, ours, notes):
    """The lines of one group: what is the same in a sentence, everything else in a table."""
    same = [name for name in names if name in ours and name not in notes]
    rows = {}
    for name in names:
        if name in notes:
            rows.setdefault((name not in ours, notes[name]), []).append(name)
    lines = [f"Same as in Redis: {listed(same)}."] if same else []
    if rows:
        lines += [""] if same else []
        lines += ["| command | supported | notes |", "|---|---|---|"]
        lines += [row(is_missing, note, found) for (is_missing, note), found in sorted(rows.items(), key=lambda r: r[0][0])]
    return lines


def row(is_missing, note, names):
    """A row of the table."""
    return f"| {listed(names)} | {'no' if is_missing else 'yes'} | {note} |"


def listed(names):
    """Names as users write them."""
    return ", ".join(f"`{name.replace('|', ' ').upper()}`" for name in names)


if __name__ == "__main__":
    sys.exit(main())
