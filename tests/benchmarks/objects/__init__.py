"""The object tier benchmark.

Read ``command.py`` first.
"""
