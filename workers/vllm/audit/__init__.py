"""The KV audit in vLLM. :mod:`kvferry.workers.audit` defines the terms.

Start with ``scheduler``, which follows the requests that a router has ordered to be audited. ``spans`` chooses the tokens to read
in each KV cache group. A *task* asks all ranks to read some *spans*; ``tasks`` holds their blocks meanwhile, and ``messages``
defines them. ``rank`` runs the tasks, and ``layers`` reads the pages.
"""
