"""The simulated hardware: engines, caches and links. It knows nothing about routing.

The model has continuous batching, chunked prefill, prefix caches, stores and shared links. It leaves out:

- pipeline parallelism, a drafter's memory, and mixed kinds of GPU;
- the API server's time per prompt token, about 4 µs;
- stores on decode instances without ``--gpus``, disk and object tiers, prefetch, and replication;
- failures, link probes, traffic priorities, packet loss and other traffic;
- the router's own time, its errors in estimating prompt lengths, and the delay of KV events.

Read ``spec.py`` first for the inputs, and then ``cluster.py``.
"""
