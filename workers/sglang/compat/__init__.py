"""Every import and patch of SGLang.

``needs`` lists the names that each feature uses; check them before importing its modules. ``hooks`` serves the plugin in every
process. In a scheduler process, ``disaggregation`` serves hand-offs, ``storage`` serves HiCache, and ``runtime`` and
``routed_experts`` serve both.
"""
