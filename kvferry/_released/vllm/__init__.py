"""Features of the vLLM connector that only users and peers of earlier releases need.

Start with ``workers/vllm/extras.py``, which loads the first three of these features on first use:

- ``shards`` implements the setting ``max_tp_size``.
- ``endpoint`` adapts the setting ``listen`` to engines on several hosts.
- ``split_scheduler`` and ``split_worker`` implement *split prefill*, in which the decode instance computes the end of a prompt.
  The *split point* is the number of tokens that the prefill instance computes.
- ``cache_log`` reports the prefix cache to routers that poll for it.
"""
