# The dashboard front end. Its bundle is committed, so only these targets need Node.
UI := router/admin/ui
UI_READY := $(UI)/node_modules/.package-lock.json

PACKAGES.test-ui := chromium-headless-shell nginx
PACKAGES.test-vllm += chromium-headless-shell
PACKAGES.system-packages += $(PACKAGES.test-ui)

.PHONY: node ui lint-ui test-ui clean-ui

node:
	@node -e 'process.exit(Number(parseInt(process.versions.node) < 26))' 2>/dev/null || scripts/install-tool nodejs=26

ui: $(UI_READY) ## format the dashboard source and rebuild its bundle
	cd $(UI) && npm run --silent format && npm run --silent build

lint-ui: $(UI_READY) ## check the dashboard's types and style, and that its bundle is up to date
	cd $(UI) && npm run --silent lint

test-ui: setup $(UI_READY) ## test the dashboard in Chromium against a real cluster
	$(PYTEST) tests/system/ui $(ARGS)

clean: clean-ui
clean-ui:
	rm -rf $(UI)/node_modules

$(UI_READY): $(UI)/package.json $(UI)/package-lock.json | node
	cd $(UI) && npm ci
