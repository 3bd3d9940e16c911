"""Modules shared by the benchmarks in benches/. The package is named after the main one, side_by_side.py."""
