# The slow suite runs promtool on the alert rules and dashboard queries in docker/monitoring.
PACKAGES.test-slow += prometheus
PACKAGES.system-packages += prometheus
