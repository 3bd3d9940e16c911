"""Aggregates benchmark results, and renders them as tables and an SVG chart."""

from html import escape
from statistics import median

from .systems import REFERENCES

FIELDS = ("rps", "p50_ms", "p99_ms", "cpu_seconds_per_million", "context_switches_per_million")
COLORS = ("#8a8f98", "#555a63", "#2f6fb3", "#d9822b", "#5a9e6f", "#9a5fb4", "#b8484d", "#3aa6a6")


def summarize(rounds, systems, cases):
    """Returns one entry for each system and case. A case is a pair of a test and a pipeline depth.

    `rounds` holds the results of all runs. An entry has the medians of those results, and a "ratio": the
    system's throughput divided by that of the faster of the two reference servers, Redis and Valkey.
    """
    summary = []
    for test, pipeline in cases:
        entries = []
        for system in systems:
            runs = [r for r in rounds if (r["system"], r["test"], r["pipeline"]) == (system, test, pipeline)]
            if not runs:
                continue
            entry = {"system": system, "test": test, "pipeline": pipeline, "rounds": len(runs)}
            entry |= {field: median(run[field] for run in runs) for field in FIELDS}
            entry |= {"rps_min": min(r["rps"] for r in runs), "rps_max": max(r["rps"] for r in runs)}
            entries.append(entry)
        reference = max((entry["rps"] for entry in entries if entry["system"] in REFERENCES), default=None)
        summary += [entry | {"ratio": reference and entry["rps"] / reference} for entry in entries]
    return summary


def table(summary, titles, peaks):
    """Formats the summary as a plain-text table.

    `titles` maps each system to its display name, and `peaks` maps it to its peak memory use in bytes.
    """
    head = [
        "test", "pipeline", "system", "op/s", "min–max op/s", "ratio to Redis/Valkey", "p50 ms", "p99 ms",
        "CPU s per 1M ops", "context switches per 1M ops",
    ]  # fmt: skip
    rows = [head]
    for entry in summary:
        ratio = "" if entry["ratio"] is None else f"{entry['ratio']:.2f}"
        rows.append([
            entry["test"].upper(), str(entry["pipeline"]), titles[entry["system"]], f"{entry['rps']:,.0f}",
            f"{entry['rps_min']:,.0f}–{entry['rps_max']:,.0f}", ratio, f"{entry['p50_ms']:.3f}",
            f"{entry['p99_ms']:.3f}", f"{entry['cpu_seconds_per_million']:.1f}",
            f"{entry['context_switches_per_million']:,.0f}",
        ])  # fmt: skip
    widths = [max(len(row[column]) for row in rows) for column in range(len(head))]
    left_aligned = {0, 2}
    lines = [
        "  ".join(cell.ljust(w) if i in left_aligned else cell.rjust(w) for i, (cell, w) in enumerate(zip(row, widths)))
        for row in rows
    ]
    lines.insert(1, "  ".join("-" * width for width in widths))
    lines.append("")
    lines += [f"peak memory of {titles[name]}: {peak / 2**20:,.0f} MiB" for name, peak in peaks.items()]
    return "\n".join(line.rstrip() for line in lines)


def medians(runs):
    """Returns the median of each metric over `runs`."""
    return {name: median(run[name] for run in runs) for name in runs[0]}


def markdown(rows):
    """Formats `rows`, which are dicts with the same keys, as a Markdown table."""
    def cell(value):
        return value if isinstance(value, str) else f"{value:,}" if isinstance(value, int) else f"{value:.2f}"

    lines = ["| " + " | ".join(map(cell, row)) + " |" for row in (rows[0], *map(dict.values, rows))]
    return "\n".join([lines[0], "|" + "---|" * len(rows[0]), *lines[1:], ""])


def chart(summary, titles, subtitle):
    """Renders throughput by case and system as an SVG bar chart.

    Each bar, except those of Redis and Valkey, is labeled with the ratio that `summarize` has computed.
    """
    cases = list(dict.fromkeys((entry["test"], entry["pipeline"]) for entry in summary))
    systems = list(dict.fromkeys(entry["system"] for entry in summary))
    panels = list(dict.fromkeys(pipeline for _, pipeline in cases))
    bar, gap, left, height, panel_height = 34, 26, 80, 200, 280
    group = bar * len(systems) + gap
    tests = list(dict.fromkeys(test for test, _ in cases))
    width = max(left + group * len(tests) + 20, 560)
    top = 64 + 18 * len(systems)
    parts = [svg_text(12, 24, "redis-benchmark: operations per second", 15, "bold"), svg_text(12, 42, subtitle, 11)]
    for index, system in enumerate(systems):
        y = 58 + 18 * index
        parts.append(f'<rect x="12" y="{y}" width="12" height="12" fill="{COLORS[index % len(COLORS)]}"/>')
        parts.append(svg_text(30, y + 10, titles[system], 12))
    for number, pipeline in enumerate(panels):
        base = top + panel_height * number + height + 40
        entries = [entry for entry in summary if entry["pipeline"] == pipeline]
        highest = max(entry["rps"] for entry in entries)
        parts.append(svg_text(12, base - height - 14, f"pipeline depth {pipeline}", 13, "bold"))
        for step in range(5):
            y = base - height * step / 4
            parts.append(f'<path d="M{left - 6} {y:.1f}H{width - 14}" stroke="#ddd"/>')
            parts.append(svg_text(left - 10, y + 4, f"{highest * step / 4 / 1000:.0f} k", 11, anchor="end"))
        for entry in entries:
            test_index, index = tests.index(entry["test"]), systems.index(entry["system"])
            bar_height = height * entry["rps"] / highest
            x = left + group * test_index + bar * index
            color = COLORS[index % len(COLORS)]
            box = f'x="{x}" y="{base - bar_height:.1f}" width="{bar - 4}" height="{bar_height:.1f}"'
            parts.append(f'<rect {box} fill="{color}"/>')
            if entry["ratio"] is not None and entry["system"] not in REFERENCES:
                parts.append(svg_text(x + bar / 2 - 2, base - bar_height - 4, f"{entry['ratio']:.2f}", 11, anchor="middle"))
        for test_index, test in enumerate(tests):
            parts.append(svg_text(left + group * test_index, base + 16, test.upper(), 12))
    total_height = top + panel_height * len(panels) + 10
    frame = f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{total_height}" font-family="sans-serif">'
    return "\n".join([frame, f'<rect width="{width}" height="{total_height}" fill="white"/>', *parts, "</svg>", ""])


def svg_text(x, y, content, size, weight="normal", anchor="start"):
    """Returns an SVG text element."""
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(content)}</text>'
