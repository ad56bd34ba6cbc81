"""The placement directory benchmark.

Read ``command.py`` first.
"""
