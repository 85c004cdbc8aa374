# Every change gets the usual checks. Those that take long run every night.
name: test
on:
  pull_request:
  push: {branches: [main]}
  schedule: [{cron: "17 2 * * *"}]
permissions: {contents: read}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the test of upgrades builds the latest release
      # Kubernetes, cargo-deny and the oldest supported Rust come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # Ubuntu restricts the user namespaces that the tests run in.
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # As root, this installs every other program that it needs. A test that still can't run fails.
      - run: sudo -E env "PATH=$PATH" .ci/run ${{ github.event_name == 'schedule' && 'all' || '' }}
