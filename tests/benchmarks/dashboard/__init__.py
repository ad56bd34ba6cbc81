"""The cost of the dashboard on a large cluster.

Read ``command.py`` first.
"""
