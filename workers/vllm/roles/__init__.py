"""The connector's core in each of the two roles in which vLLM creates it.

``scheduler`` and ``worker`` run the core's work for each of vLLM's hooks, and pass the event on to the features. Both begin with
the ``setup`` that follows from the configuration, and exchange ``messages``.
"""
