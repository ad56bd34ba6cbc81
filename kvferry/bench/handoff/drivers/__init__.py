"""The code of the child processes: a kvferry ``rank``, a ``sidecar`` and a ``nixl_rank``. ``meter`` counts their work.

``concurrent`` is a rank with many hand-offs in flight.

With ``--baseline``, this checkout commands another checkout's copy of this package. So its messages hold only enums, built-in
types and its own types.

Read ``rank.py`` first.
"""
