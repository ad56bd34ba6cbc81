"""Brings a model's instances to a wanted version of its weights and keeps them there, for vLLM and SGLang alike.

An operator's call becomes an *order*. ``orders`` shares it between routers and instances, and keeps requests from the instances
that lack it. ``updater`` applies it, both for that call and to instances that start or fail later, through the ``calls`` that
each engine implements. ``leases`` lets one router at a time do so, and ``plan`` has the decisions.
"""
