"""The backend for ``vllm serve``: the router proxies HTTP requests and adds ``kv_transfer_params``. Read ``attempt`` first.

The prefill instance gets a one-token copy of the request (``bodies``), and the decode instance fetches its KV. Under *sequential
dispatch*, the decode request follows the prefill response. Under *concurrent dispatch*, it is sent during the prefill
(``overlap``). An *aggregated* request runs on a decode instance alone. ``monitor`` watches an instance, and sends it a *canary*,
a one-token request, if it seems to hang.
"""
