# The slow suite puts a real nginx in front of the router.
PACKAGES.test-slow += nginx
PACKAGES.system-packages += nginx
