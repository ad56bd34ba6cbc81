"""Makes the API server processes of one vLLM instance behave like a single server.

``roles.api_server`` sets up each process, and starts its features with a ``context``. ``relaying`` forwards an abort or a
Responses API lookup to the process that has the request. ``shutdown`` keeps vLLM running after SIGTERM while routers need it.
``rendering`` tokenizes requests for routers, and ``response_names`` tells which weights have produced a response.
"""
