"""The benchmark of a large store pool: its sidecar's stalls, memory and time per agent turn.

Read ``command.py`` first.
"""
