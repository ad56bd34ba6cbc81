"""The code of the child processes: a kvferry ``rank``, a ``sidecar`` and a ``nixl_rank``. ``meter`` counts their work.

With ``--baseline``, this checkout commands another checkout's copy of this package. So its messages hold only enums, built-in
types and its own types.

Read ``rank.py`` first.
"""
