"""Modules shared by benches/side_by_side.py and the other benchmarks."""
