"""Contains all of kvferry's imports of SGLang, and its patches of SGLang's schedulers.

Start with ``needs``, which lists the SGLang classes, functions and attributes that each feature uses. Check that they exist
before importing that feature's modules.

``hooks`` has the plugin hooks for every SGLang process. ``runtime``, ``steps`` and ``routed_experts`` are shared by several
features. The other modules each support one feature:

- KV hand-offs from prefill to decode: ``disaggregation`` and ``early_sends``.
- HiCache storage: ``storage``.
- Request migration and failover: ``resume``, ``reports``, ``moves``, ``admission`` and ``chat_streams``.
- Reporting the prefix cache and a request's tokens to routers: ``cache_feed`` and ``rendering``.
- Checking served KV against recomputed KV: ``audit``, ``audit_copies`` and ``audit_holds``.
"""
