"""Code shared by the compatibility tests.

It starts server processes, installs packages, formats result tables, and provides a minimal RESP client.
"""
