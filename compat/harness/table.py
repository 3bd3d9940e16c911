"""Formats the results of compat/run.py as text tables.

One table shows the test cases that the clients share. Each client that runs extra cases gets an additional
table.
"""

from harness import matrix

PASSED, FAILED, NOT_RUN = "✓", "✗", "–"


def render(clients, results):
    """Returns all tables as one string. Each client runs a case once per *entry node*, the node that it
    connects to. A table shows ✓ only if the case has passed with every entry node.
    """
    shared_cases = [case for case in matrix.COMMON_CASES + matrix.STANDALONE_CASES if any(r["case"] == case for r in results)]
    tables = []
    if shared_cases:
        shared_case_clients = [client for client in clients if set(client.cases) & set(shared_cases)]
        tables.append(_render_table(shared_case_clients, shared_cases, results))
    for client in clients:
        extra_cases = [case for case in client.extra_cases if any(r["case"] == case for r in results)]
        if extra_cases:
            tables.append(_render_table([client], extra_cases, results))
    return "\n".join(tables)


def _render_table(clients, cases, results):
    width = max(len(client.name) for client in clients) + 2
    lines = [" " * width + "".join(f"{case}  " for case in cases)]
    for client in clients:
        cells = (_outcome_symbol(client.name, case, results).center(len(case)) + "  " for case in cases)
        lines.append(f"{client.name:{width}}" + "".join(cells))
    return "\n".join(line.rstrip() for line in lines) + "\n"


def _outcome_symbol(client, case, results):
    outcomes = [r["ok"] for r in results if r["client"] == client and r["case"] == case]
    if not outcomes:
        return NOT_RUN
    return PASSED if all(outcomes) else FAILED


def render_failures(results):
    """Lists each failure with its reason and the entry nodes on which it occurred. Failures with the same
    client, case and reason are listed once.
    """
    entry_nodes_by_failure = {}
    for result in results:
        if not result["ok"]:
            failure = (result["client"], result["case"], result["detail"].strip())
            entry_nodes_by_failure.setdefault(failure, []).append(result["entry"])
    return "".join(
        f"{FAILED} {client} {case} [{' '.join(entry_nodes)}]\n    {detail}\n"
        for (client, case, detail), entry_nodes in entry_nodes_by_failure.items()
    )
