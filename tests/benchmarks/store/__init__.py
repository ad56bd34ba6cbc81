"""``python -m tests.benchmarks store``: batch put and get through the Python client, Mooncake Store and Redis.

Read ``command.py`` first. With ``--paths``, ``prefixes.py`` reads prefixes from a second sidecar instead.
"""
