#!/usr/bin/env bash
# `scripts/test systemd`: an administrator's day on Debian 12 and 13 machines, with the commands of README.md and docs/.
# It tests what needs a booted system: packages, systemd and network managers. The rest is in tests/net.
# Like Raspberry Pis, the machines have a cable and Wi-Fi in one network, and no SOCK_DESTROY.
# It ends with managers-test.sh, whose machines get their addresses by DHCP.
#   scripts/test systemd [--binaries DIR]    DIR: the output of scripts/build-static. By default, builds it
#   scripts/test systemd --only PART…        only these functions of this file, such as service_moved, on three machines
#                                           that already share an address. Uses $KUBE_VIP_BIN, or target/debug/kube-vip
# The first run also unpacks both releases of Debian into target/booted. Sourced by scripts/release --check.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
. "$here/scripts/lib/common.sh"
. "$here/scripts/lib/machines.sh"
. "$here/scripts/lib/install-test.sh"

vip=192.168.0.100 config=/etc/kube-vip/config.yaml
nodes=(pi1 pi2 pi3)
day=(installed confined reconfigured forwarded replaced upgraded stopped like_pis networks_restarted drained all_rebooted
    secret_replaced programs_as_root service_moved advice_followed removed as_pair without_ipv6
    by_one_binary renamed upgrade_refused secret_from_systemd without_dbus by_ansible install_refused install_interrupted from_keepalived all_typed)

main() {
    local home=$here/target/booted release parts=("${day[@]}")
    ((EUID == 0)) || die 'it needs root'
    need unshare=util-linux ip=iproute2 ping=iputils-ping curl=curl ssh=openssh-client python3=python3 strip=binutils script=bsdutils \
        ansible-playbook=ansible-core
    export box_group=kube-vip-booted-$$ BOX_SHARED=$home/shared
    unshare --mount mount -t cgroup2 cgroup2 /mnt || die 'control groups (version 2) are necessary'
    for release in bookworm trixie; do
        debian "$home/$release" "$release" network-manager ifupdown firewalld ufw dnsmasq keepalived strace nftables ||
            die "can't unpack Debian: $(tail -n1 "$home/$release.log")"
    done
    rm -rf "$BOX_SHARED"
    if [[ ${1:-} == --only ]]; then
        declare -F "${2:-none}" "${@:3}" >/dev/null || die "unknown part: ${*:2}" "the parts are: ${day[*]}"
        parts=(prepared "${@:2}")
        install -Ds "${KUBE_VIP_BIN:-$here/target/debug/kube-vip}" "$BOX_SHARED/kube-vip"
        install -Ds "${KUBE_VIP_BIN:-$here/target/debug/kube-vip}-import" "$BOX_SHARED/kube-vip-import"
    else
        build_packages "$@"
    fi
    trap box_groups_end EXIT
    box_has_wifi=1 "$here/scripts/lib/without-sock-destroy" \
        unshare --mount --net --pid --fork --mount-proc --kill-child -- "${BASH_SOURCE[0]}" --inside "$home" "${parts[@]}"
    [[ ${1:-} == --only ]] || KUBE_VIP_BIN=$BOX_SHARED/kube-vip "$here/scripts/lib/managers-test.sh"
}

# Builds the package, and a newer one with the same program.
build_packages() {
    local next=$BOX_SHARED/next
    "$here/scripts/package" "$@" --out "$BOX_SHARED" "$(dpkg --print-architecture)"
    mv "$BOX_SHARED"/kube-vip_*.deb "$BOX_SHARED/now.deb"
    dpkg-deb -R "$BOX_SHARED/now.deb" "$next"
    sed -i 's/^Version: .*/Version: 9/' "$next/DEBIAN/control"
    dpkg-deb -Znone -b "$next" "$next.deb" >/dev/null
    cp "$next"/usr/bin/kube-vip{,-import} "$here"/tests/imported/*.* "$BOX_SHARED"
}

inside() {
    home=$1
    trap '[[ $? == 0 ]] || echo "stopped at: $BASH_COMMAND" >&2' EXIT
    boxes_begin "$home/boxes"
    ssh-keygen -q -t ed25519 -N '' -f "$box_home/key"
    export SSH="ssh -i $box_home/key -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
    for part in "${@:2}"; do "$part"; done
    printf '\n%d passed, 0 failed\n' "$said"
}

#---------------------------------------------------------------- what the parts share

fail() {
    printf '%s✗ %s%s\n' "$red" "$1" "$plain" >&2
    for name in "${nodes[@]}"; do
        printf -- '---- %s\n' "$name" >&2
        on "$name" sh -c 'journalctl -u kube-vip --no-pager -n 40; ! command -v podman || podman logs --tail 40 $(podman ps -aq)' >&2 || true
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
    until "${@:3}"; do
        ((SECONDS < end)) || fail "gave up waiting until $what"
        sleep 0.1
    done
}

# each FUNCTION [ARGUMENT…]: calls the function for each node, with its name as the first argument.
each() {
    local node
    for node in "${nodes[@]}"; do "$1" "$node" "${@:2}"; done
}

# typed NAME COMMAND: runs a command exactly as a page shows it, in /etc/kube-vip. Its output goes to $box_home/typed.NAME.
typed() {
    echo "$2" >>"$box_home/commands"
    on "$1" sh -c "cd ${directory:-/etc/kube-vip} 2>/dev/null; $2" >"$box_home/typed.$1" 2>&1 || fail "$1: $2: $(tail -n 20 "$box_home/typed.$1")"
}

# fails_as_typed NAME COMMAND: like `typed`, for a command whose failure a page shows.
fails_as_typed() {
    echo "$2" >>"$box_home/commands"
    ! on "$1" sh -c "$2" &>"$box_home/typed.$1" || fail "$1: $2 has succeeded"
}

# block PAGE WORD: prints the fenced block of a page that contains the word.
block() { awk -v RS='```[a-z]*\n' -v word="$2" 'NR % 2 == 0 && index($0, word) { printf "%s", $0; exit }' "$here/docs/$1"; }

# write NAME FILE TEXT
write() { on "$1" install -Dm644 /dev/stdin "$2" <<<"$3"; }
append() { on "$1" tee -a "$config" <<<"$2" >/dev/null; }

reload() { with_sudo "$1" 'kube-vip reload'; }

# edit SCRIPT: changes the configuration of each node with sed, and reloads it.
edit() {
    each on sed -i "$1" "$config"
    each reload
}

# boot NAME…: switches machines on. They differ in their release of Debian, and in who manages their network.
boot() {
    local name
    for name; do
        case $name in
        pi1) box pi1 11 "$home/bookworm" networking ;;
        pi2) box pi2 12 "$home/trixie" NetworkManager ;;
        pi3) box pi3 13 "$home/bookworm" ;;
        new) box new 14 "$home/bookworm" NetworkManager ;;
        [a-e]) box "$name" "1$(tr abcde 12312 <<<"$name")" "$home/bookworm" ;;
        role2) box role2 12 "$home/bookworm" ;; # Debian 12's Ansible can't use the Python of Debian 13
        *1) box "$name" 11 "$home/bookworm" ;;
        *2) box "$name" 12 "$home/trixie" ;;
        esac
    done
    for name; do wait_for "$name has booted" 60 box_is_up "$name"; done
    for name; do add_user "$name"; done
}

# install_package NAME [now|next]: the file gets the name that docs/installation.md shows, whatever its version.
install_package() {
    local file=kube-vip_0.1.0_amd64.deb
    on "$1" install -m644 "/mnt/host/${2:-now}.deb" "/tmp/$file"
    echo y | directory=/tmp typed "$1" "apt install ./$file"
}

# Creates the user pi, who may log in by ssh. As on Raspberry Pi OS, sudo asks for a password.
add_user() {
    on "$1" sh -c 'id pi || useradd -m pi; echo pi:raspberry | chpasswd; echo "pi ALL=(ALL) ALL" >/etc/sudoers.d/pi' &>/dev/null
    write "$1" /home/pi/.ssh/authorized_keys "$(<"$box_home/key.pub")"
    ! as_user "$1" pi sudo -n true 2>/dev/null || fail 'sudo asks for no password'
}

# with_sudo NAME COMMAND [INPUT]: like `typed`, but the user pi puts sudo before the command, and gives the password.
with_sudo() {
    echo "$2" >>"$box_home/commands"
    printf '%s\n' raspberry "${@:3}" | as_user "$1" pi sh -c "sudo -kS $2" >"$box_home/typed.$1" 2>&1 ||
        fail "$1: sudo $2: $(tail -n 20 "$box_home/typed.$1")"
}

# fetch_change [ANSWER]: brings the configuration of the first node to the others.
fetch_change() {
    local name
    for name in "${nodes[@]:1}"; do with_sudo "$name" 'kube-vip join 192.168.0.11' "$@"; done
}

# install_by_ssh NAME NUMBER: runs scripts/install in a terminal, and gives sudo the password when it asks.
install_by_ssh() {
    rm -f "$box_home/log"
    type_password | script -qfec "'$here/scripts/install' --binary '$BOX_SHARED/kube-vip' pi@192.168.0.$2" "$box_home/log" >/dev/null ||
        fail "$(<"$box_home/log")"
}

type_password() {
    wait_for 'sudo asks for the password' 60 grep -qs 'password for pi' "$box_home/log"
    echo raspberry
}

# Types `init` on the first node and `join` on the others, then presses Enter on the first.
# init_and_join [ANSWER]: the answer is for a question after Enter.
init_and_join() {
    local name enter pid pids=() up=$box_home/typed.${nodes[0]}
    rm -f "$box_home/enter" "$up"
    mkfifo "$box_home/enter"
    typed "${nodes[0]}" "${program:-kube-vip} init --vip $vip" <"$box_home/enter" &
    pids+=($!)
    exec {enter}>"$box_home/enter"
    wait_for 'init prints a secret' 10 grep -qsE '[0-9a-f]{64}' "$up"
    for name in "${nodes[@]:1}"; do
        grep -oE '[0-9a-f]{64}' "$up" | typed "$name" "${program:-kube-vip} join 192.168.0.11" &
        pids+=($!)
    done
    wait_for 'the others have joined' 20 have_joined "$up"
    printf '\n%s\n' "$@" >&"$enter"
    exec {enter}>&-
    for pid in "${pids[@]}"; do wait "$pid" || exit 1; done
}
have_joined() { (($(grep -c '^[^ ]* (192' "$1") == ${#nodes[@]} - 1)); }

has_vip() { [[ $(on "$1" ip -o addr show to "$vip") ]]; }
name_if_holder() { ! has_vip "$1" || echo "$1"; }
holders() { each name_if_holder; }
one_holds() { [[ $(holders | wc -l) == 1 ]]; }
one_holds_other_than() { one_holds && [[ $(holders) != "$1" ]]; }
takes() { has_vip "$1" || { on "$1" kube-vip handover "$vip" --to "$1" &>/dev/null && has_vip "$1"; }; }
move_to() { wait_for "$1 takes the VIP" 30 takes "$1"; }
answers() { ping -c1 -W1 "$vip" >/dev/null; }
show() { on "$1" systemctl show -P "$2" kube-vip; }
is() { [[ $(show "$1" "$2") == "$3" ]]; }
keeper() { show "$1" MainPID; }
daemon() { on "$1" cat "/proc/$(keeper "$1")/task/$(keeper "$1")/children" | tr -d ' '; }
status_says() { [[ $(on "$1" kube-vip status 2>&1 | tr -s ' \n' ' ') == *"$2"* ]]; }
check_says() { [[ $(on "$1" kube-vip check --here 2>&1) == *"$2"* ]]; }
install_again() { with_sudo "$1" 'kube-vip install'; }
has_printed() { grep -qF -- "$2" "$box_home/typed.$1" || fail "$1 hasn't printed '$2', but: $(<"$box_home/typed.$1")"; }
as_user() { on "$1" setpriv --reuid "$2" --regid "$2" --init-groups "${@:3}"; }
not() { ! "$@"; }

# settled EVENT: waits until all is well again.
settled() {
    local name
    for name in "${nodes[@]}"; do wait_for "$name is content after $1" 60 status_says "$name" 'survives the loss'; done
    wait_for "one node has the VIP after $1" 10 one_holds
    wait_for "the address answers after $1" 10 answers
    ok "$1"
}

# Only the user kube-vip may stay, so that no other user gets its number. After a power cut, systemd leaves a directory in /var/tmp.
nothing_left() {
    local left
    left=$(on "$1" find / -xdev -name '*kube-vip*' -not -path '/mnt/*' -not -path '*/tmp/*' -not -path '/var/log/*')
    [[ -z $left ]] || fail "removed from $1, but left: $left"
    ! has_vip "$1" || fail "the address is left on $1"
}

#---------------------------------------------------------------- the day

# The beginning for --only.
prepared() {
    local name
    boot "${nodes[@]}"
    for name in "${nodes[@]}"; do install_by_ssh "$name" "1${name#pi}"; done
    init_and_join
    settled 'three machines have booted'
}

installed() {
    boot "${nodes[@]}"
    on pi2 sh -c 'ufw allow 22; ufw --force enable' >/dev/null
    on pi3 systemctl enable --quiet --now firewalld
    each install_package
    is pi1 ActiveState inactive || fail 'started without a configuration'
    typed pi2 'ufw allow 10000'
    typed pi3 'firewall-cmd --permanent --add-port=10000/tcp --add-port=10000/udp'
    typed pi3 'firewall-cmd --reload'
    on pi1 sh -c 'cp /mnt/host/*.c*f* /etc/kube-vip'
    typed pi1 'kube-vip import keepalived.conf haproxy.cfg > config.yaml'
    on pi1 sh -c 'rm /etc/kube-vip/*'
    init_and_join
    settled 'the package, init and join, with two firewalls'
}

# value NAME PID KEY: prints a value from /proc/PID/status.
value() { on "$1" sed -n "s/^$3:[[:space:]]*//p" "/proc/$2/status"; }

confined() {
    local name pid
    for name in pi1 pi2; do
        for pid in "$(keeper "$name")" "$(daemon "$name")"; do
            [[ $(value "$name" "$pid" Uid) == "$(on "$name" id -u kube-vip)"* ]] || fail "process $pid is not the user kube-vip"
            [[ $(value "$name" "$pid" NoNewPrivs),$(value "$name" "$pid" Seccomp) == 1,2 ]] || fail "process $pid is not confined"
            [[ $(on "$name" cut -d' ' -f19 "/proc/$pid/stat") == -20 ]] || fail "process $pid doesn't have high priority"
        done
        [[ $(value "$name" "$(keeper "$name")" CapPrm) == 0000000000003400 ]] || fail 'the keeper has other capabilities than the three for networks'
        [[ $(value "$name" "$(daemon "$name")" CapPrm) == 0000000000000400 ]] || fail 'the daemon has other capabilities than NET_BIND_SERVICE'
        [[ $(on "$name" stat -c %U:%a /var/lib/kube-vip /run/kube-vip) == $'kube-vip:700\nkube-vip:750' ]] || fail 'wrong owner or mode of the directories'
    done
    [[ $(as_user pi1 daemon kube-vip status 2>&1) == *'Try it with sudo'* ]] || fail "status doesn't tell other users to use sudo"
    on pi1 useradd -G kube-vip alice
    as_user pi1 alice kube-vip handover >/dev/null || fail "a member of the group kube-vip can't move the VIP"
    settled 'both processes are confined, and their group can use them'
}

reconfigured() {
    append pi1 'drainTimeout: 40s'
    typed pi1 'systemctl reload kube-vip'
    status_says pi2 'files differ in `drainTimeout`' || fail "status doesn't name the other file"
    status_says pi2 'run `sudo kube-vip join 192.168.0.11` on pi2 and pi3' || fail "status doesn't say how to get the file"
    fetch_change
    has_printed pi2 '+ drainTimeout: 40s'
    as_user pi1 kube-vip test ! -w /etc/kube-vip -a ! -w "$config" || fail 'the daemon can change the configuration'
    settled 'a change on one machine is reported, and copied to the others'
    debugged
}

debugged() {
    local directory=/etc/systemd/system/kube-vip.service.d
    on pi3 mkdir -p "$directory"
    printf '[Service]\nEnvironment=KUBE_VIP_LOG=debug\n' | on pi3 tee "$directory/debug.conf" >/dev/null
    typed pi3 'systemctl daemon-reload'
    typed pi3 'systemctl restart kube-vip'
    settled 'a restart with the debug log'
    typed pi3 'journalctl -u kube-vip -o short-iso-precise'
    has_printed pi3 ' bids: '

    move_to pi2
    typed pi1 'kube-vip handover --to pi1'
    wait_for 'the journal has the move' 10 has_logged pi1 'handover from pi2 to pi1'

    on pi3 sh -c "rm $directory/debug.conf; rmdir --ignore-fail-on-non-empty $directory; systemctl daemon-reload"
}

has_logged() {
    typed "$1" 'journalctl -u kube-vip --since "10 minutes ago"'
    grep -qF -- "$2" "$box_home/typed.$1"
}

# Sends enough data through the load balancer that it uses splice(2), to check that the system call filter allows it.
forwarded() {
    mkdir "$box_home/web"
    head -c 64M /dev/urandom >"$box_home/web/file"
    python3 -m http.server --bind 192.168.0.1 --directory "$box_home/web" 8080 &>/dev/null &
    wait_for 'the backend listens' 60 curl -sf -o /dev/null http://192.168.0.1:8080/
    edit '$a loadBalancers: [{listen: vip:80, backends: [192.168.0.1:8080]}]'
    move_to pi3
    if on pi3 systemctl --quiet is-active firewalld; then
        ! curl -sf -m 3 -o /dev/null "http://$vip/" || fail 'a port that firewalld has closed is open at the VIP'
        on pi3 firewall-cmd --quiet --add-port=80/tcp
    fi
    wait_for 'the load balancer answers' 10 curl -sf -o /dev/null "http://$vip/"
    curl -sf -m 60 "http://$vip/file" | cmp - "$box_home/web/file" || fail 'the load balancer changed the data'
    ok 'forwarded 64 MiB under the filter'

    ip address add 192.168.0.71/24 dev br0
    python3 -m http.server --bind 192.168.0.71 --directory "$box_home/web" 8080 &>/dev/null &
    wait_for 'the second backend listens' 60 curl -sf -o /dev/null http://192.168.0.71:8080/
    edit 's/192.168.0.1:8080/&, 192.168.0.71:8080/'
    with_sudo pi1 'kube-vip cordon --backend 192.168.0.71'
    status_says pi2 cordoned || fail "status doesn't show the cordon"
    with_sudo pi2 'kube-vip uncordon --backend 192.168.0.71'
    edit '/^loadBalancers: /d'
    ip address del 192.168.0.71/24 dev br0
    ok 'a backend was cordoned and uncordoned'
}

replaced() {
    unplug pi3
    nodes=(pi1 pi2)
    wait_for 'another node has the VIP' 30 one_holds
    wait_for 'its loss is noticed' 30 eval 'status_says pi1 "pi3 is unreachable" && status_says pi2 "pi3 is unreachable"'
    edit 's/192\.168\.0\.13\b/192.168.0.14/'
    nodes+=(new)
    boot new
    install_package new
    on pi1 cat /etc/kube-vip/secret | typed new 'kube-vip join 192.168.0.11'
    settled 'a new machine has replaced a dead one'
}

upgraded() {
    local version name before
    for version in next now; do
        for name in "${nodes[@]}"; do
            before=$(keeper "$name")
            install_package "$name" "$version"
            ! is "$name" MainPID "$before" || fail "the old program still runs on $name"
            settled "$name has the package '$version'"
        done
    done
}

stopped() {
    local holder fault restarts
    holder=$(holders)
    on "$holder" systemctl stop kube-vip
    is "$holder" Result success || fail "stopped with $(show "$holder" Result)"
    wait_for 'another node has the VIP' 10 one_holds_other_than "$holder"
    on "$holder" systemctl start kube-vip
    settled 'systemctl stop and start'
    for fault in KILL:keeper KILL:daemon KILL:all STOP:daemon; do
        holder=$(holders) restarts=$(show "$holder" NRestarts)
        case $fault in
        *:all) on "$holder" systemctl kill -s KILL kube-vip ;;
        *) on "$holder" kill "-${fault%:*}" "$("${fault#*:}" "$holder")" ;;
        esac
        wait_for "systemd restarts it after $fault" 40 not is "$holder" NRestarts "$restarts"
        settled "a restart after the signal $fault"
    done
}

# These commands remove all addresses from the interface.
networks_restarted() {
    move_to pi1
    typed pi1 'systemctl restart networking'
    settled 'a restart of ifupdown'
    move_to pi2
    typed pi2 'nmcli connection up lan'
    settled 'a restart of the connection in NetworkManager'
    on pi1 sh -ec 'ip link set eth0 down; ip link set eth0 name lan0; ip link set lan0 up'
    settled 'a new name of the interface'
    move_to pi1
}

is_on_cable() { [[ $(on "$1" ip -o addr show dev eth0 to "$vip") ]]; }

# Each network manager reacts in its own way when a link flaps.
like_pis() {
    local name
    on pi1 grep -q :00FF /proc/net/raw || fail 'the keeper can use SOCK_DESTROY'
    for name in pi1 pi2; do
        move_to "$name"
        ip link set "to-$name" down
        sleep 1
        ip link set "to-$name" up
        sleep 4 # longer than a failover
        is_on_cable "$name" || fail "a flap of its link has taken the VIP from $name"
    done
    settled 'link flaps move nothing'

    move_to pi1
    on pi1 ip address del 192.168.0.11/24 dev eth0
    wait_for 'the VIP leaves the node without an address' 20 one_holds_other_than pi1
    ! on pi1 systemctl restart kube-vip 2>/dev/null || fail 'kube-vip has started without its node address'
    on pi1 ip address add 192.168.0.11/24 dev eth0
    settled 'an address that goes, and comes after the start'
    move_to pi1
    is_on_cable pi1 || fail 'the VIP is on Wi-Fi'
}

# All nodes serve. One reboots, and its service still answers until the last client has left.
drained() {
    local name client
    each write /etc/systemd/system/name.service "[Service]
ExecStart=python3 -c \"from socketserver import *; from socket import gethostname; \
    ThreadingTCPServer(('', 7000), lambda c, *_: [c.send(gethostname().encode() + bytes([10])) for _ in c.makefile()]).serve_forever()\"
[Install]
WantedBy=multi-user.target"
    each on systemctl --quiet enable --now name
    on pi2 ufw allow 7000 >/dev/null
    edit '$a spread: [7000]'
    for name in "${nodes[@]:1}" pi1; do wait_for "$name serves" 30 connect_to "$name"; done
    on pi1 systemctl reboot
    wait_for 'pi1 takes no new clients' 20 status_says pi2 'pi1 (0 %, draining)'
    sleep 5 # everything else on pi1 has time to stop
    is_served_by pi1 || fail 'the reboot has broken a connection'
    exec {client}>&-
    wait_for 'pi1 is off, before its time limit' 15 box_is_off pi1
    boot pi1
    wait_for 'pi1 serves again' 30 connect_to pi1
    exec {client}>&-
    edit '/^spread: /d'
    ip route del "$vip"
    each on systemctl --quiet disable --now name
    settled 'a reboot has waited for a client of spread'
}

# connect_to NAME: opens a new connection as $client, from another address each time. Fails if another node serves it.
connect_to() {
    local from=192.168.0.$((150 + RANDOM % 50))
    ip addr replace "$from/32" dev br0
    ip route replace "$vip" dev br0 src "$from"
    [[ ! ${client:-} ]] || exec {client}>&-
    client=
    { exec {client}<>"/dev/tcp/$vip/7000"; } 2>/dev/null && is_served_by "$1"
}
is_served_by() { (echo >&"$client") && read -rt 5 -u "$client" && [[ $REPLY == "$1" ]]; }

# reboot_machines NAME…: shuts them down in order. `boot` switches them on again.
reboot_machines() {
    local name
    for name; do on "$name" reboot 2>/dev/null || true; done # it ends the connection
    for name; do wait_for "$name is off" 30 box_is_off "$name"; done
}

all_rebooted() {
    reboot_machines "${nodes[@]}"
    boot "${nodes[@]}"
    settled 'a reboot of all machines at once'
}

# The steps of "Rotate the secret" in docs/operations.md.
secret_replaced() {
    local secret=/etc/kube-vip/secret old_secret new_secret
    old_secret=$(on pi1 cat "$secret")

    typed pi1 'kube-vip sample secret'
    new_secret=$(grep -xE '[0-9a-f]{64}' "$box_home/typed.pi1")
    each with_sudo "tee -a $secret >/dev/null" "$new_secret" ''
    each reload
    has_printed pi1 'the lists of secrets differ'
    settled 'a second secret'

    each with_sudo "sed -Eni '/^[^#]*[0-9a-fA-F]{64}/h; \${g;p}' $secret"
    each reload
    ! on pi2 grep -q "$old_secret" "$secret" || fail 'pi2 still has the old secret'

    # The commands for a first secret create files that the daemon can read.
    on pi2 rm "$secret"
    typed pi2 "kube-vip sample secret $secret"
    as_user pi2 kube-vip test -r "$secret" || fail "the daemon can't read a new secret"
    with_sudo pi2 'kube-vip join 192.168.0.11' "$new_secret"

    each on systemctl restart kube-vip
    settled 'a new secret'
}

programs_as_root() {
    append pi1 "$(block operations.md 'user: root')"
    each write /usr/local/bin/add-routes $'#!/bin/sh\nid -u >/run/gained'
    each on chmod +x /usr/local/bin/add-routes
    check_says pi1 'sudo kube-vip install' || fail 'nothing about the missing permission'
    install_again pi1
    is_refused pi2 'kube-vip join 192.168.0.11 </dev/null' 'would run as root'
    fetch_change yes
    grep -q 'run as root: .*add-routes' "$box_home/typed.pi1" || fail "install doesn't show the program"
    move_to pi1
    move_to pi2
    wait_for 'the hook has run as root' 10 on pi2 grep -qsx 0 /run/gained
    on pi2 systemctl reload kube-vip
    on pi2 runuser -u kube-vip -- kube-vip status --ready >/dev/null || fail 'after a reload, only root can use the control socket'
    each on sed -i '/^user: /d; /^hooks: /d' "$config"
    each install_again
    is pi1 User kube-vip || fail 'the service still starts as root'
    settled 'install lets programs run as root, and takes that back'
}

# The recipe for a service that runs only on the holder. Here it needs 3 s to stop.
service_moved() {
    local holder watcher
    each on sed -i 's/^vip: /#plain &/' "$config"
    each append "$(block recipes.md 'systemctl start dnsmasq')"
    each write /etc/systemd/system/dnsmasq.service.d/slow.conf $'[Service]\nExecStop=/bin/sleep 3'
    each on systemctl --quiet enable --now dnsmasq
    each typed 'systemctl disable dnsmasq'
    each install_again
    service_leaves nobody 'the installation'

    while sleep 0.05; do [[ $(servers) != *$'\n'* ]] || touch "$box_home/two-servers"; done &
    watcher=$!
    holder=$(holders)
    on "$holder" kube-vip handover >/dev/null
    service_leaves "$holder" 'a handover'
    holder=$(holders)
    on "$holder" systemctl restart kube-vip
    service_leaves "$holder" 'a restart'
    kill "$watcher"
    [[ ! -e $box_home/two-servers ]] || fail 'two servers ran at once in a planned move'

    holder=$(holders)
    ip link set "to-$holder" nomaster
    service_leaves "$holder" 'its machine was cut off'
    ip link set "to-$holder" master br0
    settled 'the machine has returned'
    holder=$(holders)
    on "$holder" systemctl kill -s KILL kube-vip
    service_leaves "$holder" 'kube-vip was killed'
    holder=$(holders)
    on "$holder" systemctl kill -s KILL dnsmasq
    service_leaves "$holder" 'the server was killed'
    on "$holder" systemctl reset-failed
    settled 'the repair of the server'
    wait_for 'status ends with exit code 0' 60 eval 'on pi1 kube-vip status >/dev/null'

    each on sed -i '/^vip:$/,$d; s/^#plain //' "$config"
    each install_again
    [[ ! $(servers) ]] || fail 'a server is left'
}

# Prints the machines that have a process of the server, whatever systemd says about them.
servers() { each name_if_server; }
name_if_server() { ! grep -qsx dnsmasq "/proc/${box_pid[$1]}"/root/proc/[0-9]*/comm || echo "$1"; }

# service_leaves NAME EVENT
service_leaves() {
    wait_for "the service runs on the new holder after $2" 60 service_has_left "$1"
    ok "the service runs only on the holder after $2"
}
service_has_left() { one_holds_other_than "$1" && [[ $(servers) == "$(holders)" ]] && on "$(holders)" systemctl -q is-active dnsmasq; }

# The program suggests commands against wrong file modes: they help, and the node still starts.
advice_followed() {
    local mode
    for mode in 644 600; do
        on pi1 sh -c "chown root:root /etc/kube-vip/secret && chmod $mode /etc/kube-vip/secret"
        follow_advice 'kube-vip check --here' pi1
        on pi1 systemctl restart kube-vip
    done
    on pi1 chmod g+w /etc/kube-vip
    follow_advice 'kube-vip reload' pi1
    settled 'the commands that the program suggests against wrong file modes'
}

# follow_advice COMMAND NAME: runs the command on pi1, and on NAME what it suggests. After that, it suggests nothing.
follow_advice() {
    local advice
    advice=$(suggested "$1") || fail "$1 suggests nothing"
    on "$2" sh -ec "$advice" || fail "$2: $advice"
    ! advice=$(suggested "$1") || fail "$1 still suggests: $advice"
}
suggested() { grep -oP '`\Ksudo [^`]+(?=`)' <<<"$(on pi1 sh -c "$1" 2>&1)"; }

removed() {
    local name
    name=$(holders)
    bring_binaries "$name"
    is_refused "$name" '/tmp/new/kube-vip install' 'a package has installed another'
    is_refused "$name" 'kube-vip uninstall' 'apt remove'
    on "$name" dpkg -r kube-vip &>/dev/null || fail 'dpkg -r'
    on "$name" test -e "$config" || fail 'removal deleted the configuration'
    wait_for 'another node has the VIP' 20 one_holds_other_than "$name"
    for name in "${nodes[@]}"; do echo y | typed "$name" 'apt purge kube-vip'; done
    each nothing_left
    ok 'removal keeps the configuration, and purge leaves nothing'
}

# Two new machines, as in the README. This namespace is their router.
as_pair() {
    each unplug
    nodes=(a b)
    boot a b
    each on install -o daemon /mnt/host/kube-vip /tmp/kube-vip
    each start_dns_server
    printf '%064d\n' 7 | on a install -D -o daemon -m 600 /dev/stdin /etc/kube-vip/secret
    [[ $(on a timeout 10 /tmp/kube-vip init --vip "$vip" 2>&1) == *'other users can change'* ]] || fail "init takes another user's secret"
    on a rm -r /etc/kube-vip
    program='./kube-vip' directory=/tmp init_and_join
    [[ $(on a stat -c %U:%a /usr/local/bin/kube-vip) == root:755 ]] || fail "the binary isn't root's"
    on a sh -c "echo '# edited' >>/etc/systemd/system/kube-vip.service; chown :root $config; chmod 600 $config"
    on a kube-vip init >/dev/null
    on a grep -q edited /etc/systemd/system/kube-vip.service || fail 'init has replaced an edited unit'
    [[ $(on a stat -c %G:%a "$config") == kube-vip:640 ]] || fail "the daemon can't read the configuration"
    grep -q 'survives the loss of any one machine' "$box_home/typed.a" || fail "init ends with: $(tail -n3 "$box_home/typed.a")"
    typed a 'kube-vip status'
    tutorial
    move_to a
    reboot_machines a
    wait_for 'the address answers without a' 10 answers
    boot a
    settled 'a reboot of one of two machines'
    each unplug
    ip neigh flush all
    nodes=(b c)
    boot b c
    wait_for 'one machine has the VIP after a power cut' 30 answers
    install_by_ssh c 13
    start_dns_server c
    echo yes | typed b 'kube-vip node recover'
    on b sed -i 's/192\.168\.0\.11\b/192.168.0.13/' "$config"
    reload b
    on b cat /etc/kube-vip/secret | typed c 'kube-vip join 192.168.0.12'
    install_by_ssh c 13
    settled 'one of two machines is replaced, and upgraded by scripts/install'
    move_to b
    unplug b
    nodes=(c)
    wait_for 'the address answers without b' 10 answers
    typed c 'kube-vip uninstall --purge'
    nothing_left c
    ok 'the new machine takes over, and uninstall leaves nothing'
}

# The same behind a router that has no IPv6.
without_ipv6() {
    each unplug
    sysctl -qw net.ipv6.conf.all.disable_ipv6=1
    nodes=(d e)
    boot d e
    install_by_ssh d 11
    install_by_ssh e 12
    init_and_join 192.168.0.99
    grep -q 'survives the loss of any one machine' "$box_home/typed.d" || fail "init ends with: $(tail -n3 "$box_home/typed.d")"
    move_to d
    unplug d
    nodes=(e)
    wait_for 'the address answers without d' 10 answers
    sysctl -qw net.ipv6.conf.all.disable_ipv6=0
    ok 'init asks for lockAddress, and the pair fails over'
}

start_dns_server() { on "$1" sh -c 'echo address=/example.com/pi.hole/192.0.2.1 >/etc/dnsmasq.d/test; systemctl --quiet enable --now dnsmasq'; }

# The steps of docs/tutorial.md, in which a is pi1.
tutorial() {
    move_to a
    each append "$(block tutorial.md healthCheck:)"
    each reload
    on a systemctl stop dnsmasq
    wait_for 'the VIP leaves the dead DNS server' 20 one_holds_other_than a
    on a systemctl start dnsmasq
    each append "$(block tutorial.md prefer: | sed 's/pi1/a/; s/pi2/b/')"
    edit '/^vip: /d'
    wait_for 'the address returns' 60 has_vip a
    typed a 'kube-vip drill'
    fails_as_typed a 'kube-vip drill --port 80'
    has_printed a 'connection refused'
    typed a 'kube-vip cordon'
    one_holds_other_than a || fail 'the cordoned node has the VIP'
    typed a 'kube-vip uncordon'
    settled 'the tutorial'
}

# Checks that each command in an indented block of the pages was typed. Other tests cover the exceptions: those for
# Kubernetes (scripts/test cluster), for containers (scripts/release --check) and for a witness (tests/net/secrets.rs).
# .ci/run runs the demo and the tests.
all_typed() {
    local missing
    missing=$(
        sed -nE '/^ *```/,/^ *```/d; s/  +#.*//; s/^ {4,}(\$ )?(sudo )?((.\/kube-vip|kube-vip|scripts\/|systemctl|apt|ufw|firewall-cmd|journalctl|cat|sed|rm)\b.*)/\3/p' "$here"/{README.md,docs/*.md} |
            grep -vE 'sample (manifest|config)|start -c|kube-apiserver|-daemonset|--witness|^scripts/(demo|test)$' | grep -vxFf "$box_home/commands"
    ) || true
    [[ ! $missing ]] || die 'the pages show commands that this test has not typed' "$missing"
    ok 'the commands of the pages were typed'
}

if [[ ${BASH_SOURCE[0]} == "$0" ]]; then
    set -euo pipefail
    if [[ ${1:-} == --inside ]]; then inside "${@:2}"; else main "$@"; fi
fi
