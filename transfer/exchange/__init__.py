"""The sidecar's half of the hand-off engine. The ranks' half is :mod:`kvferry.workers.handoff`.

Read ``messages`` and then ``driver``. ``docs/design/handoffs.md`` follows one hand-off through the code.

An *offer* is a prompt's KV on one prefill rank, the *source*. A *reader* is a decode rank that requests it. Blocks are *promised*
once the source can supply them without another prefill step, and a *watch* is a request that reports promises. A *fill* is a
reader's order to open a grant and request KV for it, and a *push* is one transfer into that grant. A *packed* request lists
*pieces* of arrays instead of whole blocks. A *probe* requests the test pattern of a direct path.

``messages`` defines what ranks and sidecars send each other over a ``channel``. ``actions`` gives each request a type, and
``kinds`` has the rules that differ between vLLM and the client.

Each side has a pure state machine: ``offers`` matches requests with a prefill rank's offers, after ``reading`` has located the
requested pages and ``sources`` has chosen how to read them. ``fills`` tracks a decode rank's grants. The ``driver`` executes
their commands, under a ``serial`` lock, on whichever thread brings an event. ``direct`` has the rules of the device-to-device
paths, and ``loans`` stands in for the data plane when the decode rank reads by NIXL.
"""
