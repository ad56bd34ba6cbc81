"""Hands KV off between ranks whose caches do not line up block by block.

The sidecars can map layers and heads between ranks only if their blocks cover the same tokens. That is not enough with context
parallelism, which distributes a prompt's blocks among ranks, with pipeline stages that hold different layers of each KV cache
group, and with states or draft layers that are sharded unlike the rest. The decode rank then lists the slices of KV, called
*pieces*, that it needs from each prefill rank, and both *pack* those into their staging slots in the same order. To the sidecars
this is an ordinary hand-off of slots.

- ``cache.pieces`` decides which prefill rank sends what, and finds the rows of a piece in a rank's cache. Read it first.
- ``packer`` places them in slots with :mod:`kvferry.workers.handoff.packing`, and builds device copies and *credits*. A credit is
  a batch of receive slots, with the requests that make prefill ranks fill them.
"""
