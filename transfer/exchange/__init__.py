"""Matches decode ranks' requests for KV with the prompts that prefill ranks have computed, and starts the transfers.

This package runs in the sidecar. The code that runs in the engine's ranks is :mod:`kvferry.workers.handoff`. Read ``messages``,
then ``receiving`` for the decode side, and ``serving.matching`` and ``serving.deliveries`` for the prefill side.

An *offer* is a prompt's KV on one prefill rank, the *source*. A *reader* is a decode rank that requests it. Blocks are *promised*
once the source can supply them without another prefill step, and a *watch* is a reader's request to be told of such blocks. A
*grant* lets sources write some of a reader's blocks. A *fill* is one receive operation, in which the reader's sidecar opens a
grant and requests KV for it, and a *push* is one transfer into that grant. A *packed* request lists *pieces*, which are some
heads of a layer, instead of whole blocks. A *direct path* goes from GPU to GPU, and a *probe* verifies one by requesting a known
test pattern.

``messages`` defines what ranks and sidecars send each other over a ``channel``, which a sidecar's ``loop`` reads ahead of its
other work.

Each side has a state machine without I/O: ``offers`` matches requests with a prefill rank's offers, after ``reading`` has located
the requested pages and ``sources`` has chosen how to read them. ``fills`` decides the outcome of a fill. The ``driver`` runs both
sides under the lock in ``serial``, on whichever thread delivers an event. ``direct`` has the rules of the direct paths, and
``loans`` replaces kvferry's own transfers when the decode rank reads by NIXL. ``serving`` has the parts of ``offers``. ``turns``
orders the hand-offs that compete for a link, whose speed ``rates`` estimates. ``unfinished`` remembers those that wait, so that
their KV is freed if the reader is lost.
"""
