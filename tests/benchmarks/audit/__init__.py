"""``python -m tests.benchmarks audit``: how reliably the KV audit tells planted faults from rounding, and what it costs.

Read ``command.py`` first.
"""
