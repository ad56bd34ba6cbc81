"""Keeps the timeout of requests to the Hugging Face Hub within what its HTTP client accepts."""

# httpcore2 2.19 passes a connection's timeout to epoll, which raises OverflowError above 24 days.
_MAX_SECONDS = 24 * 3600


def limit_hub_timeout() -> None:
    """Cap HF_HUB_ETAG_TIMEOUT, which the users of slow mirrors set to years. Call this before a download."""
    from huggingface_hub import constants

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _MAX_SECONDS)
