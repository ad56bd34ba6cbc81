"""The end-to-end serving benchmark on vLLM."""
