# Every change gets the usual steps of .ci/run, as separate jobs. Those that take long run every night.
name: test
on:
  pull_request:
  push: {branches: [main]}
  schedule: [{cron: "17 2 * * *"}]
permissions: {contents: read}

jobs:
  check:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        steps: >-
          ${{ fromJSON(github.event_name == 'schedule'
          && '["fuzz", "simulations", "build nemesis", "systemd", "build cluster", "build upgrade", "sizes release", "qemu", "aarch64", "armv7"]'
          || '["format shell rules samples", "clippy unused", "rustdoc", "dependencies", "check-armv7", "build plans managers demo docs", "build tests", "readme"]') }}
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the test of upgrades builds the latest release
      - uses: Swatinem/rust-cache@v2
        with: {key: "${{ matrix.steps }}"}
      # Kubernetes, the linters and the oldest supported Rust come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # Ubuntu restricts user namespaces.
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # As root, this installs every other program that it needs.
      - run: sudo -E env "PATH=$PATH" .ci/run ${{ matrix.steps }}
      - name: Let the cache read what root has built
        if: always()
        run: sudo chown -R "$USER" . ~/.cargo

  # Plain `cargo test` on a real ARM processor. Without `CI`, tests that need root or a server are ignored.
  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: sudo apt-get update && sudo apt-get install --yes nftables
      - run: env -u CI cargo test --locked --no-fail-fast
