#!/usr/bin/env bash
# `scripts/test booted`: an administrator's day on Debian 12 and 13 machines with systemd, from installation to removal.
# Types the commands of the pages, and lists those that it doesn't.
#   scripts/test booted [--binaries DIR]    DIR: the output of scripts/build-static. By default, builds it
#   scripts/test booted --only PART… [--program FILE]
#       only these parts of the day (functions of this file, such as service_moved), on three machines with Debian 12
#       that already share an address. FILE: the program, by default target/debug/kube-vip
# The first run also unpacks both releases of Debian into target/booted. Sourced by scripts/release --check.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
. "$here/scripts/lib/common.sh"
. "$here/scripts/lib/boxes.sh"

vip=192.168.0.100
nodes=(pi1 pi2 pi3)

main() {
    local home=$here/target/booted release releases=(bookworm trixie) parts=() program=$here/target/debug/kube-vip
    if [[ ${1:-} == --only ]]; then
        releases=(bookworm)
        while shift && (($#)); do
            if [[ $1 == --program ]]; then program=${2:?a file} && shift; else parts+=("$1"); fi
        done
        declare -F "${parts[@]:-none}" >/dev/null || die "unknown part: ${parts[*]}" 'name functions of scripts/lib/booted.sh'
    fi
    ((EUID == 0)) || skip 'it needs root'
    need unshare=util-linux ip=iproute2 ping=iputils-ping curl=curl ssh=openssh-client python3=python3
    export box_group=kube-vip-booted-$$ BOX_SHARED=$home/shared
    unshare --mount mount -t cgroup2 cgroup2 /mnt || skip 'control groups (version 2) are necessary'
    for release in "${releases[@]}"; do
        debian "$home/$release" "$release" polkitd network-manager ifupdown firewalld ufw postgresql dnsmasq ||
            skip "can't unpack Debian: $(tail -n1 "$home/$release.log")"
    done
    rm -rf "$BOX_SHARED"
    if ((${#parts[@]})); then files_to_install "$program"; else packages "$@"; fi
    trap box_groups_end EXIT
    unshare --mount --net --pid --fork --mount-proc --kill-child -- "${BASH_SOURCE[0]}" --inside "$home" "${parts[@]}"
}

skip() {
    [[ -z ${CI:-} ]] || die "CI must not skip this: $1"
    printf '%sskipped: %s%s\n' "$red" "$1" "$plain"
    exit
}

# Builds the package, and a newer one with the same program.
packages() {
    local next
    "$here/scripts/package" "$@" --out "$BOX_SHARED" "$(dpkg --print-architecture)"
    mv "$BOX_SHARED"/kube-vip_*.deb "$BOX_SHARED/now.deb"
    next=$(mktemp -d)
    dpkg-deb -R "$BOX_SHARED/now.deb" "$next"
    sed -i 's/^Version: .*/Version: 9/' "$next/DEBIAN/control"
    dpkg-deb -b "$next" "$BOX_SHARED/next.deb" >/dev/null
    cp "$next/usr/bin/kube-vip" "$here"/tests/imported/*.* "$BOX_SHARED"
    rm -r "$next"
}

# files_to_install PROGRAM: collects what scripts/install would copy to a machine.
files_to_install() {
    need strip=binutils
    mkdir -p "$BOX_SHARED"
    strip -o "$BOX_SHARED/kube-vip" "$1"
    cp "$here/packaging/install.sh" "$BOX_SHARED"
    (cd "$here" && . scripts/lib/archive.sh && archive "$BOX_SHARED/kube-vip" "$BOX_SHARED/kube-vip.tar.gz")
    cat >"$BOX_SHARED/config.yaml" <<CONFIG
peers: ["pi1:192.168.0.1", "pi2:192.168.0.2", "pi3:192.168.0.3"]
vip: $vip
timing: {heartbeat: 300ms, lease: 2s}
CONFIG
    "$1" keygen >"$BOX_SHARED/secret"
}

#---------------------------------------------------------------- words of the story

fail() {
    printf '%s✗ %s%s\n' "$red" "$1" "$plain" >&2
    for name in "${nodes[@]}"; do
        printf -- '---- %s\n' "$name" >&2
        on "$name" journalctl -u kube-vip --no-pager -n 40 >&2 || true
        on "$name" sh -c '! command -v podman >/dev/null || podman logs --tail 40 kube-vip' >&2 || true
    done
    exit 1
}

said=0
ok() {
    said=$((said + 1))
    printf '%s✓ %s%s (%d s)\n' "$green" "$1" "$plain" "$SECONDS"
}

# wait_for WHAT SECONDS COMMAND…: repeats the command until it succeeds.
wait_for() {
    local what=$1 end=$((SECONDS + $2))
    shift 2
    until "$@"; do
        ((SECONDS < end)) || fail "gave up waiting until $what"
        sleep 0.1
    done
}

# typed NAME COMMAND: runs a command exactly as a page shows it, in /etc/kube-vip. Its output goes to $box_home/typed.NAME.
typed() {
    echo "$2" >>"$box_home/commands"
    on "$1" sh -c "cd /etc/kube-vip 2>/dev/null; $2" >"$box_home/typed.$1" 2>&1 || fail "$1: $2: $(tail -n 20 "$box_home/typed.$1")"
}

has_vip() { [[ $(on "$1" ip -o addr show to "$vip") ]]; }

holders() {
    local name
    for name in "${nodes[@]}"; do if has_vip "$name"; then echo "$name"; fi; done
}

takes() { on "$1" kube-vip handover --to "$1" >/dev/null 2>&1; }
one_holds() { [[ $(holders | wc -l) == 1 ]]; }
one_holds_other_than() { one_holds && [[ $(holders) != "$1" ]]; }
show() { on "$1" systemctl show -P "$2" kube-vip; }
is() { [[ $(show "$1" "$2") == "$3" ]]; }

#---------------------------------------------------------------- the day

inside() {
    home=$1 debian12=$1/bookworm debian13=$1/trixie
    trap '[[ $? == 0 ]] || echo "stopped at: $BASH_COMMAND" >&2' EXIT
    boxes_begin "$home/boxes"
    if (($# > 1)); then only "${@:2}"; else whole_day; fi
    printf '\n%d passed, 0 failed\n' "$said"
}

# only PART…
only() {
    local name part pid pids=()
    for name in "${nodes[@]}"; do box "$name" "${name#pi}" "$debian12"; done
    for name in "${nodes[@]}"; do wait_for "$name has booted" 60 box_is_up "$name"; done
    for name in "${nodes[@]}"; do typed "$name" 'cd /mnt/host; install -Dm640 -t /etc/kube-vip config.yaml secret; sh install.sh kube-vip.tar.gz' & pids+=($!); done
    for pid in "${pids[@]}"; do wait "$pid" || exit 1; done
    wait_for 'one of them has the address' 30 one_holds
    for name in "${nodes[@]}"; do wait_for "all are connected to $name" 20 all_connected "$name"; done
    ok "three machines have booted: $(holders) has the address"
    for part; do "$part"; done
}

whole_day() {
    local name
    box pi1 1 "$debian12" networking
    box pi2 2 "$debian13" NetworkManager
    box pi3 3 "$debian12"
    for name in "${nodes[@]}"; do wait_for "$name has booted" 60 box_is_up "$name"; done
    ok 'three machines have booted: Debian 12 and 13, with ifupdown, NetworkManager and systemd-networkd'
    installed
    formed
    confined
    reconfigured
    forwarded
    firewalled
    ordered_by_group
    added
    replaced
    readdressed
    upgraded
    stopped
    hung
    networks_restarted
    interface_renamed
    disk_filled
    drained
    all_rebooted
    secret_replaced
    programs_as_root
    service_moved
    service_watched
    advice_followed
    removed
    by_ssh
    by_hand
    as_pair
    all_typed
}

# The name of the package is the page's, which is for another processor.
install_package() {
    local command='apt install ./kube-vip_0.1.0_arm64.deb'
    echo "$command" >>"$box_home/commands"
    echo y | on "$1" sh -c "cp /mnt/host/${2:-now}.deb /tmp/kube-vip_0.1.0_arm64.deb; cd /tmp; $command" >"$box_home/typed.$1" 2>&1 ||
        fail "$1: $command: $(tail "$box_home/typed.$1")"
}

# Two of the machines have a firewall.
installed() {
    local name pid pids=()
    on pi2 ufw --force enable >/dev/null
    on pi3 systemctl enable --quiet --now firewalld
    for name in "${nodes[@]}"; do install_package "$name" & pids+=($!); done
    for pid in "${pids[@]}"; do wait "$pid" || exit 1; done
    for name in "${nodes[@]}"; do
        [[ $(on "$name" systemctl is-enabled kube-vip) == enabled ]] || fail 'the service is not enabled'
        is "$name" ActiveState inactive || fail 'started without a configuration'
    done
    typed pi2 'ufw allow 10000'
    typed pi3 'firewall-cmd --permanent --add-port=10000/tcp --add-port=10000/udp'
    typed pi3 'firewall-cmd --reload'
    on pi1 sh -c 'cp /mnt/host/*.c*f* /etc/kube-vip'
    typed pi1 'kube-vip import keepalived.conf haproxy.cfg > config.yaml'
    on pi1 sh -c 'rm /etc/kube-vip/*'
    ok 'installed: service enabled, nothing started without a configuration, firewalls opened'
}

# up_and_join [WITNESS]: types `up` on the first of $nodes and `join` on the others, then presses Enter on the first.
# If WITNESS is a machine, a user without privileges runs `kube-vip witness` there.
up_and_join() {
    local name secret enter pid pids=() up=$box_home/typed.${nodes[0]}
    rm -f "$box_home/enter" "$up"
    mkfifo "$box_home/enter"
    typed "${nodes[0]}" "kube-vip up --vip $vip" <"$box_home/enter" &
    pids+=($!)
    exec {enter}>"$box_home/enter"
    wait_for 'up prints a secret' 10 grep -qsE '[0-9a-f]{64}' "$up"
    secret=$(grep -oE '[0-9a-f]{64}' "$up")
    for name in "${nodes[@]:1}"; do
        typed "$name" 'kube-vip join 192.168.0.1' <<<"$secret" &
        pids+=($!)
    done
    if [[ ${1:-} ]]; then
        echo 'kube-vip witness 192.168.0.1' >>"$box_home/commands"
        on "$1" setpriv --reuid 65534 --regid 65534 --clear-groups env HOME=/tmp/nobody kube-vip witness 192.168.0.1 <<<"$secret" >"$box_home/witness" 2>&1 &
    fi
    wait_for 'the others have joined' 20 have_joined "$up" $((${#nodes[@]} - 1 + $#))
    echo >&"$enter"
    exec {enter}>&-
    for pid in "${pids[@]}"; do wait "$pid" || exit 1; done
}
have_joined() { [[ $(grep -c '^[^ ]* (192' "$1") == "$2" ]]; }

formed() {
    local name
    up_and_join
    wait_for 'one of them has the address' 30 one_holds
    wait_for 'it answers' 10 answers
    for name in "${nodes[@]}"; do wait_for "all are connected to $name" 10 all_connected "$name"; done
    ok "up and join: $(holders) has the address"
}
answers() { ping -c1 -W1 "${1:-$vip}" >/dev/null; }
all_connected() {
    echo 'kube-vip status' >>"$box_home/commands"
    [[ $(on "$1" kube-vip status | grep -c '^peer .* connected') == $((${#nodes[@]} - 1)) ]]
}

# value NAME PID KEY: prints a value from /proc/PID/status.
value() { on "$1" sed -n "s/^$3:[[:space:]]*//p" "/proc/$2/status"; }
keeper() { show "$1" MainPID; }
daemon() { on "$1" cat "/proc/$(keeper "$1")/task/$(keeper "$1")/children" | tr -d ' '; }
niceness() { on "$1" sed 's/.*) //' "/proc/$2/stat" | cut -d' ' -f17; }

# systemd can't set higher limits than root has here.
may_raise_limits() { ((0x$(sed -n 's/^CapEff:[[:space:]]*//p' /proc/self/status) >> 24 & 1)); }

# Checks the privileges of each process, as the kernel reports them.
confined() {
    local name keeper daemon pid uid
    may_raise_limits || printf '  %snot tested: locked memory, because root has no CAP_SYS_RESOURCE here%s\n' "$red" "$plain"
    for name in pi1 pi2; do
        keeper=$(keeper "$name") daemon=$(daemon "$name") uid=$(on "$name" id -u kube-vip)
        for pid in "$keeper" "$daemon"; do
            [[ $(value "$name" "$pid" Uid) == "$uid"* ]] || fail "process $pid is not the user kube-vip"
            [[ $(value "$name" "$pid" NoNewPrivs),$(value "$name" "$pid" Seccomp) == 1,2 ]] || fail "process $pid is not confined"
            [[ $(value "$name" "$pid" CapAmb) == 0000000000000000 ]] || fail "process $pid has ambient capabilities"
            [[ $(niceness "$name" "$pid") == -20 ]] || fail "process $pid doesn't have high priority"
            ! may_raise_limits || [[ $(value "$name" "$pid" VmLck) != '0 kB' ]] || fail "process $pid has not locked its memory"
        done
        [[ $(value "$name" "$keeper" CapPrm) == 0000000000003400 ]] || fail 'the keeper has other capabilities than NET_ADMIN, NET_RAW and NET_BIND_SERVICE'
        [[ $(value "$name" "$daemon" CapPrm) == 0000000000000400 ]] || fail 'the daemon has other capabilities than NET_BIND_SERVICE'
        [[ $(on "$name" stat -c %U:%a /var/lib/kube-vip /run/kube-vip | paste -sd' ') == 'kube-vip:700 kube-vip:750' ]] || fail 'wrong owner or mode of the directories'
    done
    ok 'both processes run confined, with the expected user and capabilities'
}

# edit NAME COMMAND: changes the configuration with sed, and reloads it.
edit() {
    on "$1" sed -i "$2" /etc/kube-vip/config.yaml
    typed "$1" 'kube-vip reload'
}

# All machines run on one, so they need more time than `timing: lan` allows.
reconfigured() {
    local name
    edit pi2 's/^#timing: .*/timing: wifi/'
    edit pi3 's/^vip: .*/vip: 192.168.0.101/'
    wait_for 'the new address answers' 20 answers 192.168.0.101
    ! answers || fail 'the old address answers'
    on pi1 sed -i "s/^vip: .*/vip: $vip/" /etc/kube-vip/config.yaml
    typed pi1 'systemctl reload kube-vip'
    wait_for 'the address answers again' 20 answers
    for name in pi1 pi3; do on pi2 cat /etc/kube-vip/config.yaml | on "$name" cmp - /etc/kube-vip/config.yaml || fail "$name has another configuration"; done
    ok 'reload: an address changed in one file has changed on all machines'
}

# Sends enough data through the balancer that it uses splice(2), to check that the system call filter allows it.
forwarded() {
    mkdir -p "$home/web"
    head -c 64M /dev/urandom >"$home/web/file"
    python3 -m http.server --bind 192.168.0.200 --directory "$home/web" 8080 >"$home/web.log" 2>&1 &
    wait_for 'the backend listens' 10 curl -sf -o "$home/got" http://192.168.0.200:8080/
    edit pi1 '$a loadBalancers: [{port: 80, bindToVip: true, backends: [192.168.0.200:8080]}]'
    on pi2 ufw allow 80 >/dev/null
    on pi3 firewall-cmd --add-port=80/tcp >/dev/null
    wait_for 'the balancer answers' 10 curl -sf -o "$home/got" "http://$vip/"
    curl -sf --max-time 60 -o "$home/got" "http://$vip/file" || fail 'the balancer forwards nothing'
    cmp "$home/web/file" "$home/got" || fail 'the balancer changed the data'
    rm -r "$home/web/file" "$home/got"
    edit pi1 '/^loadBalancers: /d'
    ok 'forwarded 64 MiB from port 80 of the address to a backend, under the filter'
}

# Debian's dnsmasq and PostgreSQL behind its firewalld: a port is open at the shared address if it is at the machine's own.
firewalled() {
    local name pid pids=() started=()
    for name in "${nodes[@]}"; do start_servers "$name" & pids+=($!); done
    for pid in "${pids[@]}"; do wait "$pid" || fail 'dnsmasq or PostgreSQL does not start'; done
    for name in "${nodes[@]}"; do
        if on "$name" systemctl --quiet is-active firewalld; then
            on "$name" firewall-cmd --quiet --add-port=53/udp --add-port=5432/tcp
        fi
    done
    open_ports_are '53/udp 5432' 53/udp
    ok 'without a firewall, dnsmasq answers at every address, and PostgreSQL only where it listens'
    for name in "${nodes[@]}"; do
        if on "$name" systemctl --quiet is-active firewalld; then
            on "$name" firewall-cmd --quiet --reload
        else
            on "$name" sh -ec 'firewall-offline-cmd --quiet --add-port=10000/tcp --add-port=10000/udp; systemctl start firewalld'
            started+=("$name")
        fi
    done
    open_ports_are '' ''
    ok 'with firewalld, both are closed at every address, whichever machine has the shared one'
    for name in "${nodes[@]}"; do on "$name" firewall-cmd --quiet --add-port=53/udp; done
    open_ports_are 53/udp 53/udp
    ok 'firewalld has opened 53/udp: dnsmasq answers at every address, and PostgreSQL at none'
    for name in "${nodes[@]}"; do
        [[ $(on "$name" cat /proc/sys/net/ipv{4,6}/ip_nonlocal_bind) != *1* ]] || fail "ip_nonlocal_bind is set on $name"
        on "$name" sh -ec 'systemctl stop dnsmasq "postgresql*"; rm /etc/dnsmasq.d/test /etc/postgresql/*/main/conf.d/test.conf'
    done
    for name in "${started[@]}"; do
        on "$name" sh -ec 'systemctl stop firewalld; ufw reload' >/dev/null # firewalld may have deleted its rules
    done
}

# dnsmasq listens on all addresses, and PostgreSQL on the machine's own.
start_servers() {
    on "$1" sh -ec "echo address=/server.lan/192.168.0.${1#pi} >/etc/dnsmasq.d/test
        for d in /etc/postgresql/*/main/conf.d; do echo \"listen_addresses = '192.168.0.${1#pi}'\" >\$d/test.conf; done
        if grep -q ^ENABLED=yes /etc/ufw/ufw.conf; then ufw allow 53; ufw allow 5432; fi >/dev/null
        systemctl start dnsmasq postgresql"
}

# open_ports_are OWN SHARED: gives the address to each machine in turn, and compares what a client reaches.
open_ports_are() {
    local name
    for name in "${nodes[@]}"; do
        wait_for "$name takes the address" 30 eval "takes $name; has_vip $name"
        wait_for 'it answers' 10 answers
        wait_for "the open ports of $name are '$1'" 20 has_open_ports "192.168.0.${name#pi}" "$1"
        has_open_ports "$vip" "$2" || fail "on $name, the open ports of $vip are '$(open_ports "$vip")' instead of '$2'"
    done
}
has_open_ports() { [[ $(open_ports "$1") == "$2" ]]; }

# open_ports ADDRESS: asks the name server, and asks PostgreSQL whether it has TLS. Prints the ports that answer.
open_ports() {
    python3 - "$1" <<'PYTHON'
import socket, sys
def answers(kind, port, question):
    with socket.socket(type=kind) as client:
        client.settimeout(3)
        try:
            client.connect((sys.argv[1], port))
            client.send(question)
            return client.recv(512)
        except OSError:
            return None
dns = answers(socket.SOCK_DGRAM, 53, b"id\1\0\0\1\0\0\0\0\0\0\6server\3lan\0\0\1\0\1")
database = answers(socket.SOCK_STREAM, 5432, bytes.fromhex("0000000804d2162f"))
print(*(port for port, answer in (("53/udp", dns), ("5432", database)) if answer))
PYTHON
}

# Runs commands as a member of the group kube-vip, not as root.
ordered_by_group() {
    local holder command
    holder=$(holders)
    on "$holder" useradd -G kube-vip alice
    for command in handover cordon uncordon; do
        on "$holder" setpriv --reuid alice --regid alice --init-groups kube-vip "$command" >/dev/null || fail "$command as alice"
    done
    wait_for 'another has it' 10 one_holds_other_than "$holder"
    ok 'handover, cordon and uncordon by a member of the group kube-vip'
}

added() {
    box pi4 4 "$debian13"
    wait_for 'pi4 has booted' 60 box_is_up pi4
    install_package pi4
    typed pi1 'kube-vip node add pi4:192.168.0.4'
    on pi1 cat /etc/kube-vip/secret | typed pi4 'kube-vip join 192.168.0.1'
    nodes+=(pi4)
    wait_for 'pi4 votes' 30 votes pi4 192.168.0.4
    ok 'node add and join: the fourth machine votes'
}
votes() {
    typed pi1 'kube-vip node list'
    grep -qE "^$1 +$2 +here +votes" "$box_home/typed.pi1"
}

# The new machine keeps its own host name.
replaced() {
    unplug pi3
    nodes=(pi1 pi2 pi4)
    wait_for 'another has the address' 20 one_holds
    box new 13 "$debian12" NetworkManager
    wait_for 'the new machine has booted' 60 box_is_up new
    install_package new
    typed pi1 'kube-vip node replace pi3:192.168.0.13'
    on pi1 cat /etc/kube-vip/secret | typed new 'kube-vip join 192.168.0.1'
    nodes+=(new)
    wait_for 'the new machine votes' 30 votes pi3 192.168.0.13
    typed pi1 'kube-vip node remove pi4'
    typed pi4 'apt purge -y kube-vip'
    unplug pi4
    nodes=(pi1 pi2 new)
    wait_for 'one has the address' 20 one_holds
    ok 'node replace and join: a new machine has replaced a dead one'
}

readdressed() {
    on new sh -c 'nmcli connection modify lan ipv4.addresses 192.168.0.14/24; nmcli connection up lan' >/dev/null
    wait_for 'the others miss it' 20 eval '! all_connected pi1'
    typed pi1 'kube-vip node replace pi3:192.168.0.14'
    typed new 'kube-vip join 192.168.0.1'
    wait_for 'it votes' 30 votes pi3 192.168.0.14
    ok 'a machine has another address of its own'
}

# The holder last, then back to the old package.
upgraded() {
    local version name holder
    for version in next now; do
        holder=$(holders)
        for name in ${nodes[*]/$holder/} "$holder"; do
            install_package "$name" "$version"
            is "$name" ActiveState active || fail "$name isn't active after the upgrade"
            wait_for "$name is connected again" 20 all_connected "$name"
        done
        wait_for 'one has the address' 20 one_holds
        ok "installed the package '$version' on one machine after the other: $(holders) has the address"
    done
}

stopped() {
    local holder who restarts
    holder=$(holders)
    on "$holder" systemctl stop kube-vip || fail 'systemctl stop failed'
    ! has_vip "$holder" || fail 'the address is still there'
    [[ $(show "$holder" Result) == success ]] || fail "stopped with $(show "$holder" Result)"
    wait_for 'another has it' 10 one_holds_other_than "$holder"
    on "$holder" systemctl start kube-vip || fail 'systemctl start failed'
    ok "systemctl stop: the address went from $holder to $(holders)"
    for who in keeper daemon all; do
        wait_for 'one has it' 20 one_holds
        holder=$(holders) restarts=$(show "$holder" NRestarts)
        case $who in
        all) on "$holder" systemctl kill -s KILL kube-vip ;;
        *) on "$holder" kill -9 "$($who "$holder")" ;;
        esac
        wait_for "$holder is started again after kill -9 of $who" 30 restarted "$holder" "$restarts"
        wait_for "$holder is active" 30 is "$holder" ActiveState active
        wait_for 'one has it' 20 one_holds
        ok "kill -9 of $who on $holder: started again; $(holders) has the address"
    done
}
restarted() { (($(show "$1" NRestarts) > $2)); }

hung() {
    local holder restarts begun=$SECONDS
    holder=$(holders) restarts=$(show "$holder" NRestarts)
    on "$holder" kill -STOP "$(daemon "$holder")"
    wait_for 'another has it' 10 one_holds_other_than "$holder"
    wait_for "the watchdog notices on $holder" 40 restarted "$holder" "$restarts"
    wait_for "$holder is active" 30 is "$holder" ActiveState active
    ok "kill -STOP of the daemon on $holder: another had the address, and the watchdog had it started again after $((SECONDS - begun)) s"
}

# These commands remove all addresses from the interface.
networks_restarted() {
    local name command
    for name in pi1 pi2 new; do
        takes "$name" || true
        case $name in pi1) command='systemctl restart networking' ;; *) command='nmcli connection up lan' ;; esac
        typed "$name" "$command"
        wait_for "one has the address after $command" 20 one_holds
        wait_for 'it answers' 10 answers
    done
    ok 'the address stays, or moves, when ifupdown or NetworkManager restarts the network'
}

interface_renamed() {
    on pi1 sh -ec 'ip link set eth0 down; ip link set eth0 name lan0; ip link set lan0 up'
    typed pi1 'systemctl restart kube-vip'
    wait_for 'pi1 can have the address again' 20 takes pi1
    has_vip pi1 || fail 'pi1 does not have the address'
    ok 'an interface has a new name: after a restart, the node uses it'
}

disk_filled() {
    on pi1 sh -c 'cat /dev/zero >/full 2>/dev/null' || true
    on pi1 systemctl restart kube-vip || fail 'does not start with a full disk'
    wait_for 'one has the address' 20 one_holds
    wait_for 'status reports the disk' 20 status_has pi1 '^  disk .*ERROR'
    on pi1 rm /full
    wait_for 'status is fine again' 30 status_lacks pi1 '^  disk'
    ok 'a full disk: the address stays available, and status reports it until there is space'
}
status_has() { grep -q "$2" <<<"$(on "$1" kube-vip status)"; }
status_lacks() { ! status_has "$@"; }

# All machines serve. One reboots, and its service still answers until the last client has left.
drained() {
    local name client
    for name in "${nodes[@]}"; do
        on "$name" sh -c "cat >/etc/systemd/system/name.service; systemctl --quiet enable --now name" <<'UNIT'
[Service]
ExecStart=python3 -c "from socketserver import *; from socket import gethostname; \
    ThreadingTCPServer(('', 7000), lambda c, *_: [c.send(gethostname().encode() + bytes([10])) for _ in c.makefile()]).serve_forever()"
[Install]
WantedBy=multi-user.target
UNIT
    done
    on pi2 ufw allow 7000 >/dev/null
    edit pi1 '$a spread: [7000]'
    for name in pi2 new pi1; do wait_for "$name serves" 30 connect_to "$name"; done
    on pi1 systemctl reboot
    wait_for 'pi1 takes no new clients' 20 is_draining pi1
    wait_for 'everything else on pi1 had time to stop' 20 has_passed $((SECONDS + 5))
    is_served_by pi1 || fail 'the reboot has broken a connection'
    exec {client}>&-
    wait_for 'pi1 is off, before its time limit' 15 box_is_off pi1
    box pi1 1 "$debian12" networking
    wait_for 'pi1 has booted' 60 box_is_up pi1
    wait_for 'pi1 serves again' 30 connect_to pi1
    exec {client}>&-
    typed pi1 'kube-vip drain'
    typed pi1 'kube-vip uncordon'
    edit pi1 '/^spread: /d'
    ip route del "$vip"
    for name in "${nodes[@]}"; do on "$name" sh -c 'systemctl --quiet disable --now name; rm /etc/systemd/system/name.service'; done
    ok 'spread: a reboot has waited for its client'
}
# connect_to NAME: opens a new connection as $client, from another address each time. Fails if another machine serves it.
connect_to() {
    local device from=${vip%.*}.$((150 + RANDOM % 50))
    device=$(ip -o route get "$vip" | sed 's/.* dev \([^ ]*\).*/\1/')
    ip addr replace "$from/32" dev "$device"
    ip route replace "$vip" dev "$device" src "$from"
    [[ ! ${client:-} ]] || exec {client}>&-
    client=
    { exec {client}<>"/dev/tcp/$vip/7000"; } 2>/dev/null && is_served_by "$1"
}
is_served_by() {
    local answer
    (echo >&"$client") && read -rt 5 -u "$client" answer && [[ $answer == "$1" ]]
}
is_draining() { [[ $(on pi2 kube-vip status) == *"$1 (0 %, draining)"* ]]; }
has_passed() { ((SECONDS >= $1)); }

all_rebooted() {
    local name
    for name in "${nodes[@]}"; do on "$name" reboot 2>/dev/null || true; done # it ends the connection
    for name in "${nodes[@]}"; do wait_for "$name is off" 30 box_is_off "$name"; done
    box pi1 1 "$debian12" networking
    box pi2 2 "$debian13" NetworkManager
    box new 14 "$debian12" NetworkManager
    for name in "${nodes[@]}"; do wait_for "$name has booted" 60 box_is_up "$name"; done
    wait_for 'one has the address' 30 one_holds
    wait_for 'it answers' 10 answers
    ok "all rebooted at once: $(holders) has the address"
}

# ssh_user NAME: creates the user pi, who may use sudo, and whom root on the other machines can log in as.
ssh_user() {
    [[ -e $home/key ]] || ssh-keygen -q -t ed25519 -N '' -f "$home/key"
    on "$1" sh -c 'useradd -m -s /bin/sh pi; echo "pi ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/pi; install -d -m 700 -o pi ~pi/.ssh; cat >~pi/.ssh/authorized_keys' <"$home/key.pub"
}

secret_replaced() {
    local name at
    for name in pi1 pi2 new; do ssh_user "$name"; done
    on pi1 sh -c 'install -D -m 600 /dev/stdin ~/.ssh/id_ed25519; echo StrictHostKeyChecking no >~/.ssh/config' <"$home/key"
    typed pi1 'rm /etc/kube-vip/secret'
    typed pi1 'kube-vip keygen /etc/kube-vip/secret'
    for at in 2 14; do typed pi1 "cat /etc/kube-vip/secret | ssh pi@192.168.0.$at sudo install -g kube-vip -m 640 /dev/stdin /etc/kube-vip/secret"; done
    typed pi1 'kube-vip reload'
    for name in pi1 pi2 new; do
        [[ $(on "$name" stat -c %G:%a /etc/kube-vip/secret) == kube-vip:640 ]] || fail "wrong group or mode of the secret on $name"
        on "$name" systemctl restart kube-vip || fail "$name doesn't start with the new secret"
        wait_for "$name is connected" 20 all_connected "$name"
    done
    wait_for 'one has the address' 20 one_holds
    ok 'a new secret, copied as docs/keys.md describes'
}

# fenced PAGE WORD: prints the first block with that language.
fenced() { sed -n "/^\`\`\`$2/,/^\`\`\`/{/^\`\`\`/!p;/^\`\`\`\$/q}" "$here/docs/$1"; }

allow() { echo y | typed "$1" 'kube-vip allow'; }
check_says() { [[ $(on "$1" kube-vip check --here 2>&1) == *"$2"* ]]; }
says_of_itself() { [[ $(on "$1" kube-vip status 2>&1 | sed -n '/^node/,/^peer/p') == *"$2"* ]]; }
status_says() { [[ $(on "$1" kube-vip status 2>&1 | tr -s ' \n' ' ') == *"$2"* ]]; }
may_stop() { on "$1" setpriv --reuid kube-vip --regid kube-vip --clear-groups systemctl --no-ask-password stop "$2" 2>/dev/null; }

# Debian's PostgreSQL runs only on the machine with the address, as docs/recipes.md describes. Its unit is an empty
# shell, and the server is a part of it. Here the server needs 3 s to stop, as if it had much to write.
service_moved() {
    local name holder token watcher drop_in=/etc/systemd/system/postgresql@.service.d
    for name in "${nodes[@]}"; do
        on "$name" sh -c "printf 'unit: postgresql\nhooks: {timeout: 30s}\n' >>/etc/kube-vip/config.yaml"
        on "$name" sh -c "mkdir $drop_in; cat >$drop_in/override.conf; systemctl --quiet enable postgresql" <<UNIT
$(fenced recipes.md ini)
ExecStop=
ExecStop=/bin/sleep 3
ExecStop=/usr/bin/pg_ctlcluster --skip-systemctl-redirect -m fast %i stop
UNIT
    done
    check_says pi1 'run `sudo kube-vip allow`' || fail 'nothing about the missing permission'
    ! on pi1 kube-vip allow </dev/null >/dev/null 2>&1 || fail 'allowed without an answer'
    ! may_stop pi1 postgresql || fail 'kube-vip may stop PostgreSQL already'
    for name in "${nodes[@]}"; do allow "$name"; done
    wait_for 'check --here is content' 10 check_says pi1 'and ready'
    ! check_says pi1 postgresql || fail "$(on pi1 kube-vip check --here 2>&1)"
    ! may_stop pi1 dnsmasq || fail 'kube-vip may stop another unit'
    ok 'allow: kube-vip may manage PostgreSQL and no other unit, and check --here knows it'
    note_two_servers &
    watcher=$!
    typed pi1 'kube-vip reload'
    wait_for 'only the machine with the address runs the service' 60 service_is_at_holder
    holder=$(holders) token=$(service_token "$holder")
    on "$holder" systemctl --quiet enable postgresql
    check_says "$holder" 'sudo systemctl disable postgresql' || fail 'nothing about a service that starts at boot'
    on "$holder" kube-vip handover >/dev/null
    service_leaves "$holder" 'a handover'
    ((token < $(service_token "$(holders)"))) || fail 'the fencing token has not grown'
    holder=$(holders)
    ip link set "to-$holder" nomaster
    service_leaves "$holder" 'its machine was cut off'
    ip link set "to-$holder" master br0
    wait_for "$holder is connected again" 30 all_connected "$holder"
    holder=$(holders)
    on "$holder" systemctl kill -s KILL kube-vip
    service_leaves "$holder" 'kube-vip was killed'
    holder=$(holders)
    on "$holder" systemctl kill -s KILL 'postgresql@*'
    service_leaves "$holder" 'the server has failed'
    kill "$watcher"
    on pi1 sed -i '/^unit: /d; /^hooks: /d' /etc/kube-vip/config.yaml
    typed pi1 'kube-vip reload'
    for name in "${nodes[@]}"; do
        wait_for "the server on $name has stopped" 30 service_is_off "$name"
        on "$name" sh -c "systemctl --quiet disable postgresql; rm -r $drop_in; systemctl reset-failed"
        allow "$name"
    done
    wait_for 'the permission is taken back' 10 eval '! may_stop pi1 postgresql'
}

# A service of the same shape, which systemd restarts. It crashes after a second while /run/broken exists.
service_watched() {
    local name holder spare invocation
    for name in "${nodes[@]}"; do on "$name" sh -c "printf 'unit: app\nhooks: {timeout: 8s}\n' >>/etc/kube-vip/config.yaml"; done
    check_says pi1 "can't load app.service" || fail 'nothing about a unit that is missing'
    for name in "${nodes[@]}"; do
        on "$name" sh -c 'cat >/etc/systemd/system/app.service' <<<$'[Unit]\nWants=part.service\n[Service]\nType=oneshot\nExecStart=true\nRemainAfterExit=on'
        on "$name" sh -c 'cat >/etc/systemd/system/part.service; systemctl daemon-reload' <<'UNIT'
[Unit]
PartOf=app.service
StartLimitIntervalSec=0
[Service]
ExecStart=sh -c 'while sleep 1; do test ! -e /run/broken || exit 1; done'
Restart=always
UNIT
        allow "$name"
    done
    typed pi1 'kube-vip reload'
    wait_for 'the service runs with the address' 30 part_is_at_holder
    holder=$(holders) spare=$(printf '%s\n' "${nodes[@]}" | grep -vxm1 "$holder")
    on "$spare" systemctl start part
    wait_for "it is stopped on $spare" 20 part_is_at_holder
    ok 'a service that is started on a spare is stopped there'

    on "$holder" systemctl stop part
    wait_for 'status names it' 7 status_says "$holder" "part.service doesn't run"
    on "$holder" systemctl start part
    invocation=$(on "$holder" systemctl show -P InvocationID part)
    wait_for 'the timeout has passed' 20 has_passed $((SECONDS + 10))
    [[ $(holders) == "$holder" && $(on "$holder" systemctl show -P InvocationID part) == "$invocation" ]] || fail 'a restart has moved the service'
    ok 'a restart within the timeout moves nothing'

    on "$holder" systemctl stop part
    wait_for 'the service has moved' 40 eval "one_holds_other_than $holder && part_is_at_holder"
    status_says "$holder" 'part.service has ended' || fail "status doesn't say why"
    typed "$holder" 'systemctl restart kube-vip'
    ok 'a service that has ended moves'

    for name in "${nodes[@]}"; do on "$name" touch /run/broken; done
    for name in "${nodes[@]}"; do wait_for "it has failed on $name" 90 says_of_itself "$name" 'part.service keeps restarting'; done
    holder=$(holders)
    wait_for 'status says that it stays' 30 status_says "$holder" 'No other node is better'
    on "$holder" rm /run/broken
    wait_for 'it is tried again' 60 eval "part_is_at_holder && ! says_of_itself $holder part.service"
    [[ $(holders) == "$holder" ]] || fail 'it has moved on'
    ok 'a service that keeps restarting everywhere moves once around, and is then tried again on the last machine'

    on pi1 sed -i '/^unit: /d; /^hooks: /d' /etc/kube-vip/config.yaml
    typed pi1 'kube-vip reload'
    for name in "${nodes[@]}"; do
        wait_for "$name has forgotten the unit" 20 eval "! says_of_itself $name part.service"
        on "$name" sh -c 'rm -f /run/broken /etc/systemd/system/app.service /etc/systemd/system/part.service'
    done
}
part_is_at_holder() {
    local name
    one_holds && [[ $(for name in "${nodes[@]}"; do ! on "$name" systemctl -q is-active part || echo "$name"; done) == "$(holders)" ]]
}

# service_leaves NAME EVENT
service_leaves() {
    wait_for "the service has left $1 after $2" 60 service_has_left "$1"
    [[ ! -e $box_home/two-servers ]] || fail "two servers ran at once after $2: $(head -n1 "$box_home/two-servers")"
    ok "PostgreSQL moved after $2, and never ran twice"
}

note_two_servers() {
    local running
    while sleep 0.05; do
        running=$(servers)
        [[ $running != *' '* ]] || echo "$running" >>"$box_home/two-servers"
    done
}

# Prints the machines that have a process of the server, whatever systemd says about them.
servers() {
    local name running=()
    for name in "${nodes[@]}"; do service_is_off "$name" || running+=("$name"); done
    echo "${running[*]}"
}
service_is_off() { ! grep -qsx postgres "/proc/${box_pid[$1]}"/root/proc/[0-9]*/comm; }
service_is_at_holder() {
    one_holds && [[ $(servers) == "$(holders)" ]] && on "$(holders)" sh -c "pg_isready -q && systemctl -q is-active 'postgresql@*'"
}
service_has_left() { [[ $(holders) != @(|"$1") ]] && service_is_at_holder; }
service_token() { on "$1" sed -n 's/^KUBE_VIP_FENCING_TOKEN=//p' /run/fencing-token.env; }

programs_as_root() {
    local name
    for name in "${nodes[@]}"; do
        on "$name" sed -i '$a user: kube-vip\nhooks: {gained: [/bin/sh, -c, "id -u >/run/gained"], user: root}' /etc/kube-vip/config.yaml
        check_says "$name" 'sudo kube-vip allow' || fail 'nothing about the missing permission'
        allow "$name"
        grep -qF 'run as root: ["/bin/sh", "-c", "id -u >/run/gained"]' "$box_home/typed.$name" || fail "allow doesn't show the program"
        ! on "$name" setpriv --reuid kube-vip --regid kube-vip --clear-groups sh -c 'test -w /etc/kube-vip || test -w /etc/kube-vip/config.yaml' ||
            fail 'the daemon can still change the configuration'
    done
    wait_for 'the nodes use the new file' 30 on pi1 sh -c 'kube-vip reload >/dev/null 2>&1'
    for name in pi1 pi2; do
        wait_for "$name takes the address" 30 pair_has_it_on "$name"
        wait_for 'the hook has run as root' 10 on "$name" grep -qs '^0$' /run/gained
    done
    for name in "${nodes[@]}"; do
        on "$name" sed -i '/^user: /d; /^hooks: /d' /etc/kube-vip/config.yaml
        allow "$name"
        is "$name" User kube-vip || fail 'the service still starts as root'
    done
    wait_for 'the nodes use the old file' 30 on pi1 sh -c 'kube-vip reload >/dev/null 2>&1'
    ok 'allow: programs run as root, and then no longer'
}

# The program suggests commands against wrong file modes: they help, and the node still starts.
advice_followed() {
    on pi1 chmod 644 /etc/kube-vip/secret
    follow_advice pi1 pi1 'kube-vip check --here'
    on pi1 systemctl restart kube-vip || fail "doesn't start after the advice"
    on pi2 sh -c 'chown root /etc/kube-vip/config.yaml; chmod go-w /etc/kube-vip'
    on pi1 sed -i 's/^timing: .*/timing: {heartbeat: 400ms, lease: 3s}/' /etc/kube-vip/config.yaml
    follow_advice pi1 pi2 'kube-vip reload'
    typed pi1 'kube-vip reload'
    ok 'the commands that the program suggests against wrong file modes'
}

# follow_advice NAME WHERE COMMAND: runs a command, and on WHERE the commands that its output suggests. Then it suggests
# none.
follow_advice() {
    local advice
    advice=$(suggested "$1" "$3")
    [[ $advice ]] || fail "$3 suggests nothing"
    on "$2" sh -ec "$advice" || fail "$2: $advice"
    advice=$(suggested "$1" "$3")
    [[ ! $advice ]] || fail "$3 still suggests: $advice"
}
suggested() { on "$1" sh -c "$2" 2>&1 | grep -oE '`sudo [^`]+`' | tr -d '`' || true; }

removed() {
    local name left
    name=$(holders)
    on "$name" dpkg -r kube-vip >/dev/null 2>&1 || fail 'dpkg -r'
    ! has_vip "$name" || fail 'the address is still there after removal'
    on "$name" test -e /etc/kube-vip/config.yaml || fail 'removal deleted the configuration'
    wait_for 'another has it' 20 one_holds_other_than "$name"
    for name in "${nodes[@]}"; do
        echo y | typed "$name" 'apt purge kube-vip'
        nothing_left "$name"
    done
    ok 'removed: the address moved, and the configuration was kept; purged: nothing is left'
}

# Only the user kube-vip may stay, so that no other user gets its number.
nothing_left() {
    local left
    left=$(on "$1" find / -xdev -name '*kube-vip*' -not -path '/mnt/*' -not -path '/tmp/*' -not -path '/var/log/*')
    [[ -z $left ]] || fail "removed from $1, but left: $left"
    ! has_vip "$1" || fail "the address is left on $1"
}

# Runs scripts/install over ssh, as a user with sudo.
by_ssh() {
    local install=("$here/scripts/install" --binary "$BOX_SHARED/kube-vip") before
    export SSH="ssh -i $home/key -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
    echo 'scripts/install pi@192.168.0.1' >>"$box_home/commands"
    "${install[@]}" pi@192.168.0.1 || fail 'scripts/install'
    on pi1 sh -c "kube-vip sample config --vip $vip --singleNode >/etc/kube-vip/config.yaml; systemctl start kube-vip"
    wait_for 'pi1 has the address' 20 has_vip pi1
    before=$(show pi1 MainPID)
    "${install[@]}" pi@192.168.0.1 || fail 'scripts/install again'
    ! is pi1 MainPID "$before" || fail 'the old program still runs'
    wait_for 'pi1 has the address' 20 has_vip pi1
    "$here/scripts/install" --purge pi@192.168.0.1 || fail 'scripts/install --purge'
    nothing_left pi1
    ok 'scripts/install over ssh installs and upgrades, and --purge leaves nothing'
}

# The program alone, without a unit. The third machine only votes, and any user can run it there.
by_hand() {
    local name
    for name in "${nodes[@]}"; do on "$name" install /mnt/host/kube-vip /usr/local/bin/kube-vip; done
    nodes=(pi1 pi2)
    up_and_join new
    typed pi1 'kube-vip check -c config.yaml --here'
    for name in "${nodes[@]}"; do typed "$name" 'kube-vip start -c config.yaml' & done
    wait_for 'one has the address' 30 one_holds
    ok "two machines and a witness, without the unit: $(holders) has the address"
    for name in "${nodes[@]}"; do on "$name" sh -c 'kill $(pidof kube-vip); while pidof -q kube-vip; do sleep 0.1; done'; done
}

# Two new machines, set up as the README says. This namespace is their router.
as_pair() {
    local name
    for name in "${!box_outer[@]}"; do box_is_off "$name" || unplug "$name"; done
    nodes=(a b)
    for name in a b; do pair_boots "$name" && install_package "$name"; done
    typed a 'kube-vip check --router'
    up_and_join
    grep -q 'survives the loss of any one machine' "$box_home/typed.a" || fail "up ends with: $(tail -n3 "$box_home/typed.a")"
    ok 'up and join on two machines: they survive the loss of either'
    for name in a b; do
        wait_for "$name takes the address" 30 pair_has_it_on "$name"
        on "$name" reboot 2>/dev/null || true
        pair_survives "$name" 'a reboot'
        wait_for "$name takes the address" 30 pair_has_it_on "$name"
        unplug "$name"
        pair_survives "$name" 'a pulled plug'
    done
    unplug a && unplug b
    ip neigh flush all
    pair_boots b
    wait_for 'one machine has the address after a power cut' 30 answers
    ok 'after a power cut, one machine of the pair starts alone'
    nodes=(b c)
    pair_boots c && install_package c
    typed b 'kube-vip recover'
    typed b 'kube-vip node replace a:192.168.0.3'
    on b cat /etc/kube-vip/secret | typed c 'kube-vip join 192.168.0.2'
    wait_for 'the new pair is safe' 60 pair_is_safe c
    unplug b
    pair_survives b 'a replacement'
}

pair_boots() {
    box "$1" "$(tr abc 123 <<<"$1")" "$debian12"
    wait_for "$1 has booted" 60 box_is_up "$1"
}
pair_is_safe() { [[ $(on "$1" kube-vip status 2>&1) == *'survives the loss'* ]]; }
pair_has_it_on() { has_vip "$1" || takes "$1"; }

# pair_survives NAME EVENT: the address answers without that machine, and then it returns.
pair_survives() {
    wait_for "$1 is off" 30 box_is_off "$1"
    wait_for "the address answers without $1" 10 answers
    pair_boots "$1"
    wait_for 'the pair is safe again' 60 pair_is_safe "$1"
    ok "the pair has survived $2, without $1"
}

#---------------------------------------------------------------- commands of the pages

# Checks that every command of the pages was typed, or is in this list with a reason.
all_typed() {
    local online in_cluster problems
    shown >"$box_home/shown"
    mapfile -t online < <(grep '^curl .*https*:' "$box_home/shown")
    because 'it needs the Internet' "${online[@]}"
    because 'it takes minutes, and CI runs it or something similar' 'scripts/test' 'scripts/demo' 'scripts/build-static' 'scripts/bench size' 'scripts/release 0.1.0' \
        'scripts/build-static out aarch64-unknown-linux-musl' 'scripts/cross test --target aarch64-unknown-linux-musl --workspace' \
        'scripts/cross test --target armv7-unknown-linux-musleabihf --workspace' 'scripts/cross build --target aarch64-unknown-linux-musl --release' \
        'cargo build --release --target aarch64-unknown-linux-musl' 'scripts/test nemesis --seed 7 --hours 2' \
        'scripts/test nemesis --plan FILE --shrink'
    because 'scripts/release --check tests it' 'curl -fsSL URL/install.sh | sh' \
        'docker run -d --restart always --network host --user 65534 -e vip_secret -v kube-vip:/var/lib/kube-vip localhost/kube-vip:0.1.0 witness 192.168.0.1'
    mapfile -t in_cluster < <(grep '^kube-vip manifest ' "$box_home/shown")
    because 'it is for a Kubernetes cluster' "${in_cluster[@]}" 'rm -rf /var/lib/kube-vip /var/lib/kube-vip-daemonset' \
        'kube-vip up --vip 192.168.0.100 --follow kube-apiserver'
    because 'the tests of the importer convert such files' 'kube-vip import /etc/nginx/nginx.conf > config.yaml' \
        'kube-vip import haproxy.cfg > config.yaml'
    because 'it opens an editor' 'systemctl edit kube-vip'
    because 'it changes the toolchain or the packages of this machine' 'rustup target add aarch64-unknown-linux-musl' \
        'cargo install cross --locked --version 0.2.5'
    problems=$(
        comm -23 "$box_home/shown" <(sort -u "$box_home"/{commands,listed}) | sed 's/^/on a page, but not tested: /'
        comm -13 "$box_home/shown" <(sort -u "$box_home/listed") | sed 's/^/in scripts\/lib\/booted.sh, but not on any page: /'
    )
    [[ ! $problems ]] || die 'the pages show other commands than this test types' "$problems"
    ok "typed $(comm -12 "$box_home/shown" <(sort -u "$box_home/commands") | wc -l) of the $(wc -l <"$box_home/shown") commands on the pages"
}

because() {
    printf '%s\n' "${@:2}" >>"$box_home/listed"
    printf "  $dim""not typed: %s ($1)$plain\n" "${@:2}"
}

# Prints the commands in indented and fenced blocks, and those in sentences that name kube-vip, without comments and sudo.
shown() {
    cd "$here"
    local pages=(README.md CONTRIBUTING.md SECURITY.md docs/*.md configs/*.md cross/*.md)
    {
        awk 'FNR == 1 { fenced = 0; before = "" }
            /^ *```/ { fenced = !fenced; next }
            fenced || (/^    / && before ~ /^( *|    .*|[0-9]+\. .*)$/)
            { before = $0 }' "${pages[@]}"
        cat "${pages[@]}" | tr '\n' ' ' | grep -oE '`(sudo )?(apt|chown|chmod|systemctl) [^`]*kube-vip[^`]*`' | tr -d '`'
    } | sed -nE 's/^ *(sudo )?//; s/  +#.*//; /^(kube-vip|scripts\/|systemctl|cargo|rustup|cross|docker|curl|apt|scp|export|qemu-|ufw|firewall-cmd|chown|chmod|cat |rm |find |[A-Z_]+=[^ ]+ )/p' | sort -u
}

if [[ ${BASH_SOURCE[0]} == "$0" ]]; then
    set -euo pipefail
    if [[ ${1:-} == --inside ]]; then inside "${@:2}"; else main "$@"; fi
fi
