# Functions for all scripts: install missing programs, and check whether namespaces can be created. Sourced by
# bash.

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

have() { command -v "$1" >/dev/null 2>&1; }

# need "COMMAND=PACKAGE PACKAGE…" …: for each missing command, installs its packages if run as root. Otherwise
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

# Checks that Rust is installed and new enough. Debian's version is too old, so this doesn't install it.
need_rust() {
    [[ ! -d ${CARGO_HOME:-$HOME/.cargo}/bin ]] || PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH
    have cargo || die "Rust is not installed" \
        "install one: curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal" \
        "then run ${0} again"
    local wanted found
    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    found=$(rustc --version | cut -d' ' -f2)
    [[ $(printf '%s\n' "$wanted" "${found%%-*}" | sort -V | head -n1) == "$wanted" ]] ||
        die "Rust $found is too old, $wanted or newer is needed" "update: rustup update stable"
    need 'cc=gcc libc6-dev'
}

# Finds the programs of Kubernetes, for tests with the feature `kubernetes`: on the PATH, or from conda-forge if
# micromamba is installed. Without them, these tests are skipped.
find_kubernetes() {
    PATH=$PATH:$PWD/target/kubernetes/bin
    { have kube-apiserver && have helm; } || ! have micromamba ||
        micromamba create -q -y -p target/kubernetes -c conda-forge kubernetes-{server,node,client,helm} etcd
}

# Options of unshare(1) for a private network. They work for every user.
unshare_options=(--user --map-root-user --mount --net --pid --fork --mount-proc --kill-child)

need_namespaces() {
    need unshare=util-linux ip=iproute2
    local said advice=() name
    said=$(unshare "${unshare_options[@]}" -- sh -c 'mount -t tmpfs tmpfs /run && ip link show' 2>&1 >/dev/null) && return 0
    name=kernel/apparmor_restrict_unprivileged_userns
    [[ $(cat /proc/sys/$name 2>/dev/null) != 1 ]] || advice+=("as root: sysctl -w ${name//\//.}=0")
    name=kernel/unprivileged_userns_clone
    [[ $(cat /proc/sys/$name 2>/dev/null) != 0 ]] || advice+=("as root: sysctl -w ${name//\//.}=1")
    name=user/max_user_namespaces
    [[ $(cat /proc/sys/$name 2>/dev/null) != 0 ]] || advice+=("as root: sysctl -w ${name//\//.}=15000")
    die "can't create private network namespaces on this machine: $said" "${advice[@]}" \
        "in a container: docker run --security-opt seccomp=unconfined --cap-add SYS_ADMIN …"
}

# list_skipped FILE: prints the reasons that tests have written into $KUBE_VIP_TEST_SKIPPED, and removes the file.
list_skipped() {
    [[ ! -s $1 ]] || printf '%d skipped in whole or in part (counted as passed above):\n' "$(cut -d' ' -f1 "$1" | sort -u | wc -l)"
    sort -u "$1" | sed 's/^/  /'
    rm "$1"
}

# copy_extra_files DIR: copies the files that are installed with the program (man page, completions), with
# their paths below /usr/local.
copy_extra_files() {
    local here date version
    here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/Cargo.toml" | head -n1)
    date=$(date -u -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}" +%Y-%m-%d)
    install -D "$here/packaging/completions/kube-vip.bash" "$1/share/bash-completion/completions/kube-vip"
    install -D "$here/packaging/completions/_kube-vip" "$1/share/zsh/site-functions/_kube-vip"
    install -D "$here/packaging/completions/kube-vip.fish" "$1/share/fish/vendor_completions.d/kube-vip.fish"
    mkdir -p "$1/share/man/man8"
    sed "s/@VERSION@/$version/; s/@DATE@/$date/" "$here/packaging/kube-vip.8" >"$1/share/man/man8/kube-vip.8"
}
