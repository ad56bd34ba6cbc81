"""The connector's core in each kind of vLLM's processes.

``scheduler`` and ``worker`` run the core's work for each of vLLM's hooks, and pass the event on to the features. ``stats``
exports their counters. ``api_server`` starts the features of an API server.
"""
