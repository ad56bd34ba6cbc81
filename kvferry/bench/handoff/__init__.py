"""``kvferry bench handoff``: whole hand-offs from engine to engine, through both sidecars.

- ``config`` and ``command`` are the command, and ``runner`` gives the contenders their turns.
- ``instances`` is kvferry, from this checkout or from a ``baseline``. ``nixl`` is NIXL, and ``raw`` has bare transfers.
- ``drivers`` is the code of their processes, and ``noop`` the verbs provider that moves no payload.
- ``pools`` chooses and verifies blocks.
- ``samples`` are reduced by ``results``, compared by ``ratios``, and printed by ``report``.

Read ``command.py`` first.
"""
