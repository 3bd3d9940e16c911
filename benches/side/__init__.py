"""Modules shared by the benchmarks in benches/. Named after the main benchmark, side_by_side.py."""
