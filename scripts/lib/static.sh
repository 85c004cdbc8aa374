# shellcheck shell=bash disable=SC2154 # common.sh sets the colours
# What the scripts need for static programs. Sourced after common.sh, and used in the root of the repository.

static_targets=(aarch64-unknown-linux-musl armv7-unknown-linux-musleabihf arm-unknown-linux-musleabihf x86_64-unknown-linux-musl)

known_target() {
    [[ " ${static_targets[*]} " == *" $1 "* ]] || die "unknown target '$1'" "use one of: ${static_targets[*]}"
}

# Prints the last commit that changed the program, with -dirty if its sources have changed since. Prints nothing outside
# of git, e.g. in a tarball that was unpacked inside another repository.
revision() {
    [[ $(git rev-parse --show-toplevel 2>/dev/null) == "$PWD" ]] || return 0
    local commit sources=(src crates configs build.rs Cargo.toml Cargo.lock .cargo
        ':!*/tests/*' ':!crates/holds/simulator')
    commit=$(git log -1 --format=%H -- "${sources[@]}" 2>/dev/null) || return 0
    commit=${commit:0:10}
    [[ -z $(git status --porcelain -- "${sources[@]}") ]] || commit+=-dirty
    echo "$commit"
}

# need_target TARGET: makes `cargo build --target TARGET` work in this shell.
need_target() {
    [[ -d $(rustc --print target-libdir --target "$1") ]] || RUST_BACKTRACE=0 rustup target add "$1" || libraries_from_source "$1"
}

# For a machine whose rustup can't download a target for 32-bit ARM. Cargo then compiles Rust's standard library, and
# Zig compiles musl. This version of Zig has musl 1.2.5 unchanged, like rustup.
libraries_from_source() {
    local cpu zig file flags
    case $1 in
    armv7-*) cpu=generic+v7a+vfp3-d32+thumb2-neon ;;
    arm-*) cpu=generic+v6+strict_align+vfp2-d32 ;;
    *) die "rustup can't install $1" ;;
    esac
    printf '%scompiling the libraries for %s instead, in the build directory from-source%s\n' "$dim" "$1" "$plain" >&2
    [[ -d $(rustc --print sysroot)/lib/rustlib/src ]] || rustup component add rust-src
    zig=$(realpath -m "${CARGO_TARGET_DIR:-target}/zig")
    export KUBE_VIP_MUSL=$zig/$1
    if [[ ! -e $KUBE_VIP_MUSL/crtend.o ]]; then
        need pip=python3-pip
        [[ -d $zig/ziglang ]] || pip install --quiet --target "$zig" ziglang==0.13.0
        mkdir -p "$KUBE_VIP_MUSL"
        # Zig compiles the libraries when the first program needs them.
        echo 'int main() {}' >"$zig/empty.c"
        ZIG_GLOBAL_CACHE_DIR=$KUBE_VIP_MUSL/cache "$zig/ziglang/zig" cc -target arm-linux-musleabihf -mcpu="$cpu" -Os -w \
            "$zig/empty.c" -lunwind -o "$zig/empty"
        for file in "$KUBE_VIP_MUSL"/cache/o/*/{crt[1in].o,libc.a,libunwind.a}; do cp "$file" "$KUBE_VIP_MUSL"; done
        touch "$KUBE_VIP_MUSL"/crt{begin,end}.o # rustc links them, but only C++ needs what is in them
    fi
    export RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std,panic_abort
    # Macros are compiled again whenever RUSTC_BOOTSTRAP changes, and then everything for all other targets.
    export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/from-source
    for flags in RUSTFLAGS RUSTDOCFLAGS; do # rustdoc links the examples in the documentation
        export "CARGO_TARGET_$(tr a-z- A-Z_ <<<"$1")_$flags=-Clink-self-contained=yes -Lnative=$KUBE_VIP_MUSL"
    done
}

# emulator_of TARGET: prints the command that runs its programs, or nothing if this machine needs none.
emulator_of() {
    case $1 in
    "$(uname -m)"-*) ;;
    arm-*) echo qemu-arm-static -cpu arm1176 ;; # the oldest CPU, to find instructions that it doesn't have
    armv7-*) echo qemu-arm-static ;;
    *) echo "qemu-${1%%-*}-static" ;;
    esac
}

# check_static FILE TARGET: checks that the program is static, and starts it if this machine can run it.
check_static() {
    local qemu
    qemu=$(emulator_of "$2")
    ! readelf -lW "$1" | grep -q INTERP || die "$1 is not static: it needs an interpreter"
    ! readelf -dW "$1" 2>/dev/null | grep -q NEEDED || die "$1 is not static: it needs shared libraries"
    [[ ! $qemu ]] || have "${qemu%% *}" || return 0
    timeout 30 $qemu "$1" --help >/dev/null || die "$1 doesn't start"
}

# size_check PROGRAM BUDGET: fails if the program has more bytes.
size_check() {
    local bytes
    bytes=$(stat -c %s "$1")
    ((bytes <= $2)) || die "$1 has $bytes bytes, more than the budget of $2"
    printf '%s%s: %s bytes, budget %s%s\n' "$green" "$1" "$bytes" "$2" "$plain"
}
