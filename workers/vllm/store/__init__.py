"""The connector's use of the KV store, a sidecar pool that outlives the engine. Read ``planner`` first.

The ranks on a host share one pool, as :mod:`kvferry.workers.session.sharing` describes. The terms are:

- A *unit* is the fewest tokens that fill whole blocks in every KV cache group, and a *boundary* is a position counted in units.
- A prompt's *chain* is its full-attention blocks. A *tail* is the sliding window or recurrent state at a boundary.
- To *seal* a block is to mark it as completely written, so that lookups find it.
- An *index* makes the calls to one pool. The planner sends it *orders*, and receives *answers*.

In the scheduler process, ``scheduler`` reads vLLM's requests, ``planner`` decides what to read and write, and ``index`` calls the
pools. In each rank, ``worker`` has ``rank`` copy its part of the blocks. ``chains`` derives the blocks' keys, ``tails`` chooses
which tails to store, and ``blocks`` keeps vLLM from reusing blocks.
``vllm_events`` reports stored blocks as KV events.
"""
