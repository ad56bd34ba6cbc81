"""Hands KV from a vLLM prefill instance to a decode instance. Read ``agent`` first.

A prefill rank *offers* a prompt's KV, and *promises* each block once readers may request it. A decode rank *loads* the KV. A
*hold* is an extra reference on vLLM's blocks, which prevents their reuse while a transfer may access them.

In each rank, ``agent`` connects vLLM to the hand-off engine in :mod:`kvferry.workers.handoff`:

- ``offers`` sends, ``loads`` receives, and ``checksums`` carries vLLM's KV checksums.
- ``device_cache`` stages a GPU's cache through host memory, or opens the direct path that ``device_path`` allows.

In the scheduler:

- ``prefills`` decides which prompts the ranks offer, and builds their responses.
- ``chunks`` plans which blocks each prefill step makes readable, and takes the holds.
- ``step_writes`` and ``overlap`` decide which sends and loads need not wait for the steps in flight.
- ``idle`` slows the empty steps of an engine that only waits for KV.
"""
