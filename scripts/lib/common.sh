# shellcheck shell=bash disable=SC2034 # other scripts use the variables
# Functions for all scripts. Sourced by bash, and used in the root of the repository.

export LC_ALL=C # numbers with points, messages as grep expects them

if [[ -t 1 && -z ${NO_COLOR:-} ]]; then
    bold=$'\e[1m' dim=$'\e[2m' green=$'\e[32m' red=$'\e[31m' plain=$'\e[0m'
else
    bold='' dim='' green='' red='' plain=''
fi

die() {
    printf '%s%s: %s%s\n' "$red" "${0##*/}" "$1" "$plain" >&2
    shift
    (($# == 0)) || printf '  %s\n' "$@" >&2
    exit 1
}

# Prints the comment at the top of the script, and exits.
usage() {
    sed -n '2,/^set/{/^#/s/^# \{0,1\}//p}' "$0" >&2
    exit 64
}

# cargo_value KEY: prints a value of the workspace from Cargo.toml.
cargo_value() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml; }

# have COMMAND|/PATH
have() { [[ $1 == /* && -e $1 ]] || command -v "$1" >/dev/null 2>&1; }

# need "COMMAND=PACKAGE PACKAGE…" …: for each missing command or file, installs its packages if run as root. Otherwise
# lists them and exits.
need() {
    PATH=$PATH:/usr/sbin:/sbin # a plain user's PATH on Debian has no sbin
    local pair packages=()
    for pair in "$@"; do
        # shellcheck disable=SC2206 # several packages of one command are several words
        have "${pair%%=*}" || packages+=(${pair#*=})
    done
    ((${#packages[@]})) || return 0
    if ((EUID == 0)) && have apt-get; then
        printf '%sinstalling %s%s\n' "$dim" "${packages[*]}" "$plain"
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
    else
        die "missing: ${packages[*]}" "install with: sudo apt-get install ${packages[*]}"
    fi
}

# Installs the programs that the tests need, except servers, or names them all at once.
need_test_tools() {
    need 'cc=gcc libc6-dev' git=git ip=iproute2 'nft=nftables netbase' ping=iputils-ping python3=python3 setpriv=util-linux systemd-analyze=systemd
}

# Checks that Rust is installed and new enough. Debian's version is too old, so this doesn't install it.
need_rust() {
    [[ ! -d ${CARGO_HOME:-$HOME/.cargo}/bin ]] || PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH
    have cargo || die "Rust is not installed" \
        "install it (this needs the packages curl and ca-certificates):" \
        "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal" \
        "then run ${0} again"
    local wanted found
    wanted=$(cargo_value rust-version)
    found=$(rustc --version | cut -d' ' -f2)
    [[ $(printf '%s\n' "$wanted" "${found%%-*}" | sort -V | head -n1) == "$wanted" ]] ||
        die "Rust $found is too old, $wanted or newer is needed" "update: rustup update stable"
    need 'cc=gcc libc6-dev'
}

# need_tool CRATE VERSION [OPTION…]: compiles a program from crates.io into target/tools, unless it is installed.
need_tool() {
    PATH=$PATH:$PWD/target/tools/bin
    have "$1" || cargo install --quiet --debug --locked --root target/tools "$1@$2" "${@:3}"
}

# from_conda COMMAND PACKAGE…: installs a missing command from conda-forge into target/conda, if micromamba is there.
# Returns false if it is still missing.
from_conda() {
    PATH=$PATH:$PWD/target/conda/$1/bin
    have "$1" || { have micromamba && micromamba create -q -y -p "$PWD/target/conda/$1" -c conda-forge "${@:2}"; }
}

# Without these programs, the tests for Kubernetes are ignored.
find_kubernetes() { from_conda kube-apiserver kubernetes-{server,node,client,helm} etcd || true; }

# Options of unshare(1) for a private network. In a user namespace, root couldn't enter another user's home.
unshare_options=(--mount --net --pid --fork --mount-proc --kill-child)
((EUID == 0)) || unshare_options+=(--user --map-root-user)

need_namespaces() {
    need unshare=util-linux ip=iproute2
    unshare "${unshare_options[@]}" -- sh -c 'mount -t tmpfs tmpfs /run && ip link show' >/dev/null ||
        die "can't create private network namespaces on this machine" \
            'on Ubuntu, as root: sysctl -w kernel.apparmor_restrict_unprivileged_userns=0' \
            'in a container: docker run --security-opt seccomp=unconfined --cap-add SYS_ADMIN …'
}

# Creates the switch of a private network, 192.168.0.0/24.
add_switch() {
    ip link set lo up
    ip link add br0 up type bridge stp_state 0 forward_delay 0
}

# plug NAME NUMBER: connects a new network namespace with the address 192.168.0.NUMBER to the switch.
plug() {
    ip netns add "$1"
    ip -n "$1" link set lo up
    ip link add "to-$1" up master br0 type veth peer name eth0 netns "$1"
    ip -n "$1" addr add "192.168.0.$2/24" dev eth0
    ip -n "$1" link set eth0 up
}

# target_of MACHINE: prints Rust's target for the output of `uname -m`, or for an architecture of Debian. On Raspberry
# Pi OS, armhf includes ARMv6 (Zero, 1), whose programs run on all later boards.
target_of() {
    case $1 in
    x86_64 | amd64) echo x86_64-unknown-linux-musl ;;
    aarch64 | arm64) echo aarch64-unknown-linux-musl ;;
    armv7* | armv8*) echo armv7-unknown-linux-musleabihf ;;
    armv6* | armhf) echo arm-unknown-linux-musleabihf ;;
    *) die "there is no program for this type of machine: $1" 'supported: x86_64, aarch64, armv7 and armv6' ;;
    esac
}
