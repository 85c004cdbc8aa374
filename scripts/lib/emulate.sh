# Builds and runs the tests for another architecture with QEMU. Sourced by bash, after common.sh.
. "${BASH_SOURCE%/*}/musl.sh"

# target_env TARGET: sets the environment in which cargo builds the tests for TARGET. Uses the standard library
# from rustup. If rustup has none, builds it from source (component rust-src) with Debian's musl.
target_env() {
    local target=$1
    case $target in
        aarch64-unknown-linux-musl | armv7-unknown-linux-musleabihf) ;;
        *) die "can't run tests for $target" 'use aarch64-unknown-linux-musl or armv7-unknown-linux-musleabihf' ;;
    esac
    export CARGO_BUILD_TARGET=$target
    # Optimize, although compiling then takes twice as long: without it, three to five emulated nodes are too slow
    # for their leases.
    export CARGO_PROFILE_DEV_OPT_LEVEL=${CARGO_PROFILE_DEV_OPT_LEVEL:-1}
    has_std "$target" || rustup target add "$target" >/dev/null 2>&1 || build_std "$target"
}

build_std() {
    [[ $1 == armv7-* ]] || die "no standard library for $1" "install it: rustup target add $1"
    [[ -d $(rustc --print sysroot)/lib/rustlib/src/rust/library ]] || rustup component add rust-src ||
        die "neither a standard library for $1 nor its source" "install one: rustup target add $1, or rustup component add rust-src"
    local musl=$PWD/target/musl-armhf
    [[ -e $musl/libunwind.a ]] || unpack_musl armhf "$musl" ||
        die "can't get musl for armhf from Debian's packages (see above)" 'try: rustup target add armv7-unknown-linux-musleabihf'
    export RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std,panic_abort
    export "$(cargo_name "$1" RUSTFLAGS)=-Clink-self-contained=yes -Lnative=$musl"
}

# need_emulator TARGET: installs QEMU for the target. Cargo runs the tests with scripts/lib/run-foreign.
need_emulator() {
    case $1 in
        aarch64-*) need qemu-aarch64-static=qemu-user-static ;;
        arm*) need qemu-arm-static=qemu-user-static ;;
    esac
}
