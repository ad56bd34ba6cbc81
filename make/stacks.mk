# Each stack is installed over the vLLM that its release requires.
DYNAMO_VLLM_VENV := .venv-vllm-0.31.0
RAY_VLLM_VENV := .venv-vllm-0.34.0
STACKS_RUN := KVFERRY_DYNAMO_PYTHON='$(abspath .venv-stack-dynamo)/bin/python' \
	KVFERRY_RAY_PYTHON='$(abspath .venv-stack-ray)/bin/python' tests/system/stacks/run

PACKAGES.setup-stacks := $(PACKAGES.setup-vllm) iproute2
PACKAGES.test-stacks := $(PACKAGES.setup-stacks)

.PHONY: setup-stacks test-stacks

setup-stacks: setup .venv-stack-dynamo/.ready .venv-stack-ray/.ready ## install Dynamo and Ray Serve into their own environments

test-stacks: setup-stacks ## run the tests against real Dynamo and Ray Serve, in a private network namespace
	$(STACKS_RUN) $(PYTEST) --timeout=1200 tests/system/stacks $(ARGS)

# Creates $(@D) with the requirements in $< over the environment $(1), whose own .pth files apply too.
define install-stack
@echo 'Creating $(@D)'
$(ENGINE_VENV)/bin/python -m venv --clear --without-pip $(@D)
$(ENGINE_VENV)/bin/python -m pip --disable-pip-version-check --python $(@D)/bin/python install --quiet $(INSTALL_FLAGS) \
	--no-compile --no-deps --requirement $<
@echo "import site; site.addsitedir('$(call site-packages,$(1))')" >"$(call site-packages,$(@D))/vllm.pth"
@touch $@
endef

.venv-stack-dynamo/.ready: tests/system/stacks/dynamo-requirements.txt $(ENGINE_READY) | $(DYNAMO_VLLM_VENV)/bin/kvferry
	$(call install-stack,$(DYNAMO_VLLM_VENV))

.venv-stack-ray/.ready: tests/system/stacks/ray-requirements.txt $(ENGINE_READY) | $(RAY_VLLM_VENV)/bin/kvferry
	$(call install-stack,$(RAY_VLLM_VENV))
