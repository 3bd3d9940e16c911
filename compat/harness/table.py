"""Formats the results of compat/run.py as text tables.

One table shows the test cases that all clients share. Each client that has cases of its own gets an
additional table.
"""

from harness import matrix

PASSED, FAILED, NOT_RUN = "✓", "✗", "–"


def render(clients, results):
    """Returns all tables as one string. Each client runs a case once per *entry node*, the node that it
    connects to. A table shows ✓ only if the case has passed through every entry node.
    """
    shared = [case for case in matrix.COMMON + matrix.STANDALONE_ONLY if any(r["case"] == case for r in results)]
    parts = []
    if shared:
        rows = [client for client in clients if set(client.cases) & set(shared)]
        parts.append(_grid(rows, shared, results))
    for client in clients:
        own = [case for case in client.own_cases if any(r["case"] == case for r in results)]
        if own:
            parts.append(_grid([client], own, results))
    return "\n".join(parts)


def _grid(clients, cases, results):
    width = max(len(client.name) for client in clients) + 2
    lines = [" " * width + "".join(f"{case}  " for case in cases)]
    for client in clients:
        cells = (_cell(client.name, case, results).center(len(case)) + "  " for case in cases)
        lines.append(f"{client.name:{width}}" + "".join(cells))
    return "\n".join(line.rstrip() for line in lines) + "\n"


def _cell(client, case, results):
    found = [r["ok"] for r in results if r["client"] == client and r["case"] == case]
    if not found:
        return NOT_RUN
    return PASSED if all(found) else FAILED


def failures(results):
    """Lists each failure with its reason and the entry nodes on which it occurred. Failures with the same
    client, case and reason are listed once.
    """
    entries_by_failure = {}
    for result in results:
        if not result["ok"]:
            failure = (result["client"], result["case"], result["detail"].strip())
            entries_by_failure.setdefault(failure, []).append(result["entry"])
    return "".join(
        f"{FAILED} {client} {case} [{' '.join(entries)}]\n    {detail}\n"
        for (client, case, detail), entries in entries_by_failure.items()
    )
