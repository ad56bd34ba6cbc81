"""Inspects and changes what sidecars cache. The router serves this code, and the command line can run it without a router."""
