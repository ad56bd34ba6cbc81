"""Describes the KV pools that SGLang has allocated."""
