"""``kvferry bench handoff``: whole hand-offs from engine to engine, through both sidecars.

- ``config`` and ``command`` are the command, and ``runner`` gives the contenders their turns.
- ``instances`` is kvferry, from this checkout or from a ``baseline``. ``nixl`` is NIXL, and ``raw`` has bare transfers.
- ``drivers`` is the code of their processes, and ``noop`` the verbs provider that moves no payload.
- ``pools`` chooses and verifies blocks.
- ``samples`` are reduced by ``results``, compared by ``ratios``, and printed by ``report``.

It drives the vLLM connector's transfer agent, without vLLM or a model. Each time ends when the decode engine's thread is
notified. *Sequential* starts at its request for finished KV, and *concurrent* when requested KV becomes ready. *Tail* starts
when the last layer is computed, and *notify* when it arrives.

CPU time covers all ranks and sidecars, but an engine thread only while it is in the connector or in NIXL. Those hand-offs run 5
ms apart, so that each finds the threads asleep. *Wake-ups* are the voluntary context switches of all processes. *GIL* is the
CPU time of a sidecar's Python threads outside the native core, and so an upper bound.

Read ``command.py`` first.
"""
