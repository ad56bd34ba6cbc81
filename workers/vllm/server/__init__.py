"""Makes vLLM's API servers act as one instance.

``middleware`` sets each of them up. ``relaying`` brings aborts and stored responses to the right one, and ``shutdown`` keeps them
up after SIGTERM. ``rendering`` tokenizes requests for routers.
"""
