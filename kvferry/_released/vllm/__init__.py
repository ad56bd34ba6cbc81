"""Released extras that the main path does not need. ``extras.py`` loads them on first use.

``shards`` implements ``max_tp_size``, ``endpoint`` the ``listen`` setting, and ``split_scheduler`` and ``split_worker`` split
prefill.
"""
