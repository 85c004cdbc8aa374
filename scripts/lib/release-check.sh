#!/usr/bin/env bash
# `scripts/release --check`: checks the packages and the chart of a release, then installs it on three machines with
# systemd in each way, and moves the VIP.
#   release-check.sh FOLDER IMAGE
set -euo pipefail
# shellcheck source=scripts/lib/systemd-test.sh
. "$(dirname "$0")/systemd-test.sh"
home=$here/target/release-check release=$1 image=$2 from=http://192.168.0.1:8000

main() {
    ((EUID == 0)) || die 'this needs root'
    need lintian=lintian unshare=util-linux ip=iproute2 ping=iputils-ping python3=python3 pip=python3-pip
    lintian --allow-root --fail-on error,warning "$release"/*.deb
    check_notices
    find_kubernetes
    if have helm; then check_chart; else echo 'skipped the chart: there is no helm'; fi
    debian "$home/debian" bookworm curl podman crun containernetworking-plugins python3-yaml python3-dotenv ||
        die "can't unpack Debian" "$(tail -n3 "$home/debian.log")"
    # Debian 12's podman-compose can't run a container in the machine's network.
    pip install --quiet --no-deps --target "$home/compose" --upgrade podman-compose==1.6.0
    install "$home/compose/podman_compose.py" "$home/debian/usr/local/bin/podman-compose"
    # The test machines run in namespaces, where podman can't manage control groups or file systems.
    printf '[containers]\ncgroups = "disabled"\n[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n' >"$home/debian/etc/containers/containers.conf"
    printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' >"$home/debian/etc/containers/storage.conf"
    export box_group=kube-vip-release-$$
    trap box_groups_end EXIT
    unshare --mount --net --pid --fork --mount-proc --kill-child -- "$0" "$release" "$image" --inside
}

# One crate of each program, and the libraries that Cargo doesn't know.
check_notices() {
    local words
    for words in '<li>curve25519-dalek ' '<li>ring ' '<li>regex-lite ' 'Rich Felker' 'The Rust Standard Library'; do
        grep -qF "$words" "$release/NOTICES.html" || die "NOTICES.html lacks '$words'"
    done
}

check_chart() {
    [[ $(helm template "$release"/*.tgz --set config.vip=$vip) == *"image: $image"* ]] || die "the chart doesn't name $image"
}

inside() {
    local name way
    box_disk=4g # for images
    boxes_begin "$home/boxes"
    python3 -m http.server --bind 192.168.0.1 --directory "$release" 8000 >"$home/web.log" 2>&1 &
    for name in "${nodes[@]}"; do box "$name" "1${name#pi}" "$home/debian"; done
    for name in "${nodes[@]}"; do wait_for "$name has booted" 120 box_is_up "$name"; done
    wait_for 'the release is served' 60 on pi1 curl -fs -o /dev/null "$from/install.sh"
    for way in installer package image; do
        "by_$way"
        wait_for 'one holds the VIP' 60 one_holds
        wait_for 'it answers' 10 answers
        name=$(holders)
        typed "$name" "$remove"
        wait_for 'another holds it' 30 one_holds_other_than "$name"
        ok "by the $way: removed from $name, the address went to $(holders)"
        for name in "${nodes[@]/$name/}"; do [[ ! $name ]] || typed "$name" "$remove"; done
        [[ $way == image ]] || for name in "${nodes[@]}"; do nothing_left "$name"; done
    done
}

on_all() { for name in "${nodes[@]}"; do typed "$name" "$1"; done; }
has_notices() { on pi1 cat "$1/NOTICES.html" | cmp - "$release/NOTICES.html" || fail "the notices aren't in $1"; }
is_safe() { [[ $(on pi1 "$@" status 2>&1) == *'survives the loss'* ]]; }

# Each way installs and starts kube-vip, and sets $remove to the command that removes it.
by_installer() {
    on_all "curl -fsSL $from/install.sh | KUBE_VIP_URL=$from sh"
    has_notices /usr/local/share/doc/kube-vip
    init_and_join
    wait_for 'all three are there' 60 is_safe kube-vip
    remove='cd /; kube-vip uninstall --purge'
}

by_package() {
    local deb
    deb=kube-vip_${image##*:}_$(dpkg --print-architecture).deb
    on_all "cd /tmp && curl -fsSLO $from/$deb && apt-get install -y ./$deb"
    has_notices /usr/share/doc/kube-vip
    init_and_join
    wait_for 'all three are there' 60 is_safe kube-vip
    remove='cd /; apt-get purge -y kube-vip'
}

# Two nodes with compose.yaml, and a witness without any privileges.
by_image() {
    local name secret users in_container=(sh -c 'cd /root && podman-compose exec -T kube-vip /kube-vip "$0"')
    secret=$(printf '%064d' 7)
    on_all "curl -fsSL $from/kube-vip-image.tar | podman load"
    has_notices "$(on pi1 podman image mount "$image")/usr/share/doc/kube-vip"
    [[ $(on pi1 podman run --rm "$image" sample manifest) == *"$image"* ]] || fail "manifests don't name $image"
    for name in pi1 pi2; do
        typed "$name" "mkdir /etc/kube-vip; podman run --rm $image sample config --vip $vip \
            --nodes pi1:192.168.0.11,pi2:192.168.0.12,pi3:192.168.0.13:witness >/etc/kube-vip/config.yaml"
        typed "$name" "echo $secret >/etc/kube-vip/secret; chgrp 65534 /etc/kube-vip/secret && chmod 640 /etc/kube-vip/secret"
        typed "$name" "cd /root && curl -fsSLO $from/compose.yaml && podman-compose up -d"
    done
    typed pi3 "podman run -d --restart always --network host --read-only --cap-drop ALL --user 65534 -e vip_secret=$secret \
        -v kube-vip:/var/lib/kube-vip $image join --witness 192.168.0.11"
    wait_for 'all three are there' 60 is_safe "${in_container[@]}"
    users=$(on pi1 sh -c 'for pid in $(pidof kube-vip); do grep ^Uid /proc/$pid/status; done' | cut -f2 | sort | xargs)
    [[ $users == '0 65534 65534' ]] ||
        fail "the container's processes have the users $users, but only the keeper may be root, not the daemon or the launcher"
    typed pi1 'echo "# changed" >>/etc/kube-vip/config.yaml'
    wait_for 'a reload works' 60 on pi1 "${in_container[@]}" reload
    remove='podman stop --all'
}

if [[ ${3:-} == --inside ]]; then inside; else main; fi
