#!/bin/sh
# Installs or upgrades kube-vip @VERSION@ in /usr/local. It keeps the configuration and the secret.
#   curl -fsSL @URL@/install.sh | sudo sh
#   sudo sh install.sh FILE         installs this archive of a release instead of downloading one
#   sudo sh install.sh uninstall    removes it
#   sudo sh install.sh purge        also removes its configuration, state and user
# $KUBE_VIP_URL: another address of the release.
set -eu
umask 022
program=/usr/local/bin/kube-vip
config=/etc/kube-vip/config.yaml

main() {
    [ "$(id -u)" = 0 ] || fail 'this needs root: run it with sudo'
    [ ! -e /usr/lib/systemd/system/kube-vip.service ] || fail 'the Debian package is installed. Upgrade or remove it with apt'
    case ${1:-} in
    uninstall) uninstall ;;
    purge) uninstall && purge ;;
    *)
        # Not in /tmp, where programs may be forbidden to run.
        mkdir -p /usr/local
        work=$(mktemp -d /usr/local/kube-vip.XXXXXX)
        trap 'rm -rf "$work"' EXIT
        if [ $# = 0 ]; then download; else unpack "$1"; fi
        if has_systemd && systemctl is-active --quiet kube-vip; then systemctl restart kube-vip; fi
        [ -e $config ] || echo "Next: 'sudo kube-vip init --vip ADDRESS' on the first machine"
        ;;
    esac
}

fail() {
    echo "kube-vip: $*" >&2
    exit 1
}

has_systemd() { [ -d /run/systemd/system ]; }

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

# Replaces each file in one step, so that an interruption leaves no half of a program.
unpack() {
    mkdir "$work/root"
    tar -C "$work/root" -xzf "$1"
    version=$("$work/root$program" --version) || fail "the program doesn't run on this machine ($(uname -m))"
    for file in $(tar -tzf "$1"); do
        mkdir -p "/${file%/*}"
        cp "$work/root/$file" "/$file.new"
        sync "/$file.new"
        mv "/$file.new" "/$file"
    done
    echo "installed $version"
}

uninstall() {
    if has_systemd && [ -e /etc/systemd/system/kube-vip.service ]; then
        systemctl disable --quiet --now kube-vip kube-vip-drain || fail "can't stop the service"
    fi
    # The rules for `spread` outlive the service.
    $program node cleanup -c $config >/dev/null 2>&1 || true
    rm -rf /etc/systemd/system/kube-vip.service /etc/systemd/system/kube-vip.service.d /etc/systemd/system/kube-vip-drain.service \
        /etc/polkit-1/rules.d/50-kube-vip.rules /run/kube-vip
    cd /usr/local
    rm -rf bin/kube-vip bin/kube-vip-import lib/sysusers.d/kube-vip.conf share/doc/kube-vip share/man/man8/kube-vip.8 \
        share/bash-completion/completions/kube-vip share/zsh/site-functions/_kube-vip share/fish/vendor_completions.d/kube-vip.fish
    if has_systemd; then systemctl daemon-reload; fi
    echo 'removed the program and its service'
}

purge() {
    rm -rf /etc/kube-vip /var/lib/kube-vip
    if id kube-vip >/dev/null 2>&1; then userdel kube-vip; fi
    echo 'removed its configuration, state and user'
}

main "$@"
