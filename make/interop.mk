INTEROP_VENV := .venv-interop

# Mooncake links against libcurl and libnuma.
PACKAGES.test-interop := curl iproute2 libnuma1

.PHONY: test-interop

test-interop: setup $(INTEROP_VENV)/.ready ## run the client against real LMCache, Mooncake, Paddle and verl, on the CPU, in a private network namespace
	tests/sglang/run $(INTEROP_VENV)/bin/python -m pytest -q --require-passed tests/system/interop $(ARGS)

# The .pth file lends kvferry, torch, pytest and the other dependencies. verl installs a package `tests`, which would hide ours.
$(INTEROP_VENV)/.ready: tests/system/interop/requirements.txt $(ENGINE_READY) | $(ENGINE_PACKAGES)
	@echo 'Creating $(INTEROP_VENV) (1 GB)'
	$(ENGINE_VENV)/bin/python -m venv --clear --without-pip $(INTEROP_VENV)
	@printf '%s\n' '$(CURDIR)' "$(call site-packages,$(ENGINE_VENV))" >"$(call site-packages,$(INTEROP_VENV))/kvferry.pth"
	$(call pip-install,$(INTEROP_VENV)) --no-compile --no-deps --ignore-installed --requirement $<
	@site=$(call site-packages,$(INTEROP_VENV)); rm -rf "$${site:?}/tests"
	@touch $@
