#!/bin/sh
# The part of scripts/install that runs on the machine itself, where there may be no bash. Installs the files
# in its own directory: kube-vip, the two units, sysusers.conf, local/ (for /usr/local), and if they exist,
# config.yaml and secret.
#   setup.sh probe              prints what would happen: "overwrites PATH", "keeps PATH" or "refuses REASON"
#   setup.sh install            installs, enables and starts it (root)
#   setup.sh found              prints what is installed, one path per line
#   setup.sh uninstall [state]  removes it; with `state` also its configuration and state (root)
set -eu

here=$(dirname "$0")
program=/usr/local/bin/kube-vip
unit=/etc/systemd/system/kube-vip.service
drain_unit=/etc/systemd/system/kube-vip-drain.service
config=/etc/kube-vip/config.yaml
state=/var/lib/kube-vip
extra_files='bin/kube-vip-import share/man/man8/kube-vip.8 share/bash-completion/completions/kube-vip
    share/zsh/site-functions/_kube-vip share/fish/vendor_completions.d/kube-vip.fish'

main() {
    case ${1:-} in
    probe) probe ;;
    install) install_all ;;
    found) found ;;
    uninstall) uninstall "${2:-}" ;;
    *) sed -n '2,8s/^# *//p' "$0" >&2 && exit 64 ;;
    esac
}

fail() {
    echo "kube-vip: $*" >&2
    exit 1
}

probe() {
    [ -d /run/systemd/system ] || echo "refuses this machine has no systemd. For OpenWrt, use configs/kube-vip.procd"
    ! packaged || echo "refuses the Debian package kube-vip is installed. Upgrade it with apt-get install, or remove it with apt-get purge"
    "$here/kube-vip" version >/dev/null 2>&1 || echo "refuses the program doesn't run on this machine ($(uname -m)). If ${here%/*/*} is mounted with noexec, install on the machine itself, with TMPDIR=$HOME"
    overwrites "$here/kube-vip" "$program"
    overwrites "$here/kube-vip.service" "$unit"
    [ ! -e "$here/secret" ] || overwrites "$here/secret" "${config%/*}/secret"
    if [ ! -e "$here/config.yaml" ]; then
        [ ! -e "$config" ] || echo "keeps $config"
    else
        overwrites "$here/config.yaml" "$config"
        "$here/kube-vip" check -c "$here/config.yaml" >&2 || echo 'refuses the configuration has problems (see above)'
    fi
}

packaged() { [ -e /usr/lib/systemd/system/kube-vip.service ]; }

# Reports PATH if its content would change. A file that can't be read counts as different.
overwrites() {
    [ ! -e "$2" ] || cmp -s "$1" "$2" || echo "overwrites $2"
}

install_all() {
    [ "$(id -u)" = 0 ] || fail 'installing needs root'
    user
    # `kube-vip reload` on one node stores the new configuration on all of them, so the daemon needs write
    # access. Files that are copied to this directory also get its group.
    # Files that are there already get it now, but only while nobody else can replace them by links.
    if [ "$(stat -c %U:%a "${config%/*}" 2>/dev/null)" = root:755 ]; then
        find "${config%/*}" -maxdepth 1 -type f \( -name config.yaml -o -name secret \) -exec chgrp kube-vip {} + -exec chmod g+r {} +
    fi
    [ -g "${config%/*}" ] || install -d -g kube-vip -m 2775 "${config%/*}"
    put "$here/kube-vip" "$program" 755
    put "$here/kube-vip.service" "$unit" 644
    put "$here/kube-vip-drain.service" "$drain_unit" 644 >/dev/null
    for file in $extra_files; do
        [ -e "$here/local/$file" ] || continue
        case $file in bin/*) mode=755 ;; *) mode=644 ;; esac
        put "$here/local/$file" "/usr/local/$file" $mode >/dev/null
    done
    if [ -e "$here/config.yaml" ]; then put "$here/config.yaml" "$config" 640 kube-vip; fi
    if [ -e "$here/secret" ]; then put "$here/secret" "${config%/*}/secret" 640 kube-vip; fi
    systemctl daemon-reload
    systemctl enable --quiet kube-vip.service
    start
}

user() {
    if command -v systemd-sysusers >/dev/null; then
        systemd-sysusers "$here/sysusers.conf"
    elif ! id kube-vip >/dev/null 2>&1; then
        useradd --system --user-group --no-create-home --home-dir "$state" --shell /usr/sbin/nologin kube-vip
    fi
}

# put FROM TO MODE [GROUP]: replaces a file in one step, even if it is a program that is running.
put() {
    if cmp -s "$1" "$2"; then return 0; fi
    mkdir -p "${2%/*}"
    # In the configuration's directory, the daemon could replace the new file by a link.
    case $2 in "${config%/*}"/*) new=${config%/*}.new ;; *) new=$2.new ;; esac
    install -g "${4:-root}" -m "$3" "$1" "$new"
    mv -fT "$new" "$2"
    echo "installed $2"
}

start() {
    if systemctl --quiet is-active kube-vip.service; then
        systemctl restart kube-vip.service
        echo 'restarted kube-vip.service'
    elif [ ! -e "$config" ]; then
        echo "not started yet. Run 'kube-vip up --vip ADDRESS' on the first machine, then 'kube-vip join' on the others"
    elif "$program" check --here -c "$config"; then
        systemctl start kube-vip.service
        echo "started kube-vip.service: $(systemctl show -P StatusText kube-vip.service)"
    else
        echo "not started. Fix $config, then run: systemctl start kube-vip"
    fi
}

found() {
    for path in "$program" "$unit" "$drain_unit" "$unit.d" "${config%/*}" "$state"; do
        [ ! -e "$path" ] || echo "$path"
    done
    ! id kube-vip >/dev/null 2>&1 || echo 'the user kube-vip'
}

uninstall() {
    [ "$(id -u)" = 0 ] || fail 'uninstalling needs root'
    if packaged; then fail 'kube-vip is installed as a Debian package. Remove it with apt-get remove kube-vip, or purge'; fi
    if [ -e "$unit" ]; then systemctl disable --quiet --now kube-vip.service; fi
    if [ -e "$drain_unit" ]; then systemctl stop kube-vip-drain.service; fi
    # Removes addresses that a crash may have left.
    if [ -x "$program" ] && [ -e "$config" ]; then "$program" cleanup -c "$config" || true; fi
    rm -f "$unit" "$drain_unit" "$program"
    for file in $extra_files; do rm -f "/usr/local/$file"; done
    rm -rf "$unit.d" /run/kube-vip /etc/polkit-1/rules.d/50-kube-vip.rules
    systemctl daemon-reload
    systemctl reset-failed kube-vip.service 2>/dev/null || true
    if [ "$1" = state ]; then
        rm -rf "${config%/*}" "$state"
        if id kube-vip >/dev/null 2>&1; then userdel kube-vip; fi
    fi
    left=$(found)
    if [ -n "$left" ]; then echo "kept: $left"; else echo 'removed everything'; fi
}

main "$@"
