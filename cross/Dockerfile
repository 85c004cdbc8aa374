# The container in which `cross` builds and tests, for every target. cross mounts this machine's Rust into it, so the
# linker and the C library are the same as with plain Cargo.
ARG BASE=docker.io/library/debian:trixie-slim
FROM $BASE

# First what builds and emulates, then what the tests start.
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        gcc libc6-dev clang qemu-user \
        bind9-dnsutils bird2 curl dnsmasq-base git haproxy iproute2 iputils-ping libnginx-mod-stream nftables nginx openssl \
        procps python3 systemd unbound \
    && rm -rf /var/lib/apt/lists/*

# Without optimisation, emulated nodes are too slow for their leases. Tests wait four times as long as usual.
ENV CARGO_PROFILE_DEV_OPT_LEVEL=1 KUBE_VIP_TEST_SLOW=4
