# The slow suite checks the alert rules and dashboard queries in docker/monitoring.
PACKAGES.test-slow += promtool
PACKAGES.system-packages += promtool
