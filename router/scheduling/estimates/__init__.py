"""Online estimates of prefill, decode and transfer times. Pure."""
