"""The part of a KV hand-off that runs in an inference engine's ranks. vLLM, SGLang and ``Client`` share it.

The sidecar's part is :mod:`kvferry.transfer.exchange`. Read ``engine`` first; ``docs/design/handoffs.md`` follows one hand-off
through both parts.

A prefill rank makes a prompt's KV available (an *offer*). It announces (*promises*) blocks once it can supply them without
another prefill step.

A decode rank (the *reader*) fetches that KV (a *load*) from one or more prefill ranks (its *sources*). It waits (*watches*) for
blocks to be announced, and reserves room for some of them (*credit*). It then sends a *fill* message, which asks its sidecar to
receive them.

KV on a GPU is *staged*, or copied through buffers (*slots*) in the sidecar's shared memory (the *arena*). It travels in batches
of many blocks (*segments*).

The entry points are ``sender`` and ``receiver``, which talk to the sidecar through ``link``. Only ``memory`` knows where the KV
lives. ``credits`` divides a load into segments, and ``routes`` maps decode ranks to prefill ranks. ``packing`` serves caches that
do not line up block by block, and ``direct`` adds GPU-to-GPU transfers. ``shared_channel`` lets an idle engine's thread read the
sidecar's messages itself.
"""
