"""Simulates rollouts: real routers and the real resume code, over fleets whose instances differ, change and fail.

``plan`` draws a run from a seed, and ``world`` runs it with ``routers``, ``clients`` and ``operators``. An ``instance`` has a
``scheduler`` and API servers (``server``, with ``vllm`` or ``sglang``, and ``adapter``), which routers reach over ``network``.
A ``trainer`` updates the instances through their ``control``.
The routers share a ``directory``. ``history`` records what really happened, and ``oracle`` and ``checks`` judge it.
"""
