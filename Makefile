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
# The binary that the demo and the end-to-end tests drive. Only `make SKEP_BIN=FILE` selects another: a variable that was left in the
# environment would test a stale binary unnoticed.
export SKEP_BIN := $(QUICK)/skep
# Likewise, only `make SKEP_GOLDEN=write` replaces the expected output instead of comparing it.
ifeq ($(origin SKEP_GOLDEN),environment)
unexport SKEP_GOLDEN
endif
# With RUST_BACKTRACE set, each error value would capture a backtrace, which takes a static binary half a second. Panics keep theirs.
export RUST_LIB_BACKTRACE ?= 0
# Where xterm.js is unpacked for the dashboard. `make SKEP_BUILD_XTERM=` builds without it, as plain cargo does.
export SKEP_BUILD_XTERM := $(TARGET)/tools/xterm
BUILD := $(CARGO) build --locked --release
# The demo, the tests and the lints share one compilation: see .ci/rustc. Only `make check` insists on clippy.
LINTED := env $(if $(shell clippy-driver --version 2>/dev/null),RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.ci/rustc")
# Cargo compiles a dependency again for each set of features. So the whole workspace is selected each time, with an example, which
# adds the features of the dev-dependencies.
COMPILE := $(LINTED) $(CARGO) build --locked --workspace --profile quick --example lab
BINARY_UNDER_TEST := $(if $(subst $(QUICK)/skep,,$(SKEP_BIN)),,--bin skep)
# What `--tests` selects, and also the end-to-end tests, which cargo cannot add to that option.
TEST_PROGRAMS := --lib --bin skep --bin skep-client --test '*'
EVERYTHING := --lib --bins --tests --examples
TOOLS := .ci/with-tools
RUN_TESTS := $(LINTED) .ci/test --locked --cargo-profile quick
HOST_TESTS := $(RUN_TESTS) --workspace $(TEST_PROGRAMS) -E
ON_THE_HOST := not (binary(missing_modules) | binary(e2e) & test(/::(in_vm|extended)::/))
LONG = test(/^($(shell grep '^[a-z]' tests/long-tests.txt | paste -sd '|'))$$/)
E2E := $(RUN_TESTS) --workspace --test e2e -- --skip ::in_vm::
VM := $(LINTED) "$(QUICK)/skep-vm"
PARTS := long host old-kernel clients macos upgrades vm-containers vm-networks vm-balancing dist-x86_64 dist-aarch64 reproducible vagrant packages
SCRIPTS := .ci/* .github/{in-debian,sign} cli/packaging/{*.sh,cargo-for,dist,notices,package,release-notes,repository,sbom,sign} \
	cli/dashboard/xterm/fetch docs/site/build \
	cli/packaging/deb/*.{postinst,postrm,prerm} vagrant/provision.sh tests/clients/*.sh tests/server/server tests/vagrant/{host,make-box}
# Where Debian keeps nft, ipvsadm and mkfs.ext4; a plain `su` leaves it out.
export PATH := $(PATH):/usr/sbin:/sbin

.PHONY: help compiler xterm deps deps-all deps-bench build client dist sign repository man docs demo sim sim-managers sim-lineage sim-protection sim-releases compiled unit e2e test test-all test-vm fuzz check \
	test-vagrant audit bench apparmor-profile clean $(PARTS:%=test-all-%)
.NOTPARALLEL:

help: ## this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

compiler:
	@.ci/deps compiler

xterm: compiler
ifneq ($(SKEP_BUILD_XTERM),)
	@cmp -s {cli/dashboard/xterm,"$(SKEP_BUILD_XTERM)"}/packages.txt || \
		{ .ci/deps xterm && $(TOOLS) cli/dashboard/xterm/fetch "$(SKEP_BUILD_XTERM)"; }
endif

deps: xterm ## unpack what `make check` and `make test` need below target/
	@.ci/deps test

deps-all: xterm
	@.ci/deps all

deps-bench: xterm ## the same for `make bench`
	@.ci/deps bench

build: xterm ## a static binary, optimised like that of the packages
	$(BUILD) -p skep-cli
	@ls -l "$(RELEASE)"

# This also runs on macOS, with GNU make 3.81.
HOST_TRIPLE = $(shell rustc --print host-tuple)
client: ## skep-client, which runs swarm commands over SSH; for Linux or macOS, without root
	$(BUILD) -p skep-client --target $(HOST_TRIPLE)
	@ls -l "$(TARGET)/$(HOST_TRIPLE)/release/skep-client"

dist: xterm ## deb, rpm, tarball, SBOM and checksums in target/packages; for one architecture: make dist ARCHES=x86_64
	@.ci/deps dist
	$(TOOLS) cli/packaging/dist

PACKAGES := $(TARGET)/packages
sign: ## sign what `make dist` has written: make sign SIGNING_KEY=FINGERPRINT
	@.ci/deps publish
	$(TOOLS) cli/packaging/sign "$(PACKAGES)"

REPOSITORY := $(TARGET)/repository
repository: ## add the signed release to a static apt and dnf repository: make repository SIGNING_KEY=FINGERPRINT REPOSITORY=DIRECTORY
	@.ci/deps publish
	$(TOOLS) cli/packaging/repository "$(PACKAGES)" "$(REPOSITORY)"

man: build ## a manual page for each command, in target/man
	"$(RELEASE)" man "$(TARGET)/man"

docs: ## the manual as a site with navigation and search, in target/site; needs micromamba
	@.ci/deps docs
	PATH="$(TARGET)/tools/docs/bin:$$PATH" docs/site/build "$(TARGET)/site"

demo: xterm ## three nodes, a registry and the tutorial, on this machine; with an installed skep: make demo SKEP_BIN=/usr/bin/skep
	@.ci/deps demo
	$(COMPILE) --bin skep-demo $(BINARY_UNDER_TEST)
	$(TOOLS) "$(QUICK)/skep-demo"

SIM := $(CARGO) run --locked --profile sim -p skep-cluster-sim --example
sim: ## what a swarm costs as it grows; another lives through seeded faults: make sim NODES=50 TASKS=1000 SEED=1
	$(SIM) growth
	$(SIM) sim -- $(or $(NODES),50) $(or $(TASKS),1000) $(or $(SEED),1)

sim-managers: ## managers agree through power cuts, partitions, failing disks and role changes: make sim-managers SEED=1 SEEDS=1000
	$(SIM) managers -- $(or $(SEED),1) $(or $(SEEDS),1)

sim-lineage: ## random operator actions lose and mix up no volume data: make sim-lineage SEED=1 SEEDS=500
	SKEP_LINEAGE_SEED=$(or $(SEED),1) SKEP_LINEAGE_SEEDS=$(or $(SEEDS),1) $(MAKE) unit CRATE=cluster-sim TEST=scenarios::lineage::random

sim-protection: ## routes change in every way while strangers send requests: make sim-protection SEED=1 SEEDS=500
	SKEP_PROTECTION_SEED=$(or $(SEED),1) SKEP_PROTECTION_SEEDS=$(or $(SEEDS),1) $(MAKE) unit CRATE=cluster-sim TEST=scenarios::protection::random

sim-releases: ## releases fail at every stage while tasks, nodes and leaders die: make sim-releases SEED=1 SEEDS=500
	SKEP_RELEASES_SEED=$(or $(SEED),1) SKEP_RELEASES_SEEDS=$(or $(SEEDS),1) $(MAKE) unit CRATE=cluster-sim TEST=scenarios::releases::random

compiled: xterm
	$(COMPILE) $(EVERYTHING)
	$(COMPILE) --test e2e --test missing_modules

# skep-cli has no library, so selecting it as well only adds its features, which are those of the workspace.
UNIT_TESTS = $(if $(filter cli skep-cli,$(CRATE)),--bin skep,-p skep-$(CRATE:skep-%=%) $(if $(SUITE),--test $(SUITE),--lib))
unit: deps ## tests of one crate: make unit CRATE=routes TEST=traefik; of a program in its tests/: make unit CRATE=net SUITE=network
	$(if $(CRATE),,$(error name a crate, as in `make unit CRATE=routes`))
	$(if $(filter e2e missing_modules,$(SUITE)),$(error `make e2e` and `make test-vm` run these tests))
	$(if $(filter network,$(SUITE)),$(COMPILE) --example apply --example connect)
	$(TOOLS) $(RUN_TESTS) -p skep-cli $(UNIT_TESTS) -- $(TEST)

e2e: $(if $(EXTENDED),deps-all,deps) ## end-to-end tests with a current binary: make e2e TEST=stacks::; EXTENDED=1 adds those of test-all
	$(COMPILE) $(BINARY_UNDER_TEST) --test e2e --example container --example embedded --example history
	$(if $(EXTENDED),SKEP_TEST_ALL=1) $(TOOLS) $(E2E) $(if $(EXTENDED),,--skip ::extended::) $(TEST)

test: deps compiled ## unit tests, the lab, Debian's docker CLI and Compose, and two virtual machines
	@.ci/timed "crate and end-to-end tests" $(TOOLS) $(HOST_TESTS) '$(ON_THE_HOST) & not $(LONG)'
	@# Not beside the other tests: emulated nodes that lack CPU time miss their heartbeats.
	@.ci/timed "virtual machines" $(TOOLS) $(VM) smoke labels

test-all: $(addprefix test-all-,$(or $(PART),$(PARTS))) ## all tests, or parts that CONTRIBUTING.md lists: make test-all PART=upgrades

# Tests never sign with the publisher's key.
$(PARTS:%=test-all-%) test-vagrant: export SIGNING_KEY :=

test-all-long: deps compiled
	@$(TOOLS) $(HOST_TESTS) '$(LONG)'

test-all-host: deps-all compiled
	@SKEP_TEST_ALL=1 $(TOOLS) $(HOST_TESTS) '$(ON_THE_HOST) & not $(LONG)'

# ID-mapped mounts, seccomp notifications, and joining a mount namespace need a newer kernel. So does the harness of the demo's tests.
NEW_KERNEL_TESTS := userns:: oci_user_namespace_maps oci_spec_file_system_cases oci_seccomp_notify or_existing_mount_namespace \
	oci_runtime_applies_kernel_settings faults::demo_
# These expect a process without any filter.
UNFILTERED_TESTS := get_docker_default_confinement devices_and_privileged
test-all-old-kernel: deps compiled
	$(TOOLS) "$(QUICK)/skep-old-kernel" $(E2E) $(addprefix --skip ,::extended:: $(NEW_KERNEL_TESTS) $(UNFILTERED_TESTS)) $(TEST)

test-all-clients: deps-all compiled
	SKEP_TEST_ALL=1 $(TOOLS) $(E2E) ::extended:: --skip upgrade::extended:: --skip packages::extended::
	$(MAKE) e2e EXTENDED=1 SKEP_BUILD_XTERM= TEST=shell_tab

test-all-macos: compiler
	@.ci/deps macos
	.ci/check-macos

test-all-upgrades: deps compiled
	.ci/releases
	$(TOOLS) $(E2E) upgrade::extended::

test-all-vm-containers: deps compiled
	$(TOOLS) $(VM) containers smoke modules reboots cgroup-v1 labels

test-all-vm-networks: deps compiled
	$(TOOLS) $(VM) networks balancer

test-all-vm-balancing: deps compiled
	$(TOOLS) $(VM) ipvs mixed

test-all-dist-x86_64 test-all-dist-aarch64: test-all-dist-%:
	$(MAKE) dist ARCHES=$*

test-all-reproducible:
	.ci/reproduce

test-all-packages: deps-all compiled dist
	$(TOOLS) $(E2E) packages::extended::
	$(TOOLS) $(VM) packages $(filter aarch64,$(or $(ARCHES),aarch64))

test-all-vagrant: test-vagrant

test-vagrant: deps-all ## three machines from vagrant/ run the tutorial; on CentOS 8 itself: make test-vagrant SKEP_BOX=skep/centos8
	$(if $(SKEP_RPM),,$(MAKE) dist ARCHES=x86_64)
	$(COMPILE) --bin skep-vm $(BINARY_UNDER_TEST)
	$(TOOLS) $(VM) --vagrant

test-vm: deps compiled ## virtual machines by name, or tests in one: make test-vm ONLY="ipvs network::"
	$(TOOLS) $(VM) $(or $(ONLY),networks ipvs mixed balancer containers smoke modules reboots cgroup-v1 labels)

fuzz: xterm ## hostile messages, documents and archives for what reads them, as in the tests but many more: make fuzz CASES=1000000
	PROPTEST_CASES=$(or $(CASES),100000) $(LINTED) $(CARGO) test --locked --workspace --profile quick \
		--lib -- hostile fuzz_tests no_archive no_bytes tests::properties

NODE_LINTERS := $(TARGET)/tools/lint/node_modules
check: xterm ## format, lints of Rust, shell, Python and JavaScript, the dashboard's types, documentation; changes nothing
	$(CARGO) fmt --all --check
	@.ci/deps check
	$(TOOLS) shellcheck $(SCRIPTS)
	$(TOOLS) pyflakes3 tests/clients
	NODE_PATH="$(NODE_LINTERS)" $(TOOLS) "$(NODE_LINTERS)/.bin/eslint" --max-warnings 0 -c tests/lint/eslint.config.js cli/dashboard tests
	$(TOOLS) "$(NODE_LINTERS)/.bin/tsc" -p cli/dashboard --typeRoots "$(SKEP_BUILD_XTERM)"
	clippy-driver --version
	@$(MAKE) --no-print-directory compiled
	@{ $(COMPILE) -q --message-format json $(EVERYTHING); $(COMPILE) -q --message-format json --test e2e --test missing_modules; } \
		>"$(QUICK)/messages.json"
	$(TOOLS) .ci/lint "$(QUICK)/messages.json"

audit: ## security advisories and licences of the dependencies; needs cargo-deny and the internet
	$(CARGO) deny check

# The parts `writes` and `changes` each run an example program. They are built separately, because the dev-dependencies of skep-net
# enable other features of tokio, with which everything else would be compiled again.
BENCH_EXAMPLES := $(filter writes changes,$(or $(ONLY),writes changes))
bench: deps-bench $(if $(BINARY),,build) ## the benchmarks of docs/performance.md; one part: make bench ONLY=containers ROUNDS=3
	$(COMPILE) --bin skep-bench
	$(if $(filter writes,$(BENCH_EXAMPLES)),$(BUILD) -p skep-cli -p skep-engine --example writes)
	$(if $(filter changes,$(BENCH_EXAMPLES)),$(BUILD) -p skep-net --example changes)
	@# Measure a copy, as users have: more of the linker's own output file stays resident in memory.
	install -D "$(or $(BINARY),$(RELEASE))" "$(TARGET)/bench/skep"
	for name in $(BENCH_EXAMPLES); do install -D -t "$(TARGET)/bench/examples" "$(dir $(RELEASE))examples/$$name"; done
	SKEP_TEST_SLOW=1 SKEP_BIN="$(TARGET)/bench/skep" $(if $(ROUNDS),SKEP_BENCH_ROUNDS=$(ROUNDS)) $(if $(MIB),SKEP_BENCH_MIB=$(MIB)) \
		$(if $(NODES),SKEP_BENCH_NODES=$(NODES)) SKEP_BENCH_CHART="$(TARGET)/bench/docker.svg" $(TOOLS) "$(QUICK)/skep-bench" $(ONLY)

# For the features of Linux 5.4, and socket mediation, which that list lacks: without it, `deny network alg` is dropped silently.
apparmor-profile: ## recompile the profile of containers, with Debian's package apparmor
	mkdir -p "$(TARGET)"
	{ grep -A2 '^network_v8' /etc/apparmor.d/abi/3.0; cat /etc/apparmor.d/abi/kernel-5.4-vanilla; } >"$(TARGET)/apparmor-features"
	apparmor_parser --config-file=/dev/null --skip-cache --skip-kernel-load --kernel-features "$(TARGET)/apparmor-features" \
		--ofile runtime/src/kernel/lsm/docker-default.bin runtime/src/kernel/lsm/docker-default

clean: ## remove what cargo made
	$(CARGO) clean
