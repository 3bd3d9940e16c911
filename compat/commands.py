#!/usr/bin/env python3
"""Generates docs/compatibility.md, which lists every command of Redis 8.8 and whether Gyre supports it.

The script asks a Redis server and a Gyre node which commands they have. It takes the notes about individual
commands from commands.txt, which has the sections `[missing]` (unsupported commands) and `[different]`
(supported commands that differ from Redis). The script fails if an unsupported command has no note, if a note
is about an unknown command, or if a note is in the wrong section.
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
from harness.servers import GyreCluster, DurableRedis  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NOTES_PATH = os.path.join(ROOT, "compat", "commands.txt")
PAGE_PATH = os.path.join(ROOT, "docs", "compatibility.md")
REDIS_VERSION = (8, 8)
MISSING, DIFFERENT = "missing", "different"
GROUP_TITLES = {
    "string": "Strings and counters", "bitmap": "Bitmaps", "hash": "Hashes", "list": "Lists", "set": "Sets",
    "sorted-set": "Sorted sets", "stream": "Streams", "geo": "Geospatial", "hyperloglog": "HyperLogLog",
    "generic": "Keys", "pubsub": "Pub/sub", "transactions": "Transactions",
    "scripting": "Scripts and functions", "connection": "Connection", "server": "Server", "cluster": "Cluster",
    "array": "Arrays", "module": "Vector sets",
}  # fmt: skip
"""The section title for each of Redis's command groups, in page order."""


def main():
    """Writes or checks the page. Returns 1 if commands.txt has errors, or if `--check` finds the page out of
    date.
    """
    options = parse_arguments()
    with DurableRedis(options.redis or reference_redis()) as redis:
        redis_commands = {name: entry for name, entry in query_commands(redis.addresses[0]).items() if introduced_in(entry) <= REDIS_VERSION}
    if REDIS_VERSION not in map(introduced_in, redis_commands.values()):
        sys.exit("this Redis is older than 8.8: specify a newer one with --redis")
    with GyreCluster(options.binary, nodes=1) as gyre:
        gyre_commands = query_commands(gyre.addresses[0])
    notes, errors = read_notes(redis_commands, gyre_commands)
    for name, entry in redis_commands.items():
        note = notes.get(name, "")
        if name not in gyre_commands and not note:
            errors.append(f"{name} is not supported: add a note with the reason")
        elif name in gyre_commands:
            missing_options = options_of(entry) - options_of(gyre_commands[name])
            undocumented_options = [option for option in sorted(missing_options) if f"`{option}`" not in note]
            errors += [f"{name} does not support {option}: mention that in its note" for option in undocumented_options]
    if errors:
        print(*(f"{os.path.relpath(NOTES_PATH, ROOT)}: {error}" for error in errors), sep="\n")
        return 1
    text = render(redis_commands, gyre_commands, notes)
    if options.check:
        with open(PAGE_PATH) as file:
            is_up_to_date = file.read() == text
        print(f"{os.path.relpath(PAGE_PATH, ROOT)} " + ("is up to date" if is_up_to_date else "is out of date: run compat/commands.py"))
        return 0 if is_up_to_date else 1
    with open(PAGE_PATH, "w") as file:
        file.write(text)
    return 0


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to query (default: %(default)s)")
    parser.add_argument("--redis", help="redis-server 8.8 to query (default: from scripts/newer-references.sh)")
    parser.add_argument("--check", action="store_true", help="only check that the page is up to date")
    return parser.parse_args()


def reference_redis():
    """Returns the path of the redis-server 8.8 that scripts/newer-references.sh installs. If that script
    installs nothing, falls back to the `redis-server` on the PATH.
    """
    script = os.path.join(ROOT, "scripts", "newer-references.sh")
    paths = subprocess.run([script], stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    return next((path for path in paths if path.endswith("redis-server")), "redis-server")


def query_commands(address):
    """Returns a server's `COMMAND DOCS` entries by command name, and adds the `flags` from `COMMAND` to them.

    A command that has subcommands, such as `CLIENT`, is replaced by one entry per subcommand, with a name
    such as `client|kill`.
    """
    with Resp(address) as server:
        docs, infos = to_dict(server.call("COMMAND", "DOCS")), server.call("COMMAND")
    flags = {info[0]: info[2] for info in infos}
    commands = {}
    for name, entry in docs.items():
        entry = to_dict(entry)
        subcommands = {full_name: to_dict(command_entry) for full_name, command_entry in to_dict(entry.get(b"subcommands", [])).items()}
        for full_name, command_entry in (subcommands or {name: entry}).items():
            commands[full_name.decode().lower()] = {**command_entry, b"flags": flags.get(full_name, [])}
    return commands


def to_dict(flat_list):
    """Converts a flat list of keys and values to a dict."""
    return dict(zip(flat_list[::2], flat_list[1::2]))


def options_of(entry):
    """Returns the keywords, such as `NX`, that the command described by `entry` accepts. Symbols, such as the
    `*` of XADD, are left out.
    """
    tokens, arguments = set(), list(entry.get(b"arguments", []))
    while arguments:
        argument = to_dict(arguments.pop())
        tokens |= {argument[b"token"].decode()} if b"token" in argument else set()
        arguments += argument.get(b"arguments", [])
    return {option for option in tokens if option[:1].isalpha()}


def introduced_in(entry):
    """Returns the Redis version that introduced a command, such as `(7, 2)`."""
    return tuple(int(part) for part in entry[b"since"].split(b".")[:2])


def read_notes(redis_commands, gyre_commands):
    """Returns the notes by command name, and a list of the errors in commands.txt."""
    notes, errors, group_notes = {}, [], []
    for section, pattern, note in read_lines():
        # `@name` matches the unsupported commands that belong to the command group `name` or have the flag
        # `name`. Its note applies only to those commands that have no note of their own.
        if pattern.startswith("@"):
            group_notes.append((pattern[1:], note))
            continue
        names = fnmatch.filter(redis_commands, pattern)
        if not names:
            errors.append(f"no Redis command matches {pattern}")
        for name in names:
            is_missing = name not in gyre_commands
            # A pattern such as `module|*` does not apply to a `HELP` subcommand that Gyre supports.
            if name.endswith("|help") and "*" in pattern and not is_missing:
                continue
            if name in notes:
                errors.append(f"{name} is listed twice")
            elif is_missing != (section == MISSING):
                errors.append(f"{name} is {'unsupported' if is_missing else 'supported'}, but is listed under [{section}]")
            else:
                notes[name] = note
    for group, note in group_notes:
        group_commands = [name for name, entry in redis_commands.items() if is_in_group(group, entry)]
        group_commands = [name for name in group_commands if name not in gyre_commands and name not in notes]
        notes.update(dict.fromkeys(group_commands, note))
        if not group_commands:
            errors.append(f"@{group} matches no unsupported command")
    return notes, errors


def read_lines():
    """Yields `(section, name, note)` for each command name or name pattern in commands.txt."""
    section = None
    with open(NOTES_PATH) as file:
        for line in file.read().splitlines():
            if line in (f"[{MISSING}]", f"[{DIFFERENT}]"):
                section = line[1:-1]
            elif line and not line.startswith("#"):
                names, _, note = line.partition(": ")
                yield from ((section, name, note) for name in names.split())


def is_in_group(group, entry):
    """Whether the command that `entry` describes belongs to the group `group`, or has a flag of that name."""
    return group.encode() == entry[b"group"] or group in entry[b"flags"]


def render(redis_commands, gyre_commands, notes):
    """Returns the page as Markdown."""
    untitled_groups = {entry[b"group"].decode() for entry in redis_commands.values()} - GROUP_TITLES.keys()
    if untitled_groups:
        raise ValueError(f"groups without a title: {untitled_groups}")
    unsupported_names = [name for name in redis_commands if name not in gyre_commands]
    summary = (
        f"Redis 8.8 has {len(redis_commands)} commands, counting each subcommand separately. "
        f"Gyre supports {len(redis_commands) - len(unsupported_names)} of them, "
        f"with all options unless noted here. The other {len(unsupported_names)} are listed with the reason for their omission. "
        "[Commands](commands.md) describes the differences that apply to all commands, and Gyre's own commands. This page is "
        "generated by `compat/commands.py`, which queries both servers."
    )
    lines = ["# Redis compatibility", "", *textwrap.wrap(summary, 120, break_on_hyphens=False)]
    for group, title in GROUP_TITLES.items():
        names = sorted(name for name, entry in redis_commands.items() if entry[b"group"].decode() == group)
        lines += ["", f"## {title}", "", *render_section(names, gyre_commands, notes)]
    return "\n".join(lines) + "\n"


def render_section(names, gyre_commands, notes):
    """Returns the lines for one group: a sentence that lists the commands without notes, and a table of the
    commands with notes.
    """
    names_without_notes = [name for name in names if name in gyre_commands and name not in notes]
    rows = {}
    for name in names:
        if name in notes:
            rows.setdefault((name not in gyre_commands, notes[name]), []).append(name)
    lines = [f"Same as in Redis: {format_names(names_without_notes)}."] if names_without_notes else []
    if rows:
        lines += [""] if names_without_notes else []
        lines += ["| command | supported | notes |", "|---|---|---|"]
        lines += [render_row(is_missing, note, row_names) for (is_missing, note), row_names in sorted(rows.items(), key=lambda r: r[0][0])]
    return lines


def render_row(is_missing, note, names):
    """Formats one table row."""
    return f"| {format_names(names)} | {'no' if is_missing else 'yes'} | {note} |"


def format_names(names):
    """Formats command names as users type them, such as `CLIENT KILL`."""
    return ", ".join(f"`{name.replace('|', ' ').upper()}`" for name in names)


if __name__ == "__main__":
    sys.exit(main())
