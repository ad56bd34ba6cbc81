"""The connector's counters."""
