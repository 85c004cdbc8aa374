# shellcheck shell=bash disable=SC2154,SC2034 # systemd-test.sh has the variables
# The parts of `scripts/test systemd` about `install` and `uninstall`. Each boots machines of its own.

unit=/etc/systemd/system/kube-vip.service

# new_machines NAME…: replaces all machines. The last digit of a name is that of its address.
new_machines() {
    each unplug
    ip neigh flush all
    nodes=("$@")
    boot "$@"
    each bring_binaries
}

# Puts two builds into /tmp/old and /tmp/new. They differ in their version, and in their unit.
bring_binaries() {
    on "$1" sh -ec 'mkdir /tmp/old /tmp/new; cp /mnt/host/kube-vip /tmp/old
        sed "s/^Nice=-20/Nice=-19/; s/$0/$(echo "$0" | tr 0-9 9)/g" /mnt/host/kube-vip >/tmp/new/kube-vip
        chmod +x /tmp/new/kube-vip' "$(cd "$here" && cargo_value version | sed 's/\./\\./g')"
}

# runs_build NAME old|new: returns true if the service runs that binary, under that unit.
runs_build() {
    local nice=-20
    [[ $2 == old ]] || nice=-19
    on "$1" cmp -s "/tmp/$2/kube-vip" "/proc/$(keeper "$1")/exe" && [[ $(on "$1" cut -d' ' -f19 "/proc/$(keeper "$1")/stat") == "$nice" ]]
}

# Prints all that an installation could change. Files like /etc/passwd- are the backups of useradd(8).
describe_machine() {
    on "$1" sh -c 'find /etc /usr/local /var/lib -not -name "*-" -not -path "/var/lib/systemd/*" -not -path "/var/lib/kube-vip/*" \
            -printf "%p %m %u:%g\n" -type f -path "/[eu]*" -exec cksum {} + | sort
        find /run -maxdepth 1 -name "kube-vip*" -not -name "*.lock"
        ip -brief address; nft list tables; systemctl list-units --all --no-legend "kube-vip*"'
}

# is_as_before NAME DESCRIPTION EVENT
is_as_before() { diff <(echo "$2") <(describe_machine "$1") >&2 || fail "$1 has changed by $3"; }

# is_refused NAME COMMAND REASON: the command fails with this text, and changes nothing.
is_refused() {
    local before pid
    before=$(describe_machine "$1") pid=$(keeper "$1")
    ! on "$1" sh -c "$2" &>"$box_home/typed.$1" || fail "$2 has succeeded"
    has_printed "$1" "$3"
    is_as_before "$1" "$before" "$2"
    is "$1" MainPID "$pid" || fail "$2 has restarted the service"
}

# A pair from its installation to its removal, while a client asks 100 times per second.
by_one_binary() {
    local -A before
    local name build pid client gap
    new_machines lone1 lone2
    for name in "${nodes[@]}"; do before[$name]=$(describe_machine "$name"); done
    vip=$vip/24 program=./kube-vip directory=/tmp/old init_and_join
    edit '$a spread: [22]'
    settled 'init with a prefix length, and join'

    ping -D -i 0.01 "$vip" >"$box_home/pings" &
    client=$!
    for build in new old; do
        for name in "${nodes[@]}"; do
            directory=/tmp/$build typed "$name" './kube-vip install'
            runs_build "$name" "$build" || fail "$name doesn't run the $build build"
            has_printed "$name" 'survives the loss'
        done
    done
    has_printed lone2 "in place of $(on lone2 /tmp/new/kube-vip --version)"

    on lone1 install -m 644 "$config" /tmp/copy.yaml
    typed lone1 'kube-vip check --here -c /tmp/copy.yaml'
    [[ $(as_user lone1 daemon kube-vip check --here -c /tmp/copy.yaml 2>&1) != *'install -d'* ]] ||
        fail "check advises another user to take the service's directories"

    pid=$(keeper lone1)
    each append 'drainTimeout: 40s'
    each install_again
    has_printed lone1 'was applied: drainTimeout'
    is lone1 MainPID "$pid" || fail 'install has restarted a service that only needed a reload'

    move_to lone1
    typed lone1 'kube-vip uninstall'
    directory=/tmp/old typed lone1 './kube-vip install'
    move_to lone1
    typed lone1 'kube-vip uninstall --purge'
    wait_for 'the other node answers' 5 answers
    kill -INT "$client"
    wait "$client"
    gap=$(awk -F'[][]' '/bytes from/ { if (last && $2 - last > gap) gap = $2 - last; last = $2 } END { printf "%d", gap * 1000 }' "$box_home/pings")
    # A failover would take a lease.
    ((gap < 1000)) || fail "the client had no answer for $gap ms"
    ok "upgrade, downgrade and removal, node by node: at most $gap ms between two answers"

    on lone2 sh -c "echo 'a mistake' >>$config; echo '# mine' >>$unit"
    typed lone2 'kube-vip uninstall'
    on lone2 grep -q '# mine' /etc/kube-vip/kube-vip.service.old || fail 'an edited unit is lost'
    on lone2 sh -c "install -m 640 -g kube-vip /dev/null /etc/kube-vip/token; touch $config.old /etc/kube-vip/secret.old"
    typed lone2 '/tmp/old/kube-vip uninstall --purge'
    has_printed lone2 'Kept /etc/kube-vip/token'
    [[ $(on lone2 sh -c 'stat -c %n:%G /etc/kube-vip/*') == /etc/kube-vip/token:kube-vip ]] || fail 'purge has not left just the token'
    on lone2 rm /etc/kube-vip/token
    typed lone2 '/tmp/old/kube-vip uninstall --purge'
    for name in "${nodes[@]}"; do is_as_before "$name" "${before[$name]}" 'install and uninstall'; done
    ok 'after uninstall --purge, both machines are as they were'
}

# The steps of "Rename the nodes" in docs/operations.md.
renamed() {
    new_machines named1 named2
    program=./kube-vip directory=/tmp/old init_and_join
    each on sed -i s/named/dns/ "$config"
    is_refused named2 'kube-vip reload' 'To rename nodes'
    is_refused named2 'kube-vip install' 'To rename nodes'

    each with_sudo 'systemctl stop kube-vip'
    is_refused named2 'kube-vip install' 'To rename nodes'
    each with_sudo 'rm -r /var/lib/kube-vip'
    each install_again
    status_says named1 'dns1 (here)' || fail 'the node has its old name'
    settled 'new names are refused while the nodes run, and work as advised'
}

# A new binary restarts the node, which then isn't asked whether it accepts the change.
upgrade_refused() {
    local try='/tmp/new/kube-vip install -c /tmp/bad.yaml' secret=/etc/kube-vip/secret
    new_machines keep1 keep2
    program=./kube-vip directory=/tmp/old init_and_join
    move_to keep2
    write keep1 /tmp/bad.yaml $'nodes: ["keep1:192.168.0.11"]\nvip: '"$vip"
    is_refused keep1 "$try" 'cordon keep2'
    write keep1 /tmp/bad.yaml $'nodes: ["keep1:192.168.0.11", "keep2:192.168.0.13"]\nvip: '"$vip"
    is_refused keep1 "$try" 'stop it before its address changes'

    on keep1 sh -c "cp $secret /tmp/secret; kube-vip sample secret >$secret"
    is_refused keep1 '/tmp/new/kube-vip install' 'no other node has the new secret'
    on keep1 cp /tmp/secret "$secret"

    write keep1 /tmp/bad.yaml $'nodes: ["keep1:192.168.0.11", "keep2:192.168.0.12", "keep3:192.168.0.13"]\nvip: '"$vip"
    on keep1 nft 'table inet deaf { chain input { type filter hook input priority 0; policy drop; }; }'
    wait_for 'the quorum is gone' 60 status_says keep1 'no quorum'
    is_refused keep1 "$try" 'needs a quorum'
    ok 'install refuses with a new binary what the running node would refuse'
}

# "Keep the secret elsewhere" in docs/operations.md.
secret_from_systemd() {
    local name command drop_in=$unit.d/secret.conf
    new_machines vault1 vault2
    program=./kube-vip directory=/tmp/old init_and_join
    each on mount --make-rshared /run # as on a real machine
    each on mv /etc/kube-vip/secret /etc/vault
    write vault1 "$drop_in" $'[Service]\nLoadCredential=secret:/etc/vault'
    write vault2 "$drop_in" $'[Service]\nEnvironment=vip_secret='"$(on vault2 cat /etc/vault)"
    each on sh -c 'systemctl daemon-reload; systemctl restart kube-vip'
    settled 'the secret comes from systemd'

    for name in vault1:12 vault2:11; do
        for command in 'check --here' install "join 192.168.0.${name#*:}"; do
            typed "${name%:*}" "kube-vip $command" </dev/null
            ! grep -i secret "$box_home/typed.${name%:*}" || fail "$command misses the secret"
        done
    done

    write vault1 "$drop_in" $'[Service]\nEnvironment=KUBE_VIP_LOG=debug'
    on vault1 systemctl daemon-reload
    is_refused vault1 'kube-vip install' 'finds none now'
    ok 'check, install and join count a secret from systemd, and nothing else'
}

# As on DietPi, only root can ask systemd.
without_dbus() {
    local remedy
    new_machines diet1
    write_single diet1 /tmp/old/config.yaml
    directory=/tmp/old typed diet1 './kube-vip install -c config.yaml'
    append diet1 'healthCheck: {unit: web, interval: 500ms}'
    check_says diet1 'unit fails on this machine now: exit code' || fail "check doesn't ask systemd"
    on diet1 systemd-run --quiet --unit web sleep 1d
    check_says diet1 'no problems' || fail 'check blames a unit that runs'

    on diet1 systemctl mask --quiet --now systemd-logind dbus.socket dbus
    check_says diet1 "D-Bus doesn't run" || fail "check doesn't miss D-Bus"
    is_refused diet1 'kube-vip reload' "D-Bus doesn't run"
    on diet1 systemctl restart kube-vip
    wait_for 'status names D-Bus' 60 status_says diet1 "D-Bus doesn't run"

    remedy=$(on diet1 kube-vip status | grep -om1 'sudo apt install[^`]*') || true
    on diet1 sh -c "${remedy//sudo /}" &>/dev/null || fail "$remedy has failed"
    wait_for 'the check passes' 60 status_says diet1 Healthy
    ok 'a unit check without D-Bus names the cause, and its cure works'
}

# The role fails if nobody serves. A bad change stops it at the first machine, and leaves nothing there.
by_ansible() {
    local check before release=$box_home/release
    new_machines role1 role2
    publish <"$BOX_SHARED/kube-vip"
    python3 -m http.server --bind 192.168.0.1 --directory "$release" 8090 &>/dev/null &
    wait_for 'the backend listens' 60 curl -sf -o /dev/null http://192.168.0.1:8090/

    each on nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }; add rule inet wall in tcp dport 10000 drop'
    ! roll_out '' 8090 || fail 'the role has succeeded, although the nodes are cut off'
    grep -q 'Down' "$box_home/log" || fail "$(<"$box_home/log")"
    each on nft delete table inet wall
    ok 'the role fails if no node serves'

    for check in 'healthCheck: tcp,' ''; do
        roll_out "$check" 8090 || fail "$(<"$box_home/log")"
        settled 'the Ansible role'
        move_to role1

        ! roll_out "$check" 8091 || fail 'the role has rolled out a wrong port'
        grep -q 'could serve before' "$box_home/log" || fail "$(<"$box_home/log")"
        ! on role2 grep -rq :8091 /etc/kube-vip || fail 'the role has gone on to the second machine'
        wait_for 'clients are served again' 10 curl -sf -m 2 -o /dev/null "http://$vip/"
        settled "the role stops at a wrong port, and goes back (${check:-no health check})"
    done

    before=$(describe_installation role1)
    ! secret_number=8 roll_out '' 8090 || fail 'the role has rolled out a secret that cuts a node off'
    is_rolled_back 'a refused secret' 'no other node has the new secret'

    publish <<<$'#!/bin/sh\necho no good >&2; exit 1'
    ! roll_out '' 8090 || fail "the role has rolled out a binary that doesn't run"
    is_rolled_back "a binary that doesn't run" 'no good'

    on role1 cat /tmp/new/kube-vip | publish
    ! roll_out '' 8091 || fail 'the role has rolled out a wrong port with a new binary'
    is_rolled_back 'an upgrade that breaks the node' 'could serve before'
    runs_build role1 old || fail 'the new binary still runs'

    typed role2 'kube-vip uninstall --purge'
    nothing_left role2
}

# Makes standard input the binary of the release.
publish() {
    install -D /dev/stdin "$release/kube-vip-$(uname -m)"
    (cd "$release" && sha256sum kube-vip-* >SHA256SUMS)
}

describe_installation() { on "$1" sh -c "cksum /usr/local/bin/kube-vip /etc/kube-vip/secret $config $unit; stat -c %U:%G:%a /etc/kube-vip/secret"; }

# is_rolled_back CHANGE REASON: the role has printed this text, and the first machine is as $before.
is_rolled_back() {
    grep -q "$2" "$box_home/log" || fail "$(<"$box_home/log")"
    diff <(echo "$before") <(describe_installation role1) >&2 || fail "the role has left $1"
    [[ $(on role1 ls /usr/local/bin) == kube-vip ]] || fail "the role has left a binary after $1"
    settled "the role takes back $1"
}

# roll_out KEYS PORT: runs the role for a load balancer with these keys, and this port of its backend.
roll_out() {
    cat >"$box_home/playbook.yaml" <<END
- hosts: all
  become: true
  serial: 1
  roles:
  - role: $here/configs/ansible/kube-vip
    kube_vip_url: http://192.168.0.1:8090
    kube_vip_secret: "$(printf 'a%063d' "${secret_number:-7}")"
    kube_vip_config:
      vip: $vip
      nodes: ["role1:192.168.0.11", "role2:192.168.0.12"]
      loadBalancers: [{listen: "vip:80", $1 backends: ["192.168.0.1:$2"]}]
END
    LC_ALL=C.UTF-8 ANSIBLE_HOME=$box_home/ansible ANSIBLE_PIPELINING=1 ANSIBLE_SSH_ARGS=${SSH#ssh } \
        ansible-playbook -i 192.168.0.11,192.168.0.12 -u pi -e ansible_become_password=raspberry \
        "$box_home/playbook.yaml" &>"$box_home/log" </dev/null
}

# write_single NAME FILE [LINES]: writes the configuration of a single node.
write_single() { write "$1" "$2" "nodes: [one]"$'\n'"vip: $vip"$'\n'"${3:-}"; }

install_refused() {
    local try='/tmp/new/kube-vip install -c /tmp/bad.yaml' state mistake pid
    new_machines refuse1
    write_single refuse1 /tmp/old/config.yaml
    on refuse1 ip address add "$vip/24" dev eth0
    is_refused refuse1 '/tmp/old/kube-vip install -c /tmp/old/config.yaml' "sudo ip address del $vip/24 dev eth0"
    on refuse1 ip address del "$vip/24" dev eth0

    for state in 'a new machine' 'a running service'; do
        for mistake in 'laese: 3s=unknown key' 'user: daemon=a user of its own' 'stateDir: /srv/state=can only write to' \
            "healthCheck: {command: /home/pi/ok}=can't see /home/pi/ok" \
            'hooks: {gained: /bin/true, user: root}=Add `user: kube-vip`'; do
            write_single refuse1 /tmp/bad.yaml "${mistake%=*}"
            is_refused refuse1 "$try" "${mistake#*=}"
        done
        is_refused refuse1 "setpriv --reuid daemon $try" 'Try it with sudo'

        on refuse1 sh -c 'cat /dev/zero >/var/full 2>/dev/null; truncate -s -1M /var/full'
        is_refused refuse1 '/tmp/new/kube-vip install -c /tmp/old/config.yaml' 'No space left'
        on refuse1 rm /var/full

        directory=/tmp/old typed refuse1 './kube-vip install -c config.yaml'
        has_vip refuse1 || fail 'install has ended without the VIP'
        ok "bad files and a full disk change nothing on $state"
    done

    on refuse1 systemd-run --quiet systemd-socket-activate -l 8080 true
    wait_for 'the port is taken' 10 on refuse1 grep -q :1F90 /proc/net/tcp6
    write_single refuse1 /tmp/bad.yaml 'loadBalancers: [{listen: 8080, backends: ["192.168.0.70:80"]}]'
    is_refused refuse1 "$try" "can't listen on"
    on refuse1 sh -c "cp /tmp/bad.yaml $config; systemctl restart kube-vip; $try" &>/dev/null || true
    runs_build refuse1 new || fail 'a port that was taken before has stopped an upgrade'
    directory=/tmp/old typed refuse1 './kube-vip install -c config.yaml'
    ok 'a taken port stops an upgrade if it is new'

    write_single refuse1 /tmp/bad.yaml 'statusPage: 8080'
    is_refused refuse1 "$try" "can't listen on"
    write_single refuse1 /tmp/bad.yaml 'interface: eht0'
    is_refused refuse1 "$try" "eht0 doesn't exist"
    for mistake in 'statusPage: 8080' 'interface: eht0' 'statusPage: 8081'; do
        write_single refuse1 /tmp/bad.yaml "$mistake"
        on refuse1 sh -c "cp /tmp/bad.yaml $config; systemctl restart kube-vip; $try" &>/dev/null || true
        runs_build refuse1 new || fail "'$mistake' has stopped an upgrade, although it isn't new"
        directory=/tmp/old typed refuse1 './kube-vip install -c config.yaml'
    done
    ok "a page's taken port and a missing interface stop an upgrade if they are new"

    on refuse1 systemd-run --quiet systemd-socket-activate -l 127.0.0.1:8082 true
    wait_for 'the port is taken' 10 on refuse1 grep -q :1F92 /proc/net/tcp
    write_single refuse1 /tmp/bad.yaml 'loadBalancers: [{listen: vip:8082, backends: ["192.168.0.70:80"]}]'
    typed refuse1 'kube-vip install -c /tmp/bad.yaml'
    on refuse1 sed -i s/vip:8082/8082/ /tmp/bad.yaml
    is_refused refuse1 'kube-vip install -c /tmp/bad.yaml' "can't listen on 127.0.0.1:8082"

    on refuse1 systemd-run --quiet systemd-socket-activate -l '[::1]:8083' true
    wait_for 'the port is taken' 10 on refuse1 grep -q :1F93 /proc/net/tcp6
    on refuse1 sed -i s/8082/0.0.0.0:8083/ /tmp/bad.yaml
    directory=/tmp/old typed refuse1 './kube-vip install -c config.yaml'
    typed refuse1 'kube-vip install -c /tmp/bad.yaml'
    on refuse1 sed -i s/0.0.0.0:8083/8083/ /tmp/bad.yaml
    is_refused refuse1 'kube-vip install -c /tmp/bad.yaml' "can't listen on [::1]:8083"

    on refuse1 mv "$config.old" "$config"
    reload refuse1
    on refuse1 sh -c "chgrp root $config"
    wait_for 'status warns' 10 status_says refuse1 "couldn't start again with $config"
    is_refused refuse1 'kube-vip reload' "sudo chgrp kube-vip $config"
    ! grep -q Restart "$box_home/typed.refuse1" || fail 'reload advises a restart that would fail'
    on refuse1 chgrp kube-vip "$config"
    ok 'the old file can be moved back, and an unreadable one gets advice that works'

    # A VIP that another kube-vip has locked is refused by the keeper alone.
    write refuse1 /etc/other.yaml $'nodes: [two]\nvip: 192.168.0.101\nuser: kube-vip'
    on refuse1 systemd-run --quiet --unit other /usr/local/bin/kube-vip start -c /etc/other.yaml
    wait_for 'the other one runs' 20 on refuse1 sh -c 'ip address | grep -qF 192.168.0.101/'
    write refuse1 /tmp/bad.yaml $'nodes: [one]\n'"vip: [$vip, 192.168.0.101]"
    pid=$(keeper refuse1)
    ! on refuse1 kube-vip install -c /tmp/bad.yaml &>"$box_home/typed.refuse1" && is refuse1 MainPID "$pid" || fail 'install has forced a refused change'
    has_printed refuse1 'Putting the previous configuration back'
    on refuse1 cmp "$config" /tmp/old/config.yaml || fail 'the refused file is still in place'
    on refuse1 systemctl stop other
    ok 'a change that the node refuses is taken back'

    for mistake in 81 82; do
        write_single refuse1 /tmp/bad.yaml "healthCheck: {tcp: $mistake, interval: 500ms}"
        fails_as_typed refuse1 'kube-vip install -c /tmp/bad.yaml'
        has_printed refuse1 "To go back, run \`sudo kube-vip install -c $config.old\`"
    done
    with_sudo refuse1 "kube-vip install -c $config.old"
    on refuse1 cmp "$config" /tmp/old/config.yaml || fail 'the way back leads to a broken file'
    ok 'install fails for as long as its changes break the node, and its way back works'

    write_single refuse1 /tmp/bad.yaml $'user: kube-vip\nhooks: {gained: /bin/true, user: root}'
    on refuse1 chown daemon /usr/local/bin
    is_refused refuse1 "$try" 'only root may be able to replace'
    on refuse1 chown root /usr/local/bin

    write refuse1 "$unit.d/override.conf" $'[Service]\nNice=-5'
    on refuse1 chmod 700 /etc/kube-vip
    is_refused refuse1 '/tmp/new/kube-vip install' 'may not enter /etc/kube-vip'
    on refuse1 chmod 755 /etc/kube-vip
    on refuse1 sh -c "echo '# mine' >>$unit"
    typed refuse1 '/tmp/new/kube-vip install'
    has_printed refuse1 "Kept $unit"
    on refuse1 grep -q '# mine' "$unit" || fail 'install has replaced an edited unit'
    ok 'an upgrade keeps an edited unit'
}

# Kills `install` at each call that makes a file durable, and after each command that it starts. Each time, it changes the
# binary, the unit, the configuration and the permission for root's programs at once.
install_interrupted() {
    local call count build kills=0 has_killed
    new_machines killed1
    write_single killed1 /tmp/old/config.yaml
    write_single killed1 /tmp/new/config.yaml $'user: kube-vip\nhooks: {gained: /bin/true, user: root}'

    for call in fsync wait4; do
        for ((count = 1, has_killed = 1; has_killed; count++)); do
            has_killed=0
            # A first installation, an upgrade, and the way back.
            for build in old new old; do
                kill_install "$build" "$call" "$count" && has_killed=1 kills=$((kills + 1))
                directory=/tmp/$build typed killed1 './kube-vip install -c config.yaml'
                runs_build killed1 "$build" || fail "install doesn't complete one that was killed at $call $count"
            done
            typed killed1 'kube-vip uninstall --purge'
            nothing_left killed1
        done
    done
    ((kills > 30)) || fail "only $kills installations were killed"
    ok "after each of $kills killed installations, the service starts, and the next one completes it"
}

# kill_install BUILD CALL COUNT: returns false if `install` has ended before it made that system call so often.
kill_install() {
    ! on killed1 sh -c "cd /tmp/$1; strace -o /dev/null -e inject=$2:signal=KILL:when=$3 ./kube-vip install -c config.yaml; exit" \
        &>"$box_home/killed" || return 1
    grep -q Killed "$box_home/killed" || fail "$(<"$box_home/killed")"

    if grep -q '^+ ' "$box_home/killed" && on killed1 test -e "$unit" -a -e "$config"; then
        on killed1 systemctl restart kube-vip 2>/dev/null && has_vip killed1 || fail "the service doesn't start after: $(<"$box_home/killed")"
    fi
}

# The steps of docs/import.md. Both scripts only work as root.
from_keepalived() {
    local number
    new_machines old1 old2
    each on install /mnt/host/kube-vip /mnt/host/kube-vip-import /root
    each write /etc/keepalived/check $'#!/bin/sh\ntest -r /etc/shadow -a ! -e /run/broken'
    each write /etc/keepalived/notify $'#!/bin/sh\necho $3 >/etc/role'
    each on chmod 700 /etc/keepalived/check /etc/keepalived/notify
    for number in 1 2; do write "old$number" /etc/keepalived/keepalived.conf "$(keepalived_file "$number")"; done
    each on systemctl restart keepalived
    wait_for 'keepalived has the VIP' 20 roles_are_true

    local directory=/root
    typed old1 './kube-vip import /etc/keepalived/keepalived.conf > config.yaml'
    typed old1 './kube-vip sample secret /etc/kube-vip/secret'
    typed old1 './kube-vip check -c config.yaml'
    each typed 'systemctl disable --now keepalived'
    typed old1 './kube-vip install -c config.yaml'
    { on old1 cat /etc/kube-vip/secret && echo yes; } | typed old2 './kube-vip join 192.168.0.11'
    wait_for 'the hooks have run' 20 roles_are_true

    number=$(holders)
    on "$number" touch /run/broken
    wait_for 'the check moves the VIP' 20 one_holds_other_than "$number"
    on "$number" rm /run/broken
    wait_for 'the hooks have run again' 20 roles_are_true
    settled 'from keepalived with scripts of root'
}

keepalived_file() {
    cat <<END
vrrp_script check {
  script /etc/keepalived/check
}
vrrp_instance home {
  interface eth0
  virtual_router_id 7
  unicast_src_ip 192.168.0.1$1
  unicast_peer {
    192.168.0.1$((3 - $1))
  }
  virtual_ipaddress {
    $vip/24
  }
  track_script {
    check
  }
  notify /etc/keepalived/notify
}
END
}

roles_are_true() { one_holds && [[ ! $(each name_if_role_is_wrong) ]]; }
name_if_role_is_wrong() {
    local role=BACKUP
    ! has_vip "$1" || role=MASTER
    on "$1" grep -qsx "$role" /etc/role || echo "$1"
}
