#!/bin/sh
# Downloads kube-vip @VERSION@, and runs `kube-vip install`. `kube-vip uninstall` removes it again.
#   curl -fsSL @URL@/install.sh | sudo sh
#   sudo sh install.sh FILE         installs this archive of a release instead of downloading one
# $KUBE_VIP_URL: another address of the release.
set -eu
umask 022
program=usr/local/bin/kube-vip

main() {
    [ "$(id -u)" = 0 ] || fail 'this needs root: run it with sudo'
    # Not in /tmp, where programs may be forbidden to run.
    mkdir -p /usr/local
    work=$(mktemp -d /usr/local/kube-vip.XXXXXX)
    trap 'rm -rf "$work"' EXIT
    if [ $# = 0 ]; then download; else unpack "$1"; fi
}

fail() {
    echo "kube-vip: $*" >&2
    exit 1
}

download() {
    case $(uname -m) in
    x86_64 | aarch64) name=kube-vip-$(uname -m).tar.gz ;;
    armv7* | armv8*) name=kube-vip-armv7.tar.gz ;;
    armv6*) name=kube-vip-arm.tar.gz ;;
    *) fail "there is no program for this machine ($(uname -m))" ;;
    esac
    if command -v curl >/dev/null; then get='curl -fsSL -o'; else get='wget -qO'; fi
    url=${KUBE_VIP_URL:-@URL@}
    for file in "$name" SHA256SUMS; do $get "$work/$file" "$url/$file" || fail "can't download $url/$file"; done
    (cd "$work" && grep -F "  $name" SHA256SUMS | sha256sum -c >/dev/null) || fail "$url/$name has a wrong checksum. Try again"
    unpack "$work/$name"
}

unpack() {
    tar -C "$work" -xzf "$1"
    if [ -d /run/systemd/system ]; then
        "$work/$program" install
    else
        mkdir -p /usr/local/bin
        mv "$work/$program" "/$program"
        echo "Copied /$program. Have your init system run 'kube-vip start' as root."
    fi
    # The importer, the manual and the completions.
    tar -C / -xzf "$1" --exclude "$program"
}

main "$@"
