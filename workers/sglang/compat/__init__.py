"""Every import of SGLang, and the patches of its schedulers.

Start with ``needs``, which lists the SGLang classes, functions and attributes that each feature uses. Check that they exist
before importing that feature's modules.

- ``hooks`` serves the plugin in every process.
- ``disaggregation`` and ``early_sends`` serve hand-offs, and ``storage`` serves HiCache.
- ``runtime``, ``steps`` and ``routed_experts`` are shared by several features in a scheduler.
- ``resume``, ``reports``, ``moves``, ``admission`` and ``chat_streams`` serve moves and failover.
- ``cache_feed`` and ``rendering`` report the prefix cache and a request's tokens to routers.
- ``audit``, ``audit_copies`` and ``audit_holds`` serve the KV audit.
"""
