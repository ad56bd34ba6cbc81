"""``kvferry bench store``: batch put and get through the Python client, Mooncake Store and Redis.

Read ``command.py`` first.
"""
