# `make demo` and `make test` are what a newcomer types. `make help` lists the rest.
#
# Everything is written to CARGO_TARGET_DIR (default: target), including the Debian packages that a target needs: see .ci/deps.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := build

TRIPLE := $(shell uname -m)-unknown-linux-gnu
export CARGO_BUILD_TARGET := $(TRIPLE)
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
RELEASE := $(TARGET)/$(TRIPLE)/release/skep
QUICK := $(TARGET)/$(TRIPLE)/quick
CARGO ?= cargo
# The binary that the demo and the end-to-end tests drive.
export SKEP_BIN ?= $(QUICK)/skep
# Tests wait more than they compute: for each other's programs, for elections, for the kernel.
export RUST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))
BUILD := $(CARGO) build --locked --release
# Lints, documentation, tests and the binary under test are one compilation. The whole workspace is named each time, whichever of its
# tests are run: cargo compiles the dependencies once more for each other set of their features.
LINTED := env RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.ci/rustc"
TEST := $(LINTED) $(CARGO) test --locked --workspace --profile quick
TOOLS := .ci/with-tools
SCRIPTS := .ci/* cli/packaging/{cargo-for,dist,install.sh,notices} cli/packaging/deb/*.{postinst,postrm,prerm} vagrant/provision.sh tests/clients/database.sh
# Where Debian keeps nft, ipvsadm and mkfs.ext4; a plain `su` leaves it out.
export PATH := $(PATH):/usr/sbin:/sbin

.PHONY: help compiler deps deps-bench build dist man demo sim sim-managers compiled test test-all test-vm fuzz check audit bench \
	apparmor-profile clean

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

compiler:
	@.ci/deps compiler

deps: compiler ## unpack what `make check` and `make test` need below target/
	@.ci/deps check
	@.ci/deps test

deps-bench: compiler ## the same for `make bench`
	@.ci/deps bench

build: compiler ## a static binary, without link-time optimisation
	$(BUILD) -p skep-cli
	@ls -l "$(RELEASE)"

dist: compiler ## deb, rpm, tarball and checksums in target/packages; for one architecture: make dist ARCHES=x86_64
	@.ci/deps dist
	$(TOOLS) cli/packaging/dist

man: build ## a manual page for each command, in target/man
	"$(RELEASE)" man "$(TARGET)/man"

demo: compiler ## three nodes, a registry and the tutorial, on this machine
	@.ci/deps demo
	$(CARGO) build --locked --profile quick -p skep-cli -p skep-tests --bin skep --bin skep-demo
	$(TOOLS) "$(QUICK)/skep-demo"

SIM := $(CARGO) run --locked --profile sim -p skep-cluster --features sim --example
sim: ## what a swarm costs as it grows; another lives through seeded faults: make sim NODES=50 TASKS=1000 SEED=1
	$(SIM) growth
	$(SIM) sim -- $(or $(NODES),50) $(or $(TASKS),1000) $(or $(SEED),1)

sim-managers: ## managers agree through power cuts, partitions, failing disks and role changes: make sim-managers SEED=1 SEEDS=1000
	$(SIM) managers -- $(or $(SEED),1) $(or $(SEEDS),1)

compiled: compiler
	$(TEST) --no-run
	$(TEST) --no-run --test e2e --test missing_modules
	$(LINTED) $(CARGO) build --locked --workspace --profile quick --bins --test e2e

test: deps compiled ## unit tests, the lab, Debian's docker CLI and Compose, and one virtual machine
	@.ci/timed "tests on this machine" $(TOOLS) .ci/beside '$(TEST) --no-fail-fast' \
		'$(TEST) --test e2e -- --skip ::extended:: --skip ::in_vm::'
	@.ci/timed "tests in the virtual machine" $(TOOLS) $(LINTED) "$(QUICK)/skep-vm" smoke

test-all: compiled dist ## all that, the other clients and virtual machines, the packages, and upgrades from earlier releases
	@.ci/deps all
	.ci/releases
	SKEP_TEST_ALL=1 $(TOOLS) .ci/beside '$(TEST) --no-fail-fast' '$(TEST) --test e2e -- --skip ::in_vm::'
	$(TOOLS) $(LINTED) "$(QUICK)/skep-vm"

test-vm: deps compiled ## virtual machines by name, or tests in one: make test-vm ONLY="ipvs network::"
	$(TOOLS) $(LINTED) "$(QUICK)/skep-vm" $(or $(ONLY),networks ipvs mixed balancer containers smoke modules reboots cgroup-v1 labels)

fuzz: ## hostile messages, documents and archives for what reads them, as in the tests but many more: make fuzz CASES=1000000
	PROPTEST_CASES=$(or $(CASES),100000) $(TEST) --lib -- hostile fuzz_tests no_archive no_bytes tests::properties

check: ## format, lints of Rust and shell, documentation; changes nothing
	$(CARGO) fmt --all --check
	@.ci/deps check
	$(TOOLS) shellcheck $(SCRIPTS)
	@$(MAKE) --no-print-directory compiled

audit: ## security advisories and licences of the dependencies; needs cargo-deny and the internet
	$(CARGO) deny check

bench: deps-bench build ## against docker, podman, crun and runc; a part: make bench ROUNDS=3 ONLY=containers; or images (MIB=1200: larger ones), peers, stacks, swarm, writes, failures, changes (of the data plane), traffic, proxy, churn, api, volumes (MIB=1024)
	$(CARGO) build --locked -p skep-tests --bin skep-bench
	$(BUILD) -p skep-cli -p skep-engine --example writes
	@# Apart: the tests of net want another tokio, with which all else would be compiled again.
	$(BUILD) -p skep-net --example changes
	@# As users have it: more of a file is in memory as long as it is where the linker has written it.
	install -D "$(or $(BINARY),$(RELEASE))" "$(TARGET)/bench/skep"
	install -D -t "$(TARGET)/bench/examples" "$(dir $(RELEASE))examples/"{writes,changes}
	SKEP_BIN="$(TARGET)/bench/skep" $(if $(ROUNDS),SKEP_BENCH_ROUNDS=$(ROUNDS)) $(if $(MIB),SKEP_BENCH_MIB=$(MIB)) \
		$(TOOLS) "$(TARGET)/$(TRIPLE)/debug/skep-bench" $(ONLY)

# For the features of Linux 5.4, and socket mediation, which that list lacks: without it, `deny network alg` is dropped silently.
apparmor-profile: ## recompile the profile of containers, with Debian's package apparmor
	mkdir -p "$(TARGET)"
	{ grep -A2 '^network_v8' /etc/apparmor.d/abi/3.0; cat /etc/apparmor.d/abi/kernel-5.4-vanilla; } >"$(TARGET)/apparmor-features"
	apparmor_parser --config-file=/dev/null --skip-cache --skip-kernel-load --kernel-features "$(TARGET)/apparmor-features" \
		--ofile runtime/src/kernel/lsm/docker-default.bin runtime/src/kernel/lsm/docker-default

clean: ## remove what cargo made
	$(CARGO) clean
