"""The cost of mTLS, HTTPS and API keys."""
