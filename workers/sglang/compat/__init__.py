"""Contains all of kvferry's imports of SGLang, and its patches of SGLang's schedulers.

The package ``features`` declares the names of SGLang that each module uses. They must be checked before it is imported.

``hooks`` has the patches of SGLang's start-up, and ``subscriptions`` orders the patches of a method that several modules need.
``runtime``, ``steps`` and ``routed_experts`` are shared by several features. The other modules each support one:

- KV hand-offs from prefill to decode: ``disaggregation`` and ``early_sends``.
- HiCache storage: ``storage``.
- Request migration and failover: ``resume``, ``reports``, ``moves``, ``admission`` and ``chat_streams``.
- Reporting the prefix cache and a request's tokens to routers: ``cache_feed`` and ``rendering``.
- Checking served KV against recomputed KV: ``audit``, ``audit_copies`` and ``audit_holds``.
"""
