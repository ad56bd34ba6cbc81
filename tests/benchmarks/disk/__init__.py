"""The disk tier benchmark.

Read ``command.py`` first.
"""
