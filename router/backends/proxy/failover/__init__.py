"""Continues a proxied stream on other instances, from its prompt and the tokens that the client has received."""
