"""The code of the child processes: a kvferry ``rank``, a ``sidecar`` and a ``nixl_rank``. ``meter`` counts their work.

``concurrent`` is a rank with many hand-offs in flight.

With ``--baseline``, this package also runs on top of another checkout of kvferry. So it imports kvferry only by released names,
and its messages hold only enums, built-in types and its own types.

Read ``rank.py`` first.
"""
