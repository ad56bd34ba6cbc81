"""Makes vLLM's API servers act as one instance.

Start with ``middleware``, which sets each server up. ``relaying`` brings aborts and stored responses to the right one, and
``shutdown`` keeps them up after SIGTERM. ``rendering`` tokenizes requests for routers.
"""
