"""Divides the vLLM instances of role ``both`` between prefill and decode as the load changes.

A *pool* is the compatible instances of one model. ``needs`` measures how many instances each phase of its load takes. From that,
``roster`` gives each instance a *duty*, and ``advice`` tells which split would suit fixed roles. ``obstacles`` finds the
instances that cannot hand off. ``preferences`` applies the duties to a request, and ``moves`` to running streams. ``pools``
ties these together for the scheduler.
"""
