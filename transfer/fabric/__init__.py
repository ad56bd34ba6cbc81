"""Reads and interprets the counters and settings of NICs and TCP connections."""
