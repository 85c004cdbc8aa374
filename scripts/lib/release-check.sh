# `scripts/release --check`: installs the release on three machines with systemd, in every way that the release
# notes describe, and moves the address. Prints how many commands and seconds this takes. Sourced by scripts/release.

. "$here/scripts/lib/booted.sh"

check_release() {
    local home=$here/target/package/check
    make_release "$out.again"
    diff -r "$out" "$out.again" || die 'two builds of the same source gave different releases'
    rm -rf "$out.again"
    ok 'two builds gave the same bytes'
    mkdir -p "$home"
    ((EUID == 0)) || { printf '%sSKIPPED the installation tests, which need root%s\n' "$red" "$plain" && return; }
    need unshare=util-linux ip=iproute2 ping=iputils-ping python3=python3 pip=python3-pip
    debian "$home/containers" bookworm curl ca-certificates podman crun containernetworking-plugins python3-yaml python3-dotenv ||
        die "can't unpack Debian" "$(tail -n3 "$home/containers.log")"
    # Debian 12's podman-compose can't run a container in the machine's network.
    pip install --quiet --no-deps --target "$home/compose" --upgrade podman-compose==1.6.0
    install "$home/compose/podman_compose.py" "$home/containers/usr/local/bin/podman-compose"
    # The test machines run in namespaces, where podman can't manage control groups or file systems.
    printf '[containers]\ncgroups = "disabled"\n[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n' >"$home/containers/etc/containers/containers.conf"
    printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' >"$home/containers/etc/containers/storage.conf"
    export box_group=kube-vip-release-$$ BOX_SHARED=''
    trap box_groups_end EXIT
    unshare --mount --net --pid --fork --mount-proc --kill-child -- bash -euo pipefail -c \
        'here=$1; for part in booted release-check; do . "$1/scripts/lib/$part.sh"; done; release_inside "${@:2}"' \
        "${0##*/}" "$here" "$home" "$out" "$image:$version"
}

release_inside() {
    local name way took
    home=$1 from=http://192.168.0.200:8000 image=$3 secret=$(printf '%064d' 7)
    box_disk=4g # for images
    boxes_begin "$home/boxes"
    python3 -m http.server --bind 192.168.0.200 --directory "$2" 8000 >"$home/web.log" 2>&1 &
    for name in "${nodes[@]}"; do box "$name" "${name#pi}" "$home/containers"; done
    for name in "${nodes[@]}"; do wait_for "$name has booted" 120 box_is_up "$name"; done
    for way in script package image compose; do
        rm -f "$box_home/commands" && began=${EPOCHREALTIME/./}
        "by_$way"
        wait_for 'one holds the address' 60 one_holds
        wait_for 'it answers' 10 answers
        took=$(((${EPOCHREALTIME/./} - began) / 100000))
        wait_for 'all three are there' 60 all_listen # the third node may still be joining
        name=$(holders)
        "stop_$way" "$name" >/dev/null
        wait_for 'another holds it' 30 one_holds_other_than "$name"
        ok "by $way: $(wc -l <"$box_home/commands") commands on three machines, $((took / 10)).$((took % 10)) s until the address answered; stopped on $name, it went to $(holders)"
        for name in "${nodes[@]}"; do "remove_$way" "$name" >"$home/$name.typed" 2>&1 || fail "can't remove it from $name: $(<"$home/$name.typed")"; done
        [[ ! $(holders) ]] || fail 'the address outlives the program'
    done
}

all_listen() {
    local n
    for n in 1 2 3; do (exec 3<>"/dev/tcp/192.168.0.$n/10000") 2>/dev/null || return 1; done
}

by_script() {
    local name
    for name in "${nodes[@]}"; do typed "$name" "curl -fsSL $from/install.sh | KUBE_VIP_URL=$from sh"; done
    up_and_join
}
stop_script() { on "$1" systemctl stop kube-vip; }
remove_script() { on "$1" sh -c "curl -fsSL $from/install.sh | sh -s uninstall state" && [[ ! $(on "$1" find / -xdev -name '*kube-vip*' -not -path '/var/log/*') ]]; }

by_package() {
    local name deb
    deb=kube-vip_${image##*:}_$(dpkg --print-architecture).deb
    for name in "${nodes[@]}"; do typed "$name" "cd /tmp && curl -fsSLO $from/$deb && apt-get install -y ./$deb"; done
    up_and_join
}
stop_package() { stop_script "$1"; }
remove_package() { on "$1" apt-get purge -y kube-vip; }

# Two that may hold the address, with no more than they need, and one that only votes, as nobody.
by_image() {
    local name run="podman run -d --name kube-vip --restart always --network host --read-only --cap-drop ALL -e vip_secret=$secret -v kube-vip:/var/lib/kube-vip"
    for name in "${nodes[@]}"; do typed "$name" "curl -fsSL $from/kube-vip-image.tar | podman load"; done
    for name in pi1 pi2; do
        typed "$name" "mkdir -p /etc/kube-vip; podman run --rm $image sample config --vip $vip --timing wifi \
            --peers pi1:192.168.0.1,pi2:192.168.0.2,pi3:192.168.0.3:witness >/etc/kube-vip/config.yaml"
        typed "$name" "$run -v /etc/kube-vip:/etc/kube-vip --cap-add NET_ADMIN --cap-add NET_RAW $image"
    done
    typed pi3 "$run --user 65534 $image witness 192.168.0.1"
}
stop_image() { on "$1" podman stop kube-vip; }
remove_image() { on "$1" sh -c 'podman rm -f -t 10 kube-vip; podman volume rm kube-vip; podman rmi -a; rm -rf /etc/kube-vip'; }

by_compose() {
    local name
    for name in "${nodes[@]}"; do
        typed "$name" "curl -fsSL $from/kube-vip-image.tar | podman load"
        typed "$name" "mkdir -p /etc/kube-vip; podman run --rm $image sample config --vip $vip --timing wifi \
            --peers pi1:192.168.0.1,pi2:192.168.0.2,pi3:192.168.0.3 >/etc/kube-vip/config.yaml; echo $secret >/etc/kube-vip/secret"
        typed "$name" 'chown -R 65534 /etc/kube-vip && chmod 600 /etc/kube-vip/secret'
        typed "$name" "cd /root && curl -fsSLO $from/compose.yaml && podman-compose up -d"
    done
    wait_for 'all three are there' 60 all_listen
    [[ $(on pi1 sh -c 'for name in $(grep -lx kube-vip /proc/[0-9]*/comm); do grep ^Uid "${name%comm}status"; done' | cut -f2 | sort -u) == 65534 ]] ||
        fail 'a process of the container is root'
    wait_for 'status works in the container' 60 on pi1 sh -c 'cd /root && podman-compose exec -T kube-vip /kube-vip status'
    on pi1 sh -c 'echo "# changed" >>/etc/kube-vip/config.yaml'
    wait_for 'a reload reaches all nodes' 60 on pi1 sh -c 'cd /root && podman-compose exec -T kube-vip /kube-vip reload'
}
stop_compose() { on "$1" sh -c 'cd /root && podman-compose down'; }
remove_compose() { stop_compose "$1" && on "$1" rm -r /etc/kube-vip; }
