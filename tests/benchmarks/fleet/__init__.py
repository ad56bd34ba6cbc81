"""The cost of a large fleet to one router and to Redis.

Read ``command.py`` first.
"""
