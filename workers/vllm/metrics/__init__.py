"""The times of the engine's steps: ``step_work`` describes every step, and ``reporting`` gives the sums to routers."""
