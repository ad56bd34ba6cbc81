"""The reverse proxy that the backends for vLLM and SGLang share. They add their own prefill/decode protocols."""
