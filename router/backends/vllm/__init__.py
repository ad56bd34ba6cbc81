"""The backend for ``vllm serve``: the router proxies HTTP requests and adds ``kv_transfer_params``."""
