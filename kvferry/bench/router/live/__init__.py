"""``kvferry sim live``: checks the simulator against real routers over mock engines.

The mock engines have no stores or moves. They do not serve SGLang's load reports, which may handicap its ``power_of_two``. With
disaggregation, sglang-router 0.3.2 creates no prefix tree and places at random.

Read ``command.py`` first.
"""
