"""Finds the sidecar of an SGLang scheduler. ``managed``, the only module, also starts one if ``KVFERRY_SIDECAR`` is set."""
