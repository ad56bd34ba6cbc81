"""The reverse proxy that the backends for vLLM and SGLang share. Read ``relay`` first, and then ``request`` and ``attempt``.

A *call* is the client's request, and a *batch* is one or more whole server-sent events. Ordinary tokens *bypass* the state
machine: ``stream`` forwards them from socket to socket, or ``native`` *lends* both sockets to a thread of the native core until
the router *recalls* them. A *monitor* watches one instance, and a *mirror* is the router's copy of its prefix cache.

- Instances: ``backend``, ``monitor``, ``client``, ``http`` and ``adapters``.
- Bodies and events: ``usage``, ``openings``, ``endings`` and ``keep_alive``.
- Cached prefixes: ``prefixes``, ``mirrors``, ``kv_events``, ``rank_events``, ``ranks``, ``miss_tracking`` and ``miss_sharing``.
- Continuing on another instance: ``recording``, which ``resume`` and ``failover`` implement.
"""
