"""The feed through which vLLM and SGLang report their prefix caches to routers."""
