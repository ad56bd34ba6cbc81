"""The half of the hand-off engine that runs in an engine's ranks. vLLM, SGLang and ``Client`` share it.

The sidecar's half is :mod:`kvferry.transfer.exchange`. Read ``engine`` first; ``docs/design/handoffs.md`` follows one hand-off
through both halves.

A prefill rank makes an *offer* of a prompt's KV, and *promises* blocks once it can supply them without another prefill step. A
decode rank, the *reader*, runs a *load* from its *sources*. It *watches* for promises, and then gives *credit*: room for some of
the blocks, which a *fill* message asks its sidecar to receive. A GPU's KV is *staged*: downloaded to and uploaded from *slots* of
the sidecar's shared memory, the *arena*, in *segments* of many blocks.

An adapter calls the ``sender`` and ``receiver`` of an ``engine``, which post messages over a ``link`` to the sidecar. Only
``memory`` knows where the KV lives. ``credits`` divides a load into segments, ``routes`` maps decode ranks to prefill ranks, and
``packing`` serves caches that do not line up block by block. ``direct`` adds the paths from device to device.
"""
