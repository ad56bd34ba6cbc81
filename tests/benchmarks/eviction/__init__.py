"""The eviction policy benchmark, which replays request traces.

Read ``command.py`` first.
"""
