"""Aborts a request by its engine's ID, wherever it is: in the queue of any router, in prefill, or in decode.

``names`` decides which IDs name a request. ``tracker`` finds the open ones, shares each abort with the other routers, and ends
them. ``responses`` has what their clients then get. Each engine's ``abort_route`` serves the call.
"""
