# What CI runs after `make test`: the parts of `make test-rest`, lint, the manual and one platform.
#
# The tests on Ray take longest, and often wait. So the other work runs beside those tests, in an order that keeps two
# cores busy without overloading them. The platform test starts a Ray of its own, and therefore comes last.
include Makefile

.PHONY: rest
rest: $(REST) test-platforms
lint: part-long
docs: lint
test-platforms: docs part-cpu-only
test-platforms: ONLY = conda-3.14-zip
