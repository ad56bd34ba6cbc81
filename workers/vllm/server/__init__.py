"""Makes the API server processes of one vLLM instance behave like a single server.

Read ``middleware`` first, which sets up each process and starts its features through ``hooks``. ``relaying`` forwards an abort or
a Responses API lookup to the process that has the request. ``shutdown`` keeps vLLM running after SIGTERM while routers need it.
``rendering`` tokenizes requests for routers.
"""
