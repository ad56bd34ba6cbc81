"""Real routers, mostly on default flags, under drawn load, in simulated time.

``plan`` draws a run, and ``world`` runs it: ``clients`` send HTTP to ``routers``, which reach the modelled ``vllm`` or ``sglang``
instances over ``network``. ``checks`` compares the outcome with ``oracle``, which is one engine per model.
"""
