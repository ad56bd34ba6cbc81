"""Concurrent hand-offs of mixed sizes over shaped links between network namespaces.

- ``runner`` measures each contender on each link, and ``report`` prints the results.
- ``network`` builds a link from ``namespaces`` and a ``delay`` line. ``calibration`` measures it with bare sockets.
- ``workload`` has the hand-offs, and scores them against the best possible order.
- ``fleet`` starts a contender's processes. ``libraries`` has the ranks that use NIXL or Mooncake.

Read ``runner.py`` first.
"""
