"""Concurrent hand-offs of mixed sizes over shaped links between network namespaces.

- ``runner`` measures each contender on each link, and ``report`` prints the results.
- ``network`` builds a link from ``namespaces`` and a ``delay`` line. ``calibration`` measures it with bare sockets.
- ``workload`` has the hand-offs, and scores them against the best possible order.
- ``fleet`` starts a contender's processes. ``libraries`` has the ranks that use NIXL or Mooncake.

*Link filled* is the payload divided by what the link could carry until the last hand-off ended. The only warm-up is one block
from each sender, so round 1 includes the time to adapt. A hand-off's time runs from its request until the engine thread sees
the KV. The best order is shortest remaining time first at the link's full rate, and the *short wait* leaves out the time of the
hand-off's own bytes. The libraries are given the source blocks, so they need no control messages.

Read ``runner.py`` first.
"""
