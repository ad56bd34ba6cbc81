# actionlint passes each `run:` script to shellcheck, if that is on the PATH.
WORKFLOW_TOOLS := actionlint=1.7.12 shellcheck=0.11.0

.PHONY: lint-workflows

lint: lint-workflows

lint-workflows: ## check the GitHub workflows with actionlint and shellcheck
	scripts/install-tool $(WORKFLOW_TOOLS)
	actionlint .github/workflows/*.yaml
