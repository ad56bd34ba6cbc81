"""Instance selection by load and cached prefixes."""
