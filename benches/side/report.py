"""Aggregates benchmark results, and renders them as tables and SVG charts."""

from html import escape
from statistics import median

from .systems import REFERENCE_SYSTEMS

METRICS = ("rps", "p50_ms", "p99_ms", "cpu_seconds_per_million", "context_switches_per_million")
COLORS = ("#8a8f98", "#555a63", "#2f6fb3", "#d9822b", "#5a9e6f", "#9a5fb4", "#b8484d", "#3aa6a6")


def summarize(all_runs, systems, cases):
    """Returns one entry for each system and case. A case is a pair of a test and a pipeline depth.

    `all_runs` holds the result of every run. An entry has the medians over the runs of its system and case,
    and a "ratio": the system's throughput divided by that of the faster of the two reference servers, Redis
    and Valkey. The ratio is None if neither of those servers has run the case.
    """
    summary = []
    for test, pipeline in cases:
        entries = []
        for system in systems:
            runs = [run for run in all_runs if (run["system"], run["test"], run["pipeline"]) == (system, test, pipeline)]
            if not runs:
                continue
            entry = {"system": system, "test": test, "pipeline": pipeline, "rounds": len(runs)}
            entry |= {metric: median(run[metric] for run in runs) for metric in METRICS}
            entry |= {"rps_min": min(run["rps"] for run in runs), "rps_max": max(run["rps"] for run in runs)}
            entries.append(entry)
        reference_rps = max((entry["rps"] for entry in entries if entry["system"] in REFERENCE_SYSTEMS), default=None)
        summary += [entry | {"ratio": reference_rps and entry["rps"] / reference_rps} for entry in entries]
    return summary


def text_table(summary, titles, peak_memory):
    """Formats the summary as a plain-text table.

    `titles` maps each system to its display name, and `peak_memory` maps it to its peak memory use in bytes.
    """
    header = [
        "test", "pipeline", "system", "op/s", "min–max op/s", "ratio to Redis/Valkey", "p50 ms", "p99 ms",
        "CPU s per 1M ops", "context switches per 1M ops",
    ]  # fmt: skip
    rows = [header]
    for entry in summary:
        ratio = "" if entry["ratio"] is None else f"{entry['ratio']:.2f}"
        rows.append([
            entry["test"].upper(), str(entry["pipeline"]), titles[entry["system"]], f"{entry['rps']:,.0f}",
            f"{entry['rps_min']:,.0f}–{entry['rps_max']:,.0f}", ratio, f"{entry['p50_ms']:.3f}",
            f"{entry['p99_ms']:.3f}", f"{entry['cpu_seconds_per_million']:.1f}",
            f"{entry['context_switches_per_million']:,.0f}",
        ])  # fmt: skip
    widths = [max(len(row[column]) for row in rows) for column in range(len(header))]
    left_aligned_columns = {0, 2}
    lines = [
        "  ".join(cell.ljust(w) if i in left_aligned_columns else cell.rjust(w) for i, (cell, w) in enumerate(zip(row, widths)))
        for row in rows
    ]
    lines.insert(1, "  ".join("-" * width for width in widths))
    lines.append("")
    lines += [f"peak memory of {titles[name]}: {peak / 2**20:,.0f} MiB" for name, peak in peak_memory.items()]
    return "\n".join(line.rstrip() for line in lines)


def medians(runs):
    """Returns the median of each metric over `runs`."""
    return {name: median(run[name] for run in runs) for name in runs[0]}


def markdown_table(rows):
    """Formats `rows`, which are dicts with the same keys, as a Markdown table."""
    def format_cell(value):
        return value if isinstance(value, str) else f"{value:,}" if isinstance(value, int) else f"{value:.2f}"

    lines = ["| " + " | ".join(map(format_cell, row)) + " |" for row in (rows[0], *map(dict.values, rows))]
    return "\n".join([lines[0], "|" + "---|" * len(rows[0]), *lines[1:], ""])


def svg_chart(summary, titles, subtitle):
    """Renders throughput by case and system as an SVG bar chart.

    The chart has one panel for each pipeline depth. A panel has a group of bars for each test, with one bar
    for each system. Each bar, except those of Redis and Valkey, is labeled with the ratio that `summarize`
    has computed.
    """
    cases = list(dict.fromkeys((entry["test"], entry["pipeline"]) for entry in summary))
    systems = list(dict.fromkeys(entry["system"] for entry in summary))
    pipelines = list(dict.fromkeys(pipeline for _, pipeline in cases))
    bar_width, group_gap, left_margin, plot_height, panel_height = 34, 26, 80, 200, 280
    group_width = bar_width * len(systems) + group_gap
    tests = list(dict.fromkeys(test for test, _ in cases))
    width = max(left_margin + group_width * len(tests) + 20, 560)
    legend_bottom = 64 + 18 * len(systems)
    parts = [svg_text(12, 24, "redis-benchmark: operations per second", 15, "bold"), svg_text(12, 42, subtitle, 11)]
    parts += svg_legend([titles[system] for system in systems])
    for panel_index, pipeline in enumerate(pipelines):
        x_axis_y = legend_bottom + panel_height * panel_index + plot_height + 40
        entries = [entry for entry in summary if entry["pipeline"] == pipeline]
        rps_max = max(entry["rps"] for entry in entries)
        parts.append(svg_text(12, x_axis_y - plot_height - 14, f"pipeline depth {pipeline}", 13, "bold"))
        for gridline in range(5):
            y = x_axis_y - plot_height * gridline / 4
            parts.append(f'<path d="M{left_margin - 6} {y:.1f}H{width - 14}" stroke="#ddd"/>')
            parts.append(svg_text(left_margin - 10, y + 4, f"{rps_max * gridline / 4 / 1000:.0f} k", 11, anchor="end"))
        for entry in entries:
            test_index, system_index = tests.index(entry["test"]), systems.index(entry["system"])
            bar_height = plot_height * entry["rps"] / rps_max
            x = left_margin + group_width * test_index + bar_width * system_index
            color = COLORS[system_index % len(COLORS)]
            geometry = f'x="{x}" y="{x_axis_y - bar_height:.1f}" width="{bar_width - 4}" height="{bar_height:.1f}"'
            parts.append(f'<rect {geometry} fill="{color}"/>')
            if entry["ratio"] is not None and entry["system"] not in REFERENCE_SYSTEMS:
                parts.append(svg_text(x + bar_width / 2 - 2, x_axis_y - bar_height - 4, f"{entry['ratio']:.2f}", 11, anchor="middle"))
        for test_index, test in enumerate(tests):
            parts.append(svg_text(left_margin + group_width * test_index, x_axis_y + 16, test.upper(), 12))
    return svg_image(parts, width, legend_bottom + panel_height * len(pipelines) + 10)


def applications_chart(rates, titles, subtitle):
    """Renders the throughput of application workloads as an SVG chart, with one column for each pipeline depth.

    `rates` maps a pair of a workload and a depth to a mapping from systems to units per second. `titles` maps the
    systems to their names, in the order of the bars. Each group of bars is scaled to its fastest system.
    """
    workloads, depths = (list(dict.fromkeys(column)) for column in zip(*rates))
    bar_height, bar_width_max, column_width, left_margin = 11, 280, 340, 110
    group_height, top = bar_height * (len(titles) + 1), 92 + 18 * len(titles)
    parts = [svg_text(12, 24, "Thousands of operations per second", 15, "bold"), svg_text(12, 42, subtitle, 11), *svg_legend(titles.values())]
    parts += [svg_text(left_margin + column_width * column, top - 10, f"pipeline depth {depth}", 13, "bold") for column, depth in enumerate(depths)]
    parts += [svg_text(12, top + group_height * (row + 0.5), workload, 12) for row, workload in enumerate(workloads)]
    for (workload, depth), group in rates.items():
        x = left_margin + column_width * depths.index(depth)
        for index, system in enumerate(titles):
            y = top + group_height * workloads.index(workload) + bar_height * index
            width = bar_width_max * group[system] / max(group.values())
            parts.append(f'<rect x="{x}" y="{y}" width="{width:.0f}" height="{bar_height - 1}" fill="{COLORS[index]}"/>')
            parts.append(svg_text(x + width + 4, y + bar_height - 2, f"{group[system] / 1000:.0f}", 10))
    return svg_image(parts, left_margin + column_width * max(len(depths), 2), top + group_height * len(workloads))


def svg_legend(titles):
    """Returns the SVG elements of a legend that gives the titles the first `COLORS`."""
    parts = []
    for index, title in enumerate(titles):
        y = 58 + 18 * index
        parts += [f'<rect x="12" y="{y}" width="12" height="12" fill="{COLORS[index % len(COLORS)]}"/>', svg_text(30, y + 10, title, 12)]
    return parts


def svg_image(parts, width, height):
    """Returns an SVG document with the elements `parts` on a white background."""
    size = f'width="{width}" height="{height}"'
    svg_tag = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif">'
    return "\n".join([svg_tag, f'<rect {size} fill="white"/>', *parts, "</svg>", ""])


def svg_text(x, y, content, size, weight="normal", anchor="start"):
    """Returns an SVG text element."""
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(content)}</text>'
