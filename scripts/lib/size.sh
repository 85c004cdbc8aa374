# Functions of `scripts/bench size`: compare the static programs with their budgets, and measure memory
# and CPU of an idle cluster. Sourced after common.sh and static.sh.

size_budget=3000000 size_budget_kubernetes=4500000 # maximum bytes of a program
size_seconds=20 # how long to measure the idle cluster

size() {
    local mode='' targets dir target
    case ${1:-} in
    --check) mode=$1 && shift ;;
    --idle) size_idle "${2:-$(uname -m)-unknown-linux-musl}" "${3:-}"; return ;;
    -*) usage >&2; exit 64 ;;
    esac
    targets=("$@")
    ((${#targets[@]})) || targets=("${static_targets[@]}")
    dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")/static
    scripts/build-static "$dir" "${targets[@]}"
    if [[ $mode == --check ]]; then
        scripts/build-static --kubernetes "$dir" "${targets[@]}"
        for target in "${targets[@]}"; do
            size_check "$dir/$target/kube-vip" "$size_budget"
            size_check "$dir/$target/kube-vip-kubernetes" "$size_budget_kubernetes"
        done
    else
        for target in "${targets[@]}"; do binary_facts "$dir/$target/kube-vip"; done
        size_idle "$(uname -m)-unknown-linux-musl"
    fi
}

# Prints type, interpreter, shared libraries and sections of a program.
binary_facts() {
    printf '\n%s%s%s: %s bytes\n' "$bold" "$1" "$plain" "$(stat -c %s "$1")"
    readelf -hW "$1" | awk -F': *' '/Class|Type|Machine/ { printf "  %s", $2 } END { print "" }'
    printf '  interpreter: %s; shared libraries: %s\n' "$(readelf -lW "$1" | sed -n 's/.*interpreter: \(.*\)]/\1/p' | grep . || echo none)" \
        "$(readelf -dW "$1" 2>/dev/null | grep -c NEEDED || true)"
    sections "$1" | awk '{ printf "  %s %s", $1, $2 } END { print "" }'
}

# Prints NAME BYTES for each section in the file.
sections() {
    local name type size
    readelf -SW "$1" | sed -n 's/^ *\[ *[0-9]*\] //p' | while read -r name type _ _ size _; do
        if [[ $name == .* && $type != NOBITS ]]; then echo "$name $((16#$size))"; fi
    done
}

# size_check PROGRAM BUDGET: fails if the program has more bytes.
size_check() {
    local bytes
    bytes=$(stat -c %s "$1")
    ((bytes <= $2)) || die "$1 has $bytes bytes, more than the budget of $2"
    printf '%s%s: %s bytes, budget %s%s\n' "$green" "$1" "$bytes" "$2" "$plain"
}

#---------------------------------------------------------------- an idle cluster of three nodes in namespaces

# size_idle TARGET [TIMING]: measures with this target's program, if it was built.
size_idle() {
    local build=${CARGO_TARGET_DIR:-target} program loop='' qemu
    program=$build/static/$1/kube-vip qemu=$(emulator_of "$1")
    if [[ ! -x $program ]]; then
        printf '\nidle cluster not measured: %s was not built\n' "$program"
        return
    fi
    need_namespaces
    if [[ $qemu ]]; then
        need "${qemu%% *}=qemu-user-static"
    else
        cargo build --release --locked --quiet --example idle --target "$1"
        loop=$(realpath "$build/$1/release/examples/idle")
    fi
    qemu=$qemu timing=${2:-lan} unshare "${unshare_options[@]}" -- "$PWD/scripts/bench" --size-inside "$(realpath "$program")" "$loop"
}

size_inside() {
    local program=$1 loop=$2 id number=0 peers other
    declare -ga keeper
    trap 'exit 130' INT TERM
    mount -t tmpfs -o mode=755 tmpfs /run
    mkdir -p /run/netns /run/size
    cd /run/size
    ip link set lo up
    ip link add br0 type bridge stp_state 0 forward_delay 0
    ip link set br0 up
    for id in n1 n2 n3; do
        number=$((number + 1))
        ip netns add "$id"
        ip -n "$id" link set lo up
        ip link add "p$number" type veth peer name eth0 netns "$id"
        ip link set "p$number" master br0 up
        ip -n "$id" addr add "10.99.0.$number/24" dev eth0
        ip -n "$id" link set eth0 up
        peers=$(for other in 1 2 3; do ((other == number)) || printf '{id: n%s, address: 10.99.0.%s, port: 10000}, ' "$other" "$other"; done)
        printf 'localPeer: {id: %s, address: 10.99.0.%s, port: 10000}\nremotePeers: [%s]\nvip: 10.99.0.100\ninterface: eth0\n' \
            "$id" "$number" "${peers%, }" >"$id.yaml"
        printf 'stateDir: /run/size/%s.state\ntiming: %s\n' "$id" "$timing" >>"$id.yaml"
        printf 'loadBalancers: [{name: web, type: tcp, port: 80, bindToVip: true, backends: [{address: 10.99.0.1, port: 8080}]}]\n' >>"$id.yaml"
        QEMU_LOG=in_asm,exec,nochain,strace QEMU_LOG_FILENAME=$id.trace ip netns exec "$id" $qemu "$program" start -c "$id.yaml" >"$id.log" 2>&1 &
        keeper[$number]=$!
    done
    size_settled "$program"
    [[ ! $qemu ]] || { size_count "$program"; return; }
    "$loop" &
    keeper[0]=$!
    size_watch "$program"
}

# Prints the role of a node: `holder`, or `another` if it knows a leader.
size_role() {
    local json
    json=$(ip netns exec "n$2" $qemu "$1" status -c "n$2.yaml" --json 2>/dev/null) || [[ $json ]] || return 0
    case $json in
        *'"held": true'*) echo holder ;;
        *'"role": "follower"'* | *'"role": "leader"'*) echo another ;;
    esac
}

# Waits until one node holds the address and the others are connected.
size_settled() {
    local end=$((SECONDS + 90))
    until [[ $(for n in 1 2 3; do size_role "$1" $n; done | sort | paste -sd' ') == 'another another holder' ]]; do
        ((SECONDS < end)) || { tail -n 5 n?.log >&2; die 'the three nodes did not settle within 90 s'; }
        sleep 0.2
    done
}

# Prints what each emulated node executes. QEMU's log shows each block of instructions when it is translated, its address
# whenever it runs, and each system call. Instructions of the kernel aren't in it.
size_count() {
    local n roles=() from=() to=()
    for n in 1 2 3; do roles[n]=$(size_role "$1" "$n"); done
    sleep 5 # until the announcements of the start are over
    for n in 1 2 3; do from[n]=$(stat -c %s "n$n.trace"); done
    sleep "$size_seconds"
    for n in 1 2 3; do to[n]=$(stat -c %s "n$n.trace"); done
    for n in 1 2 3; do [[ $(size_role "$1" "$n") == "${roles[n]}" ]] || die 'the address has moved: this machine is too busy'; done
    kill "${keeper[@]}"
    printf '\nthree nodes with timing %s, idle for %s s; per second: instructions, system calls, those that read the clock\n' "$timing" "$size_seconds"
    for n in 1 2 3; do
        head -c "${to[n]}" "n$n.trace" | awk -v label="${roles[n]}" -v from="${from[n]}" -v seconds="$size_seconds" '
            function address(text) { sub(/^[0x]*/, "", text); sub(/:$/, "", text); return text }
            { bytes += length($0) + 1 }
            /IN: *$/ { block = "" }
            /^0x/ { if (block == "") size[block = address($1)] = 0; size[block]++ }
            bytes <= from { next }
            /Trace / { count = split($0, part, "/"); instructions += size[address(part[count - 2])] }
            /[0-9] [a-z_0-9]+\(/ { calls++; clock += /clock_gettime/ }
            END { printf "  %-8s %9d %6d %6d\n", label, instructions / seconds, calls / seconds, clock / seconds }'
    done
}

# Prints memory, wake-ups and CPU of each process.
size_watch() {
    local n daemon before=() was roles=()
    for n in 1 2 3; do
        roles[n]=$(size_role "$1" "$n")
    done
    for n in 1 2 3; do
        daemon=$(pgrep -P "${keeper[$n]}")
        before[n]="$(size_spent "${keeper[$n]}") $(size_spent "$daemon")"
    done
    before[0]=$(size_spent "${keeper[0]}")
    sleep "$size_seconds"
    printf '\nthree nodes, idle for %s s: RSS, PSS, private KiB; wake-ups per second; percent of a core\n' "$size_seconds"
    for n in 1 2 3; do
        daemon=$(pgrep -P "${keeper[$n]}")
        read -r -a was <<<"${before[n]}"
        size_line "${roles[n]} keeper" "${keeper[$n]}" "${was[@]:0:2}"
        size_line "${roles[n]} daemon" "$daemon" "${was[@]:2:2}"
    done
    read -r -a was <<<"${before[0]}"
    size_line 'a sleeping loop' "${keeper[0]}" "${was[@]}"
}

# size_line LABEL PID SWITCHES-BEFORE NS-BEFORE: prints memory, wake-ups and CPU of a process.
size_line() {
    local now
    read -r -a now <<<"$(size_spent "$2")"
    awk -v label="$1" -v woken="$((now[0] - $3))" -v ns="$((now[1] - $4))" -v seconds="$size_seconds" \
        '/^Rss/ { rss = $2 } /^Pss:/ { pss = $2 } /^Private/ { own += $2 }
        END { printf "  %-16s %5d %5d %5d %7.1f %7.3f\n", label, rss, pss, own, woken / seconds, ns / seconds / 1e7 }' \
        "/proc/$2/smaps_rollup"
}

# Prints how often the threads of a process went to sleep, and their CPU time in ns.
size_spent() {
    awk '/^voluntary_ctxt/ { n += $2 } FILENAME ~ /schedstat$/ { ns += $1 } END { printf "%d %.0f\n", n, ns }' \
        /proc/"$1"/task/*/status /proc/"$1"/task/*/schedstat
}
