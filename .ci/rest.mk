# What CI runs after `make test`: the parts of `make test-rest`, lint, the manual and one platform.
#
# Two cores are the limit, so the work runs side by side. The platform test starts a Ray of its own, and therefore
# waits for lint and the manual: by then, most of the tests on Ray are done.
include Makefile

.PHONY: rest
rest: $(REST) test-platforms
docs: lint
test-platforms: docs
test-platforms: ONLY = conda-3.14-zip
