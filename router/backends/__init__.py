"""Adapters between the request state machine and the protocol of each engine. Read their interface, ``request.backend``, first.

A *backend* finds the instances of one kind of engine, and turns the steps of an attempt into calls to them. ``vllm``, ``sglang``
and ``reference`` build on the reverse proxy in ``proxy``. ``combined`` chooses the backend of each request.
"""
