"""Identifies and updates the weights of an SGLang instance."""
