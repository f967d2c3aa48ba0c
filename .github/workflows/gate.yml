name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Allow the user namespaces of the rootless tests
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Lint and test
        run: >-
          .github/in-debian --privileged --cgroupns host --volume /lib/modules:/lib/modules:ro --env SKEP_CI_CACHE=
          'rustup component add clippy rustfmt; .ci/run'
