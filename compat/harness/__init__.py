"""Code shared by the compatibility tests: server processes, a minimal RESP client, package installation and result tables."""
