"""The parts of the transfer agent: its event loop, and the prefill and decode sides of a hand-off."""
