"""Resumes streams on SGLang. ``server`` runs in the API server, where ``results`` records and replays a request's outputs.

``proof`` and ``settings`` describe and check its computation there, with the reports of the schedulers, in which
``compat.resume`` gives it its earlier output. ``offers`` asks them for the KV of a moving request. ``aliases`` keeps its ID.
"""
