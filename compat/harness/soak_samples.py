"""The measurements of soak.py: their collection, their check and their plot."""

import contextlib
import os
import pathlib
import statistics
import time

from side.report import svg_image, svg_text

RESIDENT, DISK, FILES, LATENCY = "resident memory (MiB)", "disk usage (MiB)", "open files", "p99 of a pipeline (ms)"
# A series is flat if its median in the last quarter is at most this multiple of its median in the third quarter.
GROWTH_MAX = {RESIDENT: 1.1, DISK: 1.2, FILES: 1.2, LATENCY: 1.5}
FAILED_SHARE_MAX = 0.1
PLOT_WIDTH, PLOT_HEIGHT, MARGIN = 640, 110, 50


class Samples:
    """Time series of the latency, and of the largest resource usage of any node."""

    def __init__(self, cluster):
        self.cluster, self.start, self.series = cluster, time.monotonic(), {name: [] for name in GROWTH_MAX}
        self.latencies, self.pipeline_count, self.failed_count = [], 0, 0

    def minute(self):
        """The time since the start."""
        return (time.monotonic() - self.start) / 60

    def record_pipeline(self, seconds, is_done):
        """Counts one pipeline of the application workloads."""
        self.latencies.append(1000 * seconds)
        self.pipeline_count += 1
        self.failed_count += not is_done

    def take(self):
        """Adds a point to each series."""
        usage = []
        for index, process in enumerate(self.cluster.processes):
            # A node may be down, and a file may be deleted meanwhile.
            with contextlib.suppress(OSError, AttributeError):
                proc = pathlib.Path(f"/proc/{process.child.pid}")
                resident_bytes = int((proc / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
                disk_bytes = sum(path.stat().st_size for path in pathlib.Path(self.cluster.data_dir(index)).rglob("*"))
                usage.append((resident_bytes / 2**20, disk_bytes / 2**20, len(os.listdir(proc / "fd"))))
        for name, values in zip((RESIDENT, DISK, FILES), zip(*usage)):
            self.series[name].append((self.minute(), max(values)))
        latencies, self.latencies = sorted(self.latencies), []
        if latencies:
            self.series[LATENCY].append((self.minute(), latencies[len(latencies) * 99 // 100]))

    def check(self, resident_mib_max):
        """Prints a summary, and asserts that all series are flat and that the memory is bounded."""
        growing = []
        for name, points in self.series.items():
            values = [value for _, value in points]
            quarter = len(values) // 4
            third, last = statistics.median(values[-2 * quarter : -quarter]), statistics.median(values[-quarter:])
            print(f"{name}: median {third:.0f} in the third quarter and {last:.0f} in the last; peak {max(values):.0f}")
            growing += [name] if last > GROWTH_MAX[name] * third else []
        print(f"{self.failed_count} of {self.pipeline_count} pipelines have failed")
        assert not growing, f"not flat: {growing}"
        assert max(value for _, value in self.series[RESIDENT]) <= resident_mib_max, "a node has exceeded its memory bound"
        assert self.failed_count <= FAILED_SHARE_MAX * self.pipeline_count, "too many pipelines have failed"

    def plot(self):
        """Returns an SVG image with one panel for each series. The latency during faults is cut off."""
        parts, minutes = [], self.series[RESIDENT][-1][0]
        for row, (name, points) in enumerate(self.series.items(), 1):
            values, bottom = [value for _, value in points], row * (PLOT_HEIGHT + MARGIN)
            top = 5 * statistics.median(values) if name == LATENCY else max(values)
            line = " ".join(f"{MARGIN + PLOT_WIDTH * at / minutes:.0f},{bottom - PLOT_HEIGHT * min(value / top, 1):.0f}" for at, value in points)
            parts += [
                svg_text(MARGIN, bottom - PLOT_HEIGHT - 10, name, 13, "bold"),
                svg_text(MARGIN - 6, bottom - PLOT_HEIGHT + 4, f"{top:.0f}", 11, anchor="end"),
                svg_text(MARGIN - 6, bottom + 4, "0", 11, anchor="end"),
                svg_text(MARGIN + PLOT_WIDTH, bottom + 14, f"{minutes:.0f} min", 11, anchor="end"),
                f'<path d="M{MARGIN} {bottom - PLOT_HEIGHT}V{bottom}h{PLOT_WIDTH}" fill="none" stroke="#999"/>',
                f'<polyline points="{line}" fill="none" stroke="#26a"/>',
            ]
        return svg_image(parts, PLOT_WIDTH + 2 * MARGIN, bottom + MARGIN)
