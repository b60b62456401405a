# Installs what some benchmarks need into ../build. `make bench` in the top folder runs a benchmark, which then makes
# the target that installs.py names for it. This file keeps to GNU make 3.81, and to BSD's tools.

BUILD := ../build
PINS  := ../.python-version ../constraints.txt
# The Python of the top folder's environment.
BENCH_PYTHON := $(abspath ../.venv/bin/python)
PIP   := "$(BENCH_PYTHON)" -m pip --disable-pip-version-check --quiet

# Restate's npm package has an install script that reports to its makers, so scripts are off.
INSTALL_RESTATE = npm install --silent --ignore-scripts --prefix "$$PWD/$(@D)" @restatedev/restate-server@1.8.1

.DELETE_ON_ERROR:
.PHONY: help libraries celery rivals restate always

help:
	@echo "Run \`make bench NAME=--help\` in the top folder. This Makefile installs: libraries, celery, rivals, restate."

libraries: $(BUILD)/libraries/.extras
celery: $(BUILD)/libraries/.celery
rivals: $(BUILD)/rivals/.installed
restate: $(BUILD)/restate/.installed

# The environment of `make test-libraries`, with Ray Serve and pydantic-ai.
$(BUILD)/libraries/.extras: always
	@$(MAKE) --no-print-directory -C .. build/libraries/.extras

$(BUILD)/libraries/.celery: $(BUILD)/libraries/.extras
	$(PIP) --python "$(abspath $(@D))/bin/python" install --constraint ../constraints.txt \
		--constraint ../tests/integration/libraries/constraints.txt celery redis
	touch $@

# PostgreSQL for DBOS, Redis and Restate. Needs micromamba.
# Restate's launcher would leave the server running after a SIGTERM, so the link leads to the server itself.
$(BUILD)/rivals/.installed: addons/durable/rivals/requirements.txt $(PINS)
	rm -rf $(@D) && mkdir -p $(@D)
	cd $(@D) && micromamba create --yes --quiet --prefix "$$PWD/postgres" --channel conda-forge postgresql=18.6
	cd $(@D) && micromamba create --yes --quiet --prefix "$$PWD/servers" --channel conda-forge redis-server=8.8.0 nodejs=26
	PATH="$$PWD/$(@D)/servers/bin:$$PATH" $(INSTALL_RESTATE)
	cd $(@D)/servers/bin && ln -s ../../node_modules/@restatedev/restate-server-*/bin/restate-server .
	$(PIP) install --target $(@D)/python --constraint ../constraints.txt --requirement $<
	touch $@

# Restate without the other rivals. Needs Node.js 26 with npm.
$(BUILD)/restate/.installed: addons/entities/requirements.txt $(PINS)
	rm -rf $(@D) && mkdir -p $(@D)/bin
	$(INSTALL_RESTATE)
	cd $(@D)/bin && ln -s ../node_modules/@restatedev/restate-server-*/bin/restate-server .
	$(PIP) install --target $(@D)/python --constraint ../constraints.txt --requirement $<
	touch $@
