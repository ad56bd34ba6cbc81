"""The benchmark of agent turns: a few new tokens after a long cached conversation.

In a ``cold`` case, the decode instance's cache is emptied before each turn. A token's time runs from before the client connects
until its text arrives, and CPU time until the setup is idle again. Ratios are medians over pairs of the same turn, with the
sign test's 95% confidence interval.

Steps vary threefold on a small VM, so TPOT is measured with the setups taking turns, and also with both engines on one core.
The latter hides time in which an engine only waits. On a CPU, do not compare the times of different engines: vLLM 0.32
detokenizes the whole prompt before the first token, 0.36 runs through a plug-in with slow steps, and on SGLang a token attends
to only three tokens.

Read ``command.py`` first.
"""
